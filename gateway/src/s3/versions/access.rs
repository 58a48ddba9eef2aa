//! Who may read a twin.
//!
//! A `chmod` of a file does not reach its twins, and a mount can enter the archive. So the masters let only its
//! owner read a twin: the permissions of all others are [sealed](Access::store_sealed). The gateway applies those,
//! together with the present permissions of the key's file, and then reads the twin as its owner.
//!
//! In a sealed ACL (level 8) the mask is `-wx`, the entry for others lacks `r`, and an entry for the group
//! 4294967294 holds what others may do.

use super::abandoned::Abandoned;
use super::history::History;
use super::label::Label;
use crate::files::found;
use crate::s3::Store;
use crate::s3::acl::{Access, Grants, READ};
use crate::s3::errors::{Error, Result};
use crate::s3::object::Object;
use crate::s3::slot::Slot;
use dfs_client::{Cred, ErrorCode, FsResult, Inode, InodeNo};
use dfs_proto::FeatureLevel;

/// Narrowing ends after this many of the owner's newest twins that need none, so that a put does not visit all
/// versions. When each of them was replaced, the ones before it were examined in turn.
const UNCHANGED_TWINS_MAX: usize = 16;

impl Store<'_> {
    /// Sets a twin's permissions. Below level 8 they are not sealed, because a gateway of release 0.3.0 would
    /// refuse the version to all other users.
    pub async fn protect_twin(&self, twin: &Inode, access: &Access) -> FsResult<()> {
        if self.fs.feature_level() < FeatureLevel::V8 {
            return access.store(twin).await;
        }
        access.store_sealed(twin).await
    }
}

impl Slot<'_> {
    /// Loads a twin, with its record if its sealed permissions let the caller read.
    pub(super) async fn load_twin(&self, file: Inode, label: Label) -> Result<Option<Object>> {
        let store = self.store;
        let attributes = &store.tenant.attributes;
        if store.owns(&file) || !file.attr().has_acl {
            return Ok(Object::load(file, attributes).await?);
        }

        let Some(access) = found(Access::load(&file).await)? else { return Ok(None) };
        // Any writer of the bucket can move a twin to a key whose file it may read.
        let record = found(store.trusted_record(&file).await)?.flatten();
        let has_moved = record.is_some_and(|record| !record.is_at(&self.twin_place(label)));
        if has_moved || !access.permits(store.fs.cred(), file.attr(), READ) {
            return Ok(Object::load(file, attributes).await?);
        }

        let tenants = &store.gateway.tenants;
        let owner = Cred { uid: file.attr().uid, gid: file.attr().gid, groups: Vec::new() };
        let as_owner = tenants.own_fs().await?.as_user(owner);
        let Some(reader) = found(as_owner.inode_by_number(InodeNo(file.attr().ino)).await)? else {
            return Ok(None);
        };
        let Some(mut object) = Object::load(reader.clone(), &tenants.own_attributes).await? else {
            return Ok(None);
        };

        object.inode = file;
        Ok(Some(object.read_through(reader)))
    }

    /// The grants that outlast a `chmod` of a file. `of_file`: the version that this file is, which has none.
    async fn own_grants(&self, of_file: Option<Label>, label: Label, twin: &Inode) -> FsResult<Grants> {
        if of_file.is_some_and(|of_file| of_file.is_same(label)) {
            return Ok(Grants::default());
        }
        self.store.grants_of(twin, &self.twin_place(label)).await
    }

    async fn is_granted(&self, of_file: Option<Label>, label: Label, twin: &Inode) -> FsResult<bool> {
        let attr = twin.attr();
        let grants = self.own_grants(of_file, label, twin).await?;
        Ok(Access::of_mode(0o600).with_grants(&grants, attr).permits(self.store.fs.cred(), attr, READ))
    }

    /// Another user's version needs the permission to read the key's file too, and must not be abandoned,
    /// unless S3 has granted it to the caller.
    pub(super) async fn check_file_readable(
        &self,
        history: &History,
        label: Label,
        twin: &Object,
    ) -> Result<()> {
        let twin = &twin.inode;
        if self.store.owns(twin) {
            return Ok(());
        }

        if let Some(abandoned) = self.find_abandoned(history).await?
            && abandoned.owner == twin.attr().uid
            && !history.labels.is_current(label)
            && !self.is_granted(Some(abandoned.label), label, twin).await?
        {
            let is_certain = self.is_key_unchanged(history).await?;
            let code = if is_certain { ErrorCode::ErrorAccess } else { ErrorCode::ErrorStale };
            return Err(Error::FileSystem(code.into()));
        }

        let Some(current) = history.current.as_ref().filter(|current| current.inode.is_file()) else {
            return Ok(());
        };
        // No writer may hide a locked version behind a private file.
        let is_protected = self.bucket.has_object_lock() && current.inode.attr().uid != twin.attr().uid;
        if !is_protected && !self.is_granted(history.labels.current, label, twin).await? {
            // If the file has just been replaced, the request fails: the twin may have been narrowed since.
            current.inode.read().await?;
        }
        Ok(())
    }

    /// What a twin of this file may permit.
    pub(super) async fn access_for_twin(&self, file: &Inode) -> Result<Access> {
        if self.is_behind_closed_dir().await? {
            return Ok(Access::of_mode(0o600));
        }
        Ok(Access::load(file).await?)
    }

    /// Before the key's file goes, its versions lose the permissions that it has lost since it was written.
    pub(super) async fn narrow_twins(&self, history: &History) -> Result<()> {
        self.close_abandoned(history).await?;
        let Some(Object { inode: file, .. }) = &history.current else { return Ok(()) };
        if !file.is_file() {
            return Ok(());
        }

        let limit = Limit { owner: file.attr().uid, label: history.labels.current, file: Some(file) };
        self.narrow_to(history, limit).await
    }

    pub(super) async fn close_twins(&self, history: &History, abandoned: Abandoned) -> Result<()> {
        self.narrow_to(history, Limit { owner: abandoned.owner, label: Some(abandoned.label), file: None })
            .await
    }

    async fn narrow_to(&self, history: &History, limit: Limit<'_>) -> Result<()> {
        let Some(dir) = &history.dir else { return Ok(()) };
        let mut unchanged = 0;
        let mut has_narrowed = false;
        for &label in history.labels.archived.iter().filter(|label| !label.is_marker) {
            // A restore has brought this version's own file back.
            if limit.file.is_none() && history.labels.is_current(label) {
                continue;
            }

            let twin = found(dir.child(&self.version_name(label)).await)?;
            let Some(twin) = twin.filter(|twin| twin.is_file() && twin.attr().uid == limit.owner) else {
                continue;
            };

            match self.narrow_twin(label, &twin, limit).await? {
                Narrowing::Done => has_narrowed = true,
                Narrowing::Followed if !has_narrowed => break,
                Narrowing::Followed | Narrowing::Needless => unchanged += 1,
            }
            if !has_narrowed && unchanged == UNCHANGED_TWINS_MAX {
                break;
            }
        }
        Ok(())
    }

    async fn narrow_twin(&self, label: Label, twin: &Inode, limit: Limit<'_>) -> Result<Narrowing> {
        let attr = twin.attr();
        if attr.mode & 0o077 == 0 {
            return Ok(Narrowing::Needless);
        }
        let Some(old) = found(Access::load(twin).await)? else { return Ok(Narrowing::Needless) };

        let grants = found(self.own_grants(limit.label, label, twin).await)?.unwrap_or_default();
        let left = match limit.file {
            Some(file) => old.clone().within(&self.access_for_twin(file).await?, attr.gid == file.attr().gid),
            None => Access::of_mode(0o600),
        };
        let new = old.clone().within(&left.with_grants(&grants, attr), true);
        if new != old {
            let twin = self.store.gateway.tenants.own_inode(twin).await?;
            self.store.protect_twin(&twin, &new).await?;
            return Ok(Narrowing::Done);
        }

        // An ACL that S3 has set says nothing about the versions before it.
        let is_latest = limit.label.is_some_and(|latest| latest.is_same(label));
        Ok(if is_latest || !grants.0.is_empty() { Narrowing::Needless } else { Narrowing::Followed })
    }
}

/// The file whose permissions its owner's twins follow.
#[derive(Clone, Copy)]
struct Limit<'f> {
    owner: u32,
    /// The version that it is.
    label: Option<Label>,
    /// None: it has left the key, and counts as private.
    file: Option<&'f Inode>,
}

/// What a twin has needed to permit no more than the key's file.
enum Narrowing {
    Done,
    Needless,
    /// Nothing, although it is open and has been replaced. The older ones have followed the same changes.
    Followed,
}
