//! Objects that are granted to someone who may not enter their bucket.
//!
//! The permission to search the bucket would also open each file that a mount has left readable in it. So a grant
//! changes no directory. The file's trusted record names its grantees instead, and the gateway finds the object
//! for them. The masters still check the file's own ACL against the caller.
//!
//! Such a grantee reads the object only under the key that was granted, and only if it belongs to the
//! bucket's owner or to root. If a user other than root restores the object from a snapshot, its ACL must be
//! put again.

use super::directories::Management;
use super::grants::{Grantee, Grants};
use super::posix::{Access, SEARCH};
use super::trusted::{Place, has_one_writer};
use crate::files::found;
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::slot::Slot;
use crate::sorted_dirs::View;
use dfs_client::{Inode, InodeNo};

impl Slot<'_> {
    /// Whether a caller gets to a file of `owner` at the key. The bucket's own ACL stops nobody on the way to a
    /// file of the bucket's owner, but other permissions do.
    async fn leads_to_key(
        &self,
        owner: u32,
        may_search: impl Fn(&Access, &Inode) -> bool + Sync,
    ) -> Result<bool> {
        let top = &self.bucket.dir;
        let skips_acl = self.bucket.may_be_shared_by(owner) && Management::of(top).await?.is_managed();
        let access = Access::load(top).await?;
        let is_passable = skips_acl && access.owner & SEARCH != 0;
        if !is_passable && !may_search(&access, top) {
            return Ok(false);
        }

        let mut parent = top.clone();
        for name in self.dir_names() {
            let Some(dir) = found(parent.child(name.as_bytes()).await)? else { break };
            let is_passable = skips_acl && self.store.has_default_access(self.bucket, &dir, &parent).await?;
            if !is_passable && !may_search(&Access::load(&dir).await?, &dir) {
                return Ok(false);
            }
            parent = dir;
        }
        Ok(true)
    }

    /// Refuses grants that would have no effect on a file of `owner`.
    pub(super) async fn check_reachable(&self, owner: u32, grants: &Grants) -> Result<()> {
        let lets_all_search =
            |access: &Access, dir: &Inode| grants.0.keys().all(|grantee| access.lets_search(*grantee, dir));
        if !grants.0.is_empty() && !self.leads_to_key(owner, lets_all_search).await? {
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
        let Some(record) = found(self.trusted_record(&file).await)?.flatten() else { return Ok(None) };

        let is_public_ignored = super::public::ignores_public_acls(bucket.settings.get().as_ref());
        let is_caller = |grantee: &Grantee| match *grantee {
            Grantee::Everyone | Grantee::Authenticated => !is_public_ignored,
            Grantee::User(uid) => uid == user.uid,
            Grantee::Group(gid) => user.in_group(gid),
        };
        let is_granted = record.grants_at(&slot.file_place()).0.keys().any(is_caller);
        let may_search = |access: &Access, dir: &Inode| access.permits(user, dir.attr(), SEARCH);
        if !is_granted || !slot.leads_to_key(file.attr().uid, may_search).await? {
            return Ok(None);
        }
        Ok(Some((Bucket { dir, settings_file: None, ..bucket }, object.read_through(file))))
    }

    /// The grants of release 0.3.0 work only while their grantees may search the bucket. This records those that
    /// work now, so that they outlast its present permissions `access`.
    pub(super) async fn keep_unrecorded_grants(&self, bucket: &Bucket, access: &Access) -> Result<()> {
        if bucket.dir.attr().mode & (SEARCH << 3 | SEARCH) == 0 {
            return Ok(());
        }
        let is_managed = Management::of(&bucket.dir).await?.is_managed();

        let keep = |file: Inode, place: Place| async move {
            let attr = file.attr();
            let may_be_shared = attr.mode & 0o077 != 0 && bucket.may_be_shared_by(attr.uid);
            if !may_be_shared || self.trusted_record(&file).await?.is_some() {
                return Ok(());
            }

            // Only an owner adds named entries. The mode may be a umask's, with a claim that a writer has forged.
            let mut grants = self.claimed_grants(&file).await?;
            if !is_managed || !has_one_writer(&grants) {
                grants.0.remove(&Grantee::Authenticated);
                grants.0.remove(&Grantee::Group(attr.gid));
            }

            grants.0.retain(|grantee, _| access.lets_search(*grantee, &bucket.dir));
            if grants.0.is_empty() { Ok(()) } else { self.record_grants(&file, place, &grants).await }
        };
        let visit = |file, place, _| async move { Ok(found(keep(file, place).await).map(drop)?) };
        self.walk(bucket, &[View::Files], visit).await
    }
}
