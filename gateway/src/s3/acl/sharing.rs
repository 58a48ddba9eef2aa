//! Objects that are granted to someone who may not enter their bucket.
//!
//! The permission to search the bucket would also open each file that a mount has left readable in it. So a grant
//! changes no directory. The object's record names its grantees instead, and the gateway finds the object for
//! them. The masters still check the file's own ACL against the caller.

use super::directories::Management;
use super::grants::{Grantee, Grants};
use super::posix::{Access, SEARCH};
use crate::files::found;
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::slot::Slot;
use dfs_client::{Inode, InodeNo};
use serde::{Deserialize, Serialize};

/// Part of a stored format: the object's record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sharing {
    /// Of the key that was granted. A file that is moved into another bucket brings no grantee along.
    place: String,
    grantees: Vec<Grantee>,
}

impl Slot<'_> {
    /// None: nothing is granted.
    pub(super) fn sharing(&self, grants: &Grants) -> Option<Sharing> {
        let grantees: Vec<_> = grants.0.keys().copied().collect();
        if grantees.is_empty() { None } else { Some(Sharing { place: self.place(), grantees }) }
    }

    /// Whether a caller gets to the key. The bucket's own ACL stops nobody, but other permissions do.
    async fn leads_to_key(&self, may_search: impl Fn(&Access, &Inode) -> bool + Sync) -> Result<bool> {
        let top = &self.bucket.dir;
        let is_managed = Management::of(top).await? == Management::Managed;
        let access = Access::load(top).await?;
        let is_passable = is_managed && access.owner & SEARCH != 0;
        if !is_passable && !may_search(&access, top) {
            return Ok(false);
        }

        let mut parent = top.clone();
        for name in self.dir_names() {
            let Some(dir) = found(parent.child(name.as_bytes()).await)? else { break };
            let is_passable = is_managed && self.store.has_default_access(self.bucket, &dir, &parent).await?;
            if !is_passable && !may_search(&Access::load(&dir).await?, &dir) {
                return Ok(false);
            }
            parent = dir;
        }
        Ok(true)
    }

    /// Refuses grants that would have no effect.
    pub(super) async fn check_reachable(&self, grants: &Grants) -> Result<()> {
        let lets_all_search =
            |access: &Access, dir: &Inode| grants.0.keys().all(|grantee| access.lets_search(*grantee, dir));
        if !grants.0.is_empty() && !self.leads_to_key(lets_all_search).await? {
            refuse!(NotImplemented, "The permissions of a directory above this key keep the grantee out.");
        }
        Ok(())
    }
}

impl Store<'_> {
    /// The current object of a key, if it is granted to the caller. It is only for reading.
    pub async fn find_shared(&self, name: &str, key: &str) -> Result<Option<(Bucket, Object)>> {
        let tenants = &self.gateway.tenants;
        let dir = self.bucket_dir(name).await?;
        let bucket = Bucket::load(name, tenants.own_inode(&dir).await?, &tenants.own_attributes).await?;
        let Ok(slot) = self.slot(&bucket, key) else { return Ok(None) };
        let Some(file) = found(slot.resolve().await)?.filter(Inode::is_file) else { return Ok(None) };

        let user = self.fs.cred();
        let as_caller = tenants.own_fs().await?.as_user(user.clone());
        let Some(file) = found(as_caller.inode_by_number(InodeNo(file.attr().ino)).await)? else {
            return Ok(None);
        };
        let Some(object) = Object::load(file.clone(), &self.tenant.attributes).await? else {
            return Ok(None);
        };
        let Some(sharing) = &object.record.sharing else { return Ok(None) };

        let is_public_ignored = super::public::ignores_public_acls(bucket.settings.get().as_ref());
        let is_caller = |grantee: &Grantee| match *grantee {
            Grantee::Everyone | Grantee::Authenticated => !is_public_ignored,
            Grantee::User(uid) => uid == user.uid,
            Grantee::Group(gid) => user.in_group(gid),
        };
        let is_granted = sharing.place == slot.place() && sharing.grantees.iter().any(is_caller);
        if !is_granted || !slot.leads_to_key(|access, dir| access.permits(user, dir.attr(), SEARCH)).await? {
            return Ok(None);
        }
        Ok(Some((Bucket { dir, settings_file: None, ..bucket }, object.read_through(file))))
    }
}
