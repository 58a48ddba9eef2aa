//! Makes the parts of an upload count in the quotas between its bucket and its key, such as a home's.
//!
//! The parts are stored beside those directories. So each also has a hard link in a hidden directory below
//! the innermost quota. A completion removes the links before it joins the parts, so that an object fits
//! wherever a put of it would. A missing link costs only its charge.

use super::staging::{is_private_dir, keep_no_history, quota_of};
use crate::files::found;
use crate::s3::Store;
use crate::s3::acl::{SEARCH, WRITE};
use crate::s3::slot::Slot;
use dfs_client::v1::Quota;
use dfs_client::{ErrorCode, FileSystem, FsResult, Inode, InodeNo};

/// The links of one upload.
pub struct Charges {
    pub parent: Inode,
    pub dir: Inode,
}

impl Store<'_> {
    /// The directory for an upload's links: the first that the user may write, from the innermost quota down.
    /// None: no directory of the key has a quota.
    pub(super) async fn dir_to_charge(&self, slot: &Slot<'_>) -> FsResult<Option<u64>> {
        let mut chosen = None;
        let mut is_limited = false;
        let mut parent = slot.bucket.dir.clone();

        for name in slot.dir_names() {
            let Some(dir) = found(parent.child(name.as_bytes()).await)?.filter(Inode::is_dir) else { break };
            let quota = found(async { quota_of(&self.gateway.tenants.own_inode(&dir).await?).await }.await)?;
            if quota.unwrap_or_default() != Quota::default() {
                is_limited = true;
                chosen = None;
            }

            if is_limited && chosen.is_none() && dir.permits(WRITE | SEARCH).await? {
                chosen = Some(dir.attr().ino);
            }
            parent = dir;
        }
        Ok(chosen)
    }
}

impl Charges {
    pub async fn create(fs: &FileSystem, parent: u64, name: &str) -> FsResult<()> {
        let parent = fs.inode_by_number(InodeNo(parent)).await?;
        keep_no_history(&parent.make_dir_with_mode(name.as_bytes(), 0o700).await?).await;
        Ok(())
    }

    /// None: a mount has removed the directory, or it is not this user's.
    pub async fn find(fs: &FileSystem, parent: u64, name: &str, uid: u32) -> FsResult<Option<Self>> {
        let Some(parent) = found(fs.inode_by_number(InodeNo(parent)).await)? else { return Ok(None) };
        let dir = found(parent.child(name.as_bytes()).await)?;
        Ok(dir.filter(|dir| is_private_dir(dir.attr(), uid)).map(|dir| Self { parent, dir }))
    }

    /// Takes the place of an earlier part of this name. `ErrorQuota`: the part does not fit.
    pub async fn add(&self, part: &Inode, name: &str) -> FsResult<()> {
        self.release(name).await?;
        match found(self.dir.link(part, name.as_bytes()).await) {
            // Another request uploads the same part.
            Err(error) if error.code == ErrorCode::ErrorExists => Ok(()),
            linked => linked.map(drop),
        }
    }

    pub async fn release(&self, name: &str) -> FsResult<()> {
        found(self.dir.unlink(name.as_bytes()).await).map(drop)
    }

    /// After a failure, charges the part that the upload has under this name, as far as it fits.
    pub async fn restore(&self, upload: &Inode, name: &str) {
        let _if_it_fits = match upload.child(name.as_bytes()).await {
            Ok(part) => self.add(&part, name).await,
            Err(_) => self.release(name).await,
        };
    }
}
