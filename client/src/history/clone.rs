//! Cloning one inode: its data by reference, and its attributes as far as the user may set them.

use super::diff::is_same_inode;
use super::model::{Model, rights_on};
use super::{History, Target};
use crate::{OpenFile, OpenFlags};
use bytes::Bytes;
use dfs_proto::object_lock::{self, FLAG_PINNED, ObjectLock};
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::tree::RESTORE_PREFIX;
use dfs_proto::v1::{self, Attr, ErrorCode, Kind, SetAttr, tree_change};
use dfs_proto::{FeatureLevel, FsError, FsResult, InodeNo};

/// Shared by the files that are cloned in parallel. One that needs its quota to itself takes it exclusively.
pub(super) type Turns = tokio::sync::RwLock<()>;

/// Whether a file would fit its quota without the other clones that have no name yet.
fn is_crowded_out(error: &FsError) -> bool {
    error.quota.as_ref().is_some_and(|quota| quota.unnamed_bytes > 0)
}

/// False: only root, or another owner, could have done it.
pub(super) fn if_permitted<T>(result: FsResult<T>) -> FsResult<bool> {
    match result {
        Err(error) if error.code == ErrorCode::ErrorNotPermitted => Ok(false),
        result => result.map(|_| true),
    }
}

/// An attribute that the user may not restore.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shortcoming {
    Owner,
    Group,
    Xattrs,
    Mode,
    Flags,
    Settings,
}

impl From<Shortcoming> for FsError {
    fn from(shortcoming: Shortcoming) -> Self {
        let name = match shortcoming {
            Shortcoming::Owner => "owner",
            Shortcoming::Group => "group",
            Shortcoming::Xattrs => "xattrs or ACLs",
            Shortcoming::Mode => "mode",
            Shortcoming::Flags => "inode flags",
            Shortcoming::Settings => "quotas and other settings",
        };
        Self::new(ErrorCode::ErrorNotPermitted, format!("it is restored without its {name}"))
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

    /// A private directory, which has the owner of `source` if the user may set that.
    pub(super) async fn create_directory(self, target: &Target, source: Option<&Attr>) -> FsResult<Attr> {
        let dir = self.client.create(self.cred, target.create(Kind::Dir)).await?.attr;
        if let Some(source) = source.filter(|source| source.uid != dir.uid) {
            let chown = SetAttr { ino: dir.ino, uid: Some(source.uid), ..SetAttr::default() };
            if_permitted(self.client.setattr(self.cred, chown).await)?;
        }
        Ok(dir)
    }

    /// Makes sure that a live directory exposes what is restored into it to no user that `model` excludes.
    pub(super) async fn close_directory(self, model: &Model, live: &Attr) -> FsResult<()> {
        let mode = self.permissions(live).await?.mode_within(&model.permissions(), rights_on(live));
        let uid = Some(model.attr.uid).filter(|uid| *uid != live.uid);
        let unchanged = SetAttr { ino: live.ino, ..SetAttr::default() };
        if uid.is_some() {
            if_permitted(self.client.setattr(self.cred, SetAttr { uid, ..unchanged }).await)?;
        }

        let chmod = SetAttr { mode: Some(mode), ..unchanged };
        let is_closed = mode == live.mode || if_permitted(self.client.setattr(self.cred, chmod).await)?;
        // The owner of the same directory has opened it, for what it had too.
        if is_closed || is_same_inode(&model.attr, live) {
            return Ok(());
        }
        let text =
            "a directory that is open to more users has this name now, and only its owner can close it";
        Err(FsError::new(ErrorCode::ErrorExists, text))
    }

    /// A user who may rename a directory could otherwise make root hand it over, or fill it with another
    /// user's files.
    pub(super) fn check_owner(self, source: &Attr, live: &Attr) -> FsResult<()> {
        let is_callers_own = live.uid == self.cred.uid && !self.cred.is_root();
        if source.uid == live.uid || is_same_inode(source, live) || is_callers_own {
            return Ok(());
        }
        Err(FsError::new(
            ErrorCode::ErrorExists,
            "a directory of another owner has this name now: rename it first",
        ))
    }

    /// Clones anything but a directory. A file gets its name only when it is complete. `replaces`: the name
    /// exists.
    pub(super) async fn clone_to(
        self,
        model: &Model,
        target: &Target,
        replaces: bool,
        turns: &Turns,
    ) -> FsResult<(InodeNo, Option<Shortcoming>)> {
        let shared = turns.read().await;
        match Box::pin(self.clone_once(model, target, replaces)).await {
            Err(error) if is_crowded_out(&error) => drop(shared),
            cloned => return cloned,
        }

        let _alone = turns.write().await;
        Box::pin(self.clone_once(model, target, replaces)).await
    }

    async fn clone_once(
        self,
        model: &Model,
        target: &Target,
        replaces: bool,
    ) -> FsResult<(InodeNo, Option<Shortcoming>)> {
        let source = &model.attr;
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
            return Ok((InodeNo(new.attr.ino), self.apply(model, &new.attr).await?));
        }

        // Before the clone, which counts in the quota even without a name.
        let space = if replaces { Some(self.space_for(target).await?) } else { None };
        let anonymous = v1::Create { anonymous: true, name: Bytes::new(), ..target.create(Kind::File) };
        let (new, file) =
            client.create_open(cred, anonymous, OpenFlags { write: true, ..OpenFlags::default() }).await?;
        let fill = async {
            self.clone_data(source, &file).await?;
            let shortcoming = self.apply(model, &new.attr).await?;
            self.link_within(file.ino, target, space).await?;
            FsResult::Ok((file.ino, shortcoming))
        };

        let filled = fill.await;
        let released = client.release(file).await;
        filled.and_then(|clone| released.map(|()| clone))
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
        // Nor may one that keeps another name.
        if old.nlink > 1 && self.client.feature_level() >= FeatureLevel::V8 {
            return Ok(false);
        }

        let allocated = |file: &Attr| file.size.min(file.blocks.saturating_mul(512));
        let is_within_quota = space.free_bytes > 0 && space.free_files != Some(0);
        Ok(is_within_quota && allocated(&new) <= space.free_bytes.saturating_add(allocated(&old)))
    }

    /// Adds the inode flags of `source`. Call it last: some forbid further changes.
    pub(super) async fn clone_flags(self, source: &Attr, ino: InodeNo) -> FsResult<Option<Shortcoming>> {
        let mut wanted = source.flags & !FLAG_PINNED;
        // The flag of an Object Lock would never end without the lock.
        if wanted & FLAG_IMMUTABLE != 0 && self.is_locked(source).await? {
            wanted &= !FLAG_IMMUTABLE;
        }
        if wanted == 0 {
            return Ok(None);
        }

        let present = self.client.getattr(ino).await?.flags;
        let chattr = SetAttr { ino: ino.get(), flags: Some(present | wanted), ..SetAttr::default() };
        let is_set = wanted & !present == 0 || if_permitted(self.client.setattr(self.cred, chattr).await)?;
        Ok((!is_set).then_some(Shortcoming::Flags))
    }

    async fn is_locked(self, attr: &Attr) -> FsResult<bool> {
        match self.client.getxattr(self.cred, InodeNo(attr.ino), object_lock::XATTR).await {
            Ok(text) => Ok(ObjectLock::parse(&text) != ObjectLock::default()),
            Err(error) if error.code == ErrorCode::ErrorNoData => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Copies the owner, xattrs, mode, policies and times, but no inode flags.
    ///
    /// # Errors
    /// The session's. What the user may not set is skipped.
    pub async fn clone_attrs(self, source: &Attr, live: &Attr) -> FsResult<()> {
        self.apply(&self.model(source).await?, live).await.map(drop)
    }

    /// As [`History::clone_attrs`]. Returns the first attribute that it has skipped.
    pub(super) async fn apply(self, model: &Model, live: &Attr) -> FsResult<Option<Shortcoming>> {
        let Model { attr: source, xattrs: wanted } = model;
        let client = self.client;
        let cred = self.cred;
        let ino = InodeNo(live.ino);
        let unchanged = SetAttr { ino: live.ino, ..SetAttr::default() };
        let chown = SetAttr { uid: Some(source.uid), gid: Some(source.gid), ..unchanged };
        let has_owner = (source.uid, source.gid) == (live.uid, live.gid)
            || if_permitted(client.setattr(cred, chown).await)?;

        let has_group = has_owner
            || if_permitted(client.setattr(cred, SetAttr { gid: Some(source.gid), ..unchanged }).await)?;
        let mut has_xattrs = true;
        let present = self.xattrs(live).await?;
        for name in present.keys().filter(|name| !wanted.contains_key(*name)) {
            has_xattrs &= if_permitted(client.removexattr(cred, ino, name).await)?;
        }

        // In reverse order, `user.` comes before the ACL, which may take away the permission to set it.
        for (name, value) in wanted.iter().rev() {
            if present.get(name) != Some(value) {
                has_xattrs &= if_permitted(client.setxattr(cred, ino, name, value, false, false).await)?;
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
            SetAttr { classes: form.classes, ..unchanged },
        ];
        for change in changes {
            if change != unchanged {
                if_permitted(client.setattr(cred, change).await)?;
            }
        }
        let has_mode = if_permitted(client.setattr(cred, rest).await)? || source.mode == live.mode;

        let results = [
            (has_owner || source.uid == live.uid, Shortcoming::Owner),
            (has_group || source.gid == live.gid, Shortcoming::Group),
            (has_xattrs, Shortcoming::Xattrs),
            (has_mode, Shortcoming::Mode),
        ];
        Ok(results.into_iter().find(|(is_restored, _)| !is_restored).map(|(_, shortcoming)| shortcoming))
    }
}
