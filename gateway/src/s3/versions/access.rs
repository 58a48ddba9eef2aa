//! Who may read a twin.
//!
//! A `chmod` of a file does not reach its twins, and a mount can enter the archive. So the masters let only its
//! owner read a twin: the permissions of all others are [sealed](Access::store_sealed). The gateway applies those,
//! together with the present permissions of the key's file, and then reads the twin as its owner.

use super::history::History;
use super::label::Label;
use crate::files::found;
use crate::s3::acl::{Access, READ};
use crate::s3::errors::Result;
use crate::s3::object::Object;
use crate::s3::slot::Slot;
use dfs_client::{Cred, Inode, InodeNo};

impl Slot<'_> {
    /// Loads a twin, with its record if its sealed permissions let the caller read.
    pub(super) async fn load_twin(&self, file: Inode) -> Result<Option<Object>> {
        let store = self.store;
        let attributes = &store.tenant.attributes;
        if store.owns(&file) || !file.attr().has_acl {
            return Ok(Object::load(file, attributes).await?);
        }

        let Some(access) = found(Access::load(&file).await)? else { return Ok(None) };
        if !access.permits(store.fs.cred(), file.attr(), READ) {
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

    /// Another user's version needs the permission to read the key's file too, unless it has an ACL of its own.
    pub(super) async fn check_file_readable(
        &self,
        history: &History,
        label: Label,
        twin: &Object,
    ) -> Result<()> {
        let Some(current) = history.current.as_ref().filter(|current| current.inode.is_file()) else {
            return Ok(());
        };
        let has_own_acl = twin.record.granted && history.labels.current != Some(label);
        // No writer may hide a locked version behind a private file.
        let is_protected = self.bucket.has_object_lock() && current.inode.attr().uid != twin.inode.attr().uid;
        if !self.store.owns(&twin.inode) && !has_own_acl && !is_protected {
            found(current.inode.read().await)?;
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
        let Some(Object { inode: file, .. }) = &history.current else { return Ok(()) };
        if !file.is_file() {
            return Ok(());
        }

        let tenants = &self.store.gateway.tenants;
        let versions = history.labels.archived.iter().filter(|label| !label.is_marker);
        for (at, &label) in versions.enumerate() {
            let Some(twin) = self.archived(history, label).await? else { continue };
            let attr = twin.inode.attr();
            let has_own_acl = twin.record.granted && history.labels.current != Some(label);

            let mut is_narrowed = false;
            if attr.uid == file.attr().uid && attr.mode & 0o077 != 0 && !has_own_acl {
                let old = Access::load(&twin.inode).await?;
                let limit = self.access_for_twin(file).await?;
                let new = old.clone().within(&limit, attr.gid == file.attr().gid);
                is_narrowed = new != old;
                if is_narrowed {
                    new.store_sealed(&tenants.own_inode(&twin.inode).await?).await?;
                }
            }

            // The older ones have followed each earlier change already.
            if at == 0 && !is_narrowed {
                break;
            }
        }
        Ok(())
    }
}
