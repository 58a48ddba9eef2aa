//! Cloning one inode: its data by reference, and its attributes as far as the user may set them.

use super::{History, Target};
use crate::{OpenFile, OpenFlags};
use bytes::Bytes;
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::tree::RESTORE_PREFIX;
use dfs_proto::v1::{self, Attr, ErrorCode, Kind, SetAttr, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};

/// False: only root, or another owner, could have done it.
pub(super) fn if_permitted<T>(result: FsResult<T>) -> FsResult<bool> {
    match result {
        Err(error) if error.code == ErrorCode::ErrorNotPermitted => Ok(false),
        result => result.map(|_| true),
    }
}

impl Target {
    /// The new inode is private until it has its attributes.
    pub(super) fn create(&self, kind: Kind) -> v1::Create {
        v1::Create {
            parent: self.dir.get(),
            name: self.name.clone(),
            kind: kind.into(),
            mode: 0o700,
            exclusive: true,
            ..v1::Create::default()
        }
    }
}

impl History<'_> {
    /// Gives a file the content of one of its versions. The file keeps its inode and permissions, and gains a
    /// version.
    ///
    /// # Errors
    /// `ErrorAccess`, `ErrorQuota`, and the session's.
    pub async fn restore_version(self, file: InodeNo, version: &Attr) -> FsResult<()> {
        let open =
            self.client.open(self.cred, file, OpenFlags { write: true, ..OpenFlags::default() }).await?;
        let restore = async {
            let keep = |before_restore| {
                self.client.change_tree(
                    self.cred,
                    file,
                    tree_change::Op::KeepVersion(v1::KeepVersion { before_restore }),
                )
            };

            // No close has kept the current content if its writer crashed.
            keep(true).await?;
            self.clone_data(version, &open).await?;
            let resize =
                SetAttr { ino: file.get(), size: Some(version.size), by_handle: true, ..SetAttr::default() };
            self.client.setattr(self.cred, resize).await?;

            keep(false).await.map(drop)
        };

        let restored = restore.await;
        restored.and(self.client.release(open).await)
    }

    /// Clones all data of a file to the start of another.
    ///
    /// # Errors
    /// `ErrorAccess`, `ErrorQuota`, and the session's.
    pub async fn clone_data(self, source: &Attr, to: &OpenFile) -> FsResult<()> {
        let from = self
            .client
            .open(self.cred, InodeNo(source.ino), OpenFlags { read: true, ..OpenFlags::default() })
            .await?;
        let mut at = 0;
        let cloned = loop {
            match self.client.clone_range(self.cred, &from, at, to, at, u64::MAX).await {
                Ok(length) if length > 0 && at + length < source.size => at += length,
                last => break last.map(drop).map_err(FsError::from),
            }
        };
        cloned.and(self.client.release(from).await)
    }

    /// Makes sure that a live directory exposes what is restored into it to no user that `source` excluded.
    /// Creates it if it is missing.
    pub(super) async fn prepare_directory(
        self,
        source: &Attr,
        target: &Target,
        live: Option<Attr>,
    ) -> FsResult<Attr> {
        let dir = match live {
            Some(dir) => self.check_owner(source, &dir).map(|()| dir)?,
            None => self.client.create(self.cred, target.create(Kind::Dir)).await?.attr,
        };
        let uid = Some(source.uid).filter(|uid| *uid != dir.uid);
        let wider = dir.mode & !source.mode & 0o077;
        if uid.is_some() || wider != 0 {
            let narrow = SetAttr { ino: dir.ino, uid, mode: Some(dir.mode & !wider), ..SetAttr::default() };
            if_permitted(self.client.setattr(self.cred, narrow).await)?;
        }

        Ok(dir)
    }

    /// A user who may rename a directory could otherwise make root hand it over, or fill it with another
    /// user's files.
    pub(super) fn check_owner(self, source: &Attr, live: &Attr) -> FsResult<()> {
        let is_callers_own = live.uid == self.cred.uid && !self.cred.is_root();
        if source.uid == live.uid || super::diff::is_same_inode(source, live) || is_callers_own {
            return Ok(());
        }
        Err(FsError::new(
            ErrorCode::ErrorExists,
            "a directory of another owner has this name now: rename it first",
        ))
    }

    /// Clones anything but a directory. A file gets its name only when it is complete. `replaces`: the name
    /// exists.
    pub(super) async fn clone_to(self, source: &Attr, target: &Target, replaces: bool) -> FsResult<InodeNo> {
        let client = self.client;
        let cred = self.cred;
        if source.kind() != Kind::File {
            let link = if source.kind() == Kind::Symlink {
                client.readlink(InodeNo(source.ino)).await?
            } else {
                Bytes::new()
            };

            if replaces {
                client.unlink(cred, target.dir, &target.name).await?;
            }

            let new = client
                .create(cred, v1::Create { target: link, rdev: source.rdev, ..target.create(source.kind()) })
                .await?;
            return self.clone_attrs(source, &new.attr).await.map(|()| InodeNo(new.attr.ino));
        }

        // Before the clone, which counts in the quota even without a name.
        let space = if replaces { Some(self.space_for(target).await?) } else { None };
        let anonymous = v1::Create { anonymous: true, name: Bytes::new(), ..target.create(Kind::File) };
        let (new, file) =
            client.create_open(cred, anonymous, OpenFlags { write: true, ..OpenFlags::default() }).await?;
        let fill = async {
            self.clone_data(source, &file).await?;
            self.clone_attrs(source, &new.attr).await?;
            self.link_within(file.ino, target, space).await
        };

        let filled = fill.await;
        filled.and(client.release(file).await).map(|()| InodeNo(new.attr.ino))
    }

    pub(super) async fn link_to(self, ino: InodeNo, target: &Target, replaces: bool) -> FsResult<()> {
        let space = if replaces { Some(self.space_for(target).await?) } else { None };
        self.link_within(ino, target, space).await
    }

    /// What the quotas of the present file leave, including those of its owner and its group.
    async fn space_for(self, target: &Target) -> FsResult<v1::FsStats> {
        let ino = self.find(target).await?.map_or(target.dir, |old| InodeNo(old.ino));
        self.client.statfs_as(self.cred, ino).await
    }

    /// `replaces`: the name exists, and the quotas leave this space.
    async fn link_within(self, ino: InodeNo, target: &Target, replaces: Option<v1::FsStats>) -> FsResult<()> {
        let client = self.client;
        let cred = self.cred;
        let dir = target.dir;
        if let Some(space) = &replaces {
            let temporary = format!("{RESTORE_PREFIX}{}-{ino}", client.session()).into_bytes();
            match client.link(cred, ino, dir, &temporary).await {
                Ok(_) => {
                    let renamed = client.rename(cred, dir, &temporary, dir, &target.name, false, false).await;
                    return if renamed.is_ok() {
                        renamed
                    } else {
                        renamed.and(client.unlink(cred, dir, &temporary).await)
                    };
                }
                // The quota cannot hold both files at once.
                Err(error)
                    if error.code == ErrorCode::ErrorQuota
                        && self.fits_in_place_of(ino, target, space).await? =>
                {
                    client.unlink(cred, dir, &target.name).await?;
                }
                Err(error) => return Err(error),
            }
        }

        client.link(cred, ino, dir, &target.name).await.map(drop)
    }

    /// Whether the quota can hold a file instead of the target. It cannot if it is already exceeded, which a
    /// full one may be.
    async fn fits_in_place_of(self, ino: InodeNo, target: &Target, space: &v1::FsStats) -> FsResult<bool> {
        let new = self.client.getattr(ino).await?;
        // Another owner's file frees nothing in the quotas of this one's user and group.
        let has_same_owner = |old: &Attr| (old.uid, old.gid) == (new.uid, new.gid);
        let Some(old) = self.find(target).await?.filter(has_same_owner) else { return Ok(false) };
        let is_within_quota = space.free_bytes > 0 && space.free_files != Some(0);
        Ok(is_within_quota && new.size <= space.free_bytes.saturating_add(old.size))
    }

    /// Copies the owner, xattrs, mode, policies and times. Inode flags are left out: they would block the
    /// rest of the restore.
    ///
    /// # Errors
    /// The session's. What the user may not set is skipped.
    pub async fn clone_attrs(self, source: &Attr, live: &Attr) -> FsResult<()> {
        let client = self.client;
        let cred = self.cred;
        let ino = InodeNo(live.ino);
        let unchanged = SetAttr { ino: live.ino, ..SetAttr::default() };
        let chown = SetAttr { uid: Some(source.uid), gid: Some(source.gid), ..unchanged };
        let has_owner = (source.uid, source.gid) == (live.uid, live.gid)
            || if_permitted(client.setattr(cred, chown).await)?;

        let has_group = has_owner
            || if_permitted(client.setattr(cred, SetAttr { gid: Some(source.gid), ..unchanged }).await)?;
        let wanted = self.xattrs(source).await?;
        let present = self.xattrs(live).await?;
        for name in present.keys().filter(|name| !wanted.contains_key(*name)) {
            if_permitted(client.removexattr(cred, ino, name).await)?;
        }

        // In reverse order, `user.` comes before the ACL, which may take away the permission to set it.
        for (name, value) in wanted.iter().rev() {
            if present.get(name) != Some(value) {
                if_permitted(client.setxattr(cred, ino, name, value, false, false).await)?;
            }
        }

        if source.versions > live.versions {
            if_permitted(client.change_tree(cred, ino, tree_change::Op::SetVersions(source.versions)).await)?;
        }

        // Another owner or group must not inherit the rights of the original ones.
        let owner_bits = if has_owner { 0 } else { PRIVILEGED };
        let group_bits = if has_group { 0 } else { (!source.mode & 0o007) << 3 };
        let denied = owner_bits | group_bits;
        let mode = (source.kind() != Kind::Symlink).then_some(source.mode & !denied);
        let rest = SetAttr { mode, atime: source.atime, mtime: source.mtime, ..unchanged };

        // One at a time, because each may be beyond the bounds of a confined identity.
        let form = SetAttr::copying_form(source, live);
        let replicas = (source.replicas != live.replicas).then_some(source.replicas);
        let min_replicas = (source.min_replicas != live.min_replicas).then_some(source.min_replicas);
        let chunk_size = (source.chunk_size != live.chunk_size).then_some(source.chunk_size);
        let changes = [
            SetAttr { replicas, min_replicas, ..unchanged },
            SetAttr { chunk_size, ..unchanged },
            SetAttr { erasure: form.erasure, ..unchanged },
            SetAttr { tier: form.tier, ..unchanged },
            rest,
        ];
        for change in changes {
            if change != unchanged {
                if_permitted(client.setattr(cred, change).await)?;
            }
        }
        Ok(())
    }
}
