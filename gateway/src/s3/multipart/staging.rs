//! The storage of multipart uploads: `BUCKET/.dfs-uploads-UID/UPLOAD/PART`. It is in the cluster, so any
//! gateway can continue an upload.
//!
//! A user may be able to write only a directory below the bucket, such as a home. The gateway then adds and
//! removes that user's directory on its own account. A mount can fill it too, so it gets the home's limits.
//! The parts also count in the home itself: see [`Charges`].
//!
//! A part's name is its number in five digits.

use super::charges::{self, Charges};
use crate::files::found;
use crate::now_ms;
use crate::s3::Store;
use crate::s3::acl::{SEARCH, WRITE};
use crate::s3::record::Record;
use crate::tenants::Tenants;
use bytes::Bytes;
use dfs_client::tree::TreeRemoval;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{DirEntry, Kind, Quota, SetAttr, SetTrash};
use dfs_client::{
    Attr, Cred, ErrorCode, FileSystem, FsError, FsResult, Inode, InodeNo, Replacing, TEMPORARY_PREFIX,
};
use dfs_proto::tree::S3_XATTR;
use futures::{StreamExt, TryStreamExt};
use std::time::{Duration, SystemTime};

/// The most uploads of one user in one bucket.
const UPLOADS_MAX: u32 = 10_000;
/// How often a step is repeated because a concurrent request has removed the empty directory, or added a
/// part.
const ATTEMPTS: usize = 8;
pub(super) const PARALLEL_REMOVALS: usize = 32;

/// The uploads of one user in one bucket. All steps go by handle: a rename must not redirect the removals, which
/// may run as root.
pub struct Staging<'s> {
    fs: &'s FileSystem,
    bucket: &'s Inode,
    name: String,
    uid: u32,
    /// None: `fs` makes all changes.
    tenants: Option<&'s Tenants>,
}

impl Store<'_> {
    /// The caller's uploads.
    pub fn staging<'s>(&'s self, bucket: &'s Inode) -> Staging<'s> {
        Staging { tenants: Some(&self.gateway.tenants), ..Staging::of_user(self.fs, bucket, self.uid()) }
    }
}

impl<'s> Staging<'s> {
    pub fn of_user(fs: &'s FileSystem, bucket: &'s Inode, uid: u32) -> Self {
        Self { fs, bucket, name: format!("{TEMPORARY_PREFIX}s-{uid}"), uid, tenants: None }
    }

    /// Of its directory in the bucket.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// In a shared bucket, another user could have made the directory in order to replace parts.
    async fn dir(&self) -> FsResult<Inode> {
        let dir = self.bucket.child(self.name.as_bytes()).await?;
        if is_private_dir(dir.attr(), self.uid) {
            return Ok(dir);
        }
        Err(FsError::new(ErrorCode::ErrorAccess, format!("{:?} is not a private directory", self.name)))
    }

    /// The bucket as root, if the user may not write it.
    async fn bucket_as_root(&self) -> FsResult<Option<Inode>> {
        match self.tenants {
            Some(tenants) if !self.bucket.permits(WRITE | SEARCH).await? => {
                tenants.own_inode(self.bucket).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    async fn make_dir(&self, key: &str) -> FsResult<()> {
        let name = self.name.as_bytes();
        let Some(bucket) = self.bucket_as_root().await? else {
            if found(self.bucket.child(name).await)?.is_none() {
                keep_no_history(&self.bucket.make_dir_with_mode(name, 0o700).await?).await;
            }
            return Ok(());
        };

        // Its other uploads may be for a directory with a larger quota.
        let quota = quota_above(&bucket, key).await?;
        if let Some(dir) = found(bucket.child(name).await)? {
            let present = quota_of(&dir).await?;
            let wider = wider(present, quota);
            if wider != present && is_private_dir(dir.attr(), self.uid) {
                dir.change_tree(Op::SetQuota(wider)).await?;
            }
            return Ok(());
        }

        // It is the user's before it gets its name, because other requests use it at once.
        let temporary = format!("{TEMPORARY_PREFIX}-{:016x}", rand::random::<u64>()).into_bytes();
        let dir = bucket.make_dir_with_mode(&temporary, 0o700).await?;
        let steps = async {
            keep_no_history(&dir).await;
            if quota != Quota::default() {
                dir.change_tree(Op::SetQuota(quota)).await?;
            }
            dir.set(SetAttr { uid: Some(self.uid), gid: Some(self.fs.cred().gid), ..SetAttr::default() })
                .await?;
            bucket.rename(&temporary, name, Replacing::Nothing).await
        };

        let made = steps.await;
        if made.is_err() {
            bucket.remove_dir(&temporary).await?;
        }
        made
    }

    /// Fails while it has uploads.
    async fn remove_dir(&self) -> FsResult<()> {
        let as_root = self.bucket_as_root().await?;
        as_root.as_ref().unwrap_or(self.bucket).remove_dir(self.name.as_bytes()).await
    }

    /// Returns the upload's id. The caller has checked that the user may write its key.
    pub async fn create(&self, record: &Record) -> FsResult<String> {
        let id = format_id(now_ms(), rand::random());
        for _ in 0..ATTEMPTS {
            if found(self.try_create(&id, record).await)?.is_none() {
                continue;
            }

            if let Some(parent) = record.charged
                && let Err(error) =
                    Charges::create(self.own_fs().await?, parent, &self.charges_name(&id), self.fs.cred())
                        .await
            {
                self.remove(&id).await?;
                return Err(error);
            }
            return Ok(id);
        }
        Err(ErrorCode::ErrorBusy.into())
    }

    async fn try_create(&self, id: &str, record: &Record) -> FsResult<()> {
        if let Err(error) = self.make_dir(&record.key).await
            && error.code != ErrorCode::ErrorExists
        {
            return Err(error);
        }

        // A directory has two links, and one for each directory in it.
        if self.dir().await?.attr().nlink >= UPLOADS_MAX + 2 {
            return Err(FsError::new(
                ErrorCode::ErrorQuota,
                format!("{UPLOADS_MAX} uploads are in progress"),
            ));
        }

        record.store(&self.dir().await?.make_dir_with_mode(id.as_bytes(), 0o700).await?).await
    }

    pub async fn find(&self, id: &str) -> FsResult<Option<Inode>> {
        if !is_id(id) {
            return Ok(None);
        }

        let Some(staging) = found(self.dir().await)? else { return Ok(None) };
        let upload = found(staging.child(id.as_bytes()).await)?;
        Ok(upload.filter(|dir| dir.is_dir() && dir.attr().uid == self.uid))
    }

    pub async fn all(&self) -> FsResult<Vec<(String, Inode)>> {
        let mut uploads = Vec::new();
        let Some(dir) = found(self.dir().await)? else { return Ok(uploads) };
        for name in found(list_names(&dir, |entry| entry.kind() == Kind::Dir).await)?.unwrap_or_default() {
            let id = String::from_utf8_lossy(&name).into_owned();
            uploads.extend(self.find(&id).await?.map(|dir| (id, dir)));
        }
        Ok(uploads)
    }

    fn charges_name(&self, id: &str) -> String {
        format!("{}-{id}", self.name)
    }

    pub(super) async fn charges(&self, id: &str, record: &Record) -> FsResult<Option<Charges>> {
        let Some(parent) = record.charged else { return Ok(None) };
        Charges::find(self.fs, parent, &self.charges_name(id), self.uid).await
    }

    /// The gateway's own file system.
    async fn own_fs(&self) -> FsResult<&FileSystem> {
        match self.tenants {
            Some(tenants) => tenants.own_fs().await,
            None => Ok(self.fs),
        }
    }

    /// The links go last, so that none comes after them. The sweep removes those that an interruption leaves.
    pub async fn remove(&self, id: &str) -> FsResult<()> {
        let Some(upload) = self.find(id).await? else { return Ok(()) };
        let stored = found(upload.xattr(S3_XATTR).await)?.flatten().unwrap_or_default();
        self.remove_upload(id).await?;

        if let Some(parent) = Record::decode(&stored, upload.attr()).charged
            && let Some(parent) = found(self.own_fs().await?.inode_by_number(InodeNo(parent)).await)?
        {
            charges::remove(&parent, self.charges_name(id).as_bytes()).await?;
        }
        Ok(())
    }

    async fn remove_upload(&self, id: &str) -> FsResult<()> {
        for _ in 0..ATTEMPTS {
            let Some(dir) = &self.find(id).await? else { return Ok(()) };
            let parts = found(list_names(dir, |entry| entry.kind() == Kind::File).await)?.unwrap_or_default();
            futures::stream::iter(parts)
                .map(|part| async move { found(dir.unlink(&part).await) })
                .buffer_unordered(PARALLEL_REMOVALS)
                .try_collect::<Vec<_>>()
                .await?;

            match found(async { self.dir().await?.remove_dir(id.as_bytes()).await }.await) {
                Err(error) if error.code == ErrorCode::ErrorNotEmpty => self.empty(dir).await?,
                removed => {
                    let _unless_in_use = self.remove_dir().await;
                    return removed.map(drop);
                }
            }
        }

        Err(ErrorCode::ErrorBusy.into())
    }

    /// As the user, who may have moved a tree with other users' files here.
    async fn empty(&self, dir: &Inode) -> FsResult<()> {
        let user = Cred { uid: self.uid, gid: dir.attr().gid, groups: Vec::new() };
        let fs = if self.fs.cred().uid == self.uid { self.fs.clone() } else { self.fs.as_user(user) };
        let Some(dir) = found(fs.inode_by_number(InodeNo(dir.attr().ino)).await)? else { return Ok(()) };
        TreeRemoval::new(&dir, self.name.as_bytes()).run(|failure| Err(failure.cause)).await
    }

    /// Removes what a mount has put beside the uploads, once it has not changed for so long.
    pub async fn remove_strays(&self, seconds: u64) -> FsResult<()> {
        let Some(staging) = found(self.dir().await)? else { return Ok(()) };
        let is_stray =
            |entry: &DirEntry| entry.kind() != Kind::Dir || !str::from_utf8(&entry.name).is_ok_and(is_id);

        for name in found(list_names(&staging, is_stray).await)?.unwrap_or_default() {
            let Some(stray) = found(staging.child(&name).await)? else { continue };
            // A mount can set the modification time.
            if !is_expired(self.fs, &Attr { mtime: stray.attr().ctime, ..*stray.attr() }, seconds) {
                continue;
            }

            if stray.is_dir() {
                self.empty(&stray).await?;
                found(staging.remove_dir(&name).await)?;
            } else {
                found(staging.unlink(&name).await)?;
            }
            let _unless_in_use = self.remove_dir().await;
        }
        Ok(())
    }

    /// Removes the uploads that have not received a part for so long.
    pub async fn expire(&self, seconds: u64) -> FsResult<()> {
        for (id, dir) in self.all().await? {
            if is_expired(self.fs, dir.attr(), seconds) {
                self.remove(&id).await?;
            }
        }
        let _unless_in_use = self.remove_dir().await;
        Ok(())
    }
}

/// Parts need neither the trash nor versions. They only cost space if this is not permitted.
pub(super) async fn keep_no_history(dir: &Inode) {
    for change in [Op::SetTrash(SetTrash { seconds: Some(0) }), Op::SetVersions(0)] {
        let _optional = dir.change_tree(change).await;
    }
}

async fn quota_of(dir: &Inode) -> FsResult<Quota> {
    Ok(dir.query_tree(Topic::Usage).await?.usages.pop().and_then(|tree| tree.quota).unwrap_or_default())
}

/// The smallest limits of the directories between a bucket and a key.
async fn quota_above(bucket: &Inode, key: &str) -> FsResult<Quota> {
    let least = |one: Option<u64>, other| one.into_iter().chain(other).min();
    let mut quota = Quota::default();
    let mut parent = bucket.clone();

    for name in key.split_inclusive('/').filter_map(|part| part.strip_suffix('/')) {
        let Some(dir) = found(parent.child(name.as_bytes()).await)?.filter(Inode::is_dir) else { break };
        let own = quota_of(&dir).await?;
        quota = Quota { bytes: least(quota.bytes, own.bytes), files: least(quota.files, own.files) };
        parent = dir;
    }
    Ok(quota)
}

/// Permits what either of them permits.
fn wider(one: Quota, other: Quota) -> Quota {
    let most = |one: Option<u64>, other: Option<u64>| Some(one?.max(other?));
    Quota { bytes: most(one.bytes, other.bytes), files: most(one.files, other.files) }
}

/// Ids sort by age.
fn format_id(now_ms: u64, random: u128) -> String {
    format!("{now_ms:012x}{random:032x}")
}

/// A client's id becomes part of a path, and the sweep removes only directories with such a name.
pub(super) fn is_id(text: &str) -> bool {
    text.len() == 12 + 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(super) fn is_private_dir(attr: &Attr, uid: u32) -> bool {
    let others_can_write = attr.mode & 0o022 != 0;
    attr.kind() == Kind::Dir && attr.uid == uid && !others_can_write
}

pub fn is_expired(fs: &FileSystem, upload: &Attr, seconds: u64) -> bool {
    idle_time(upload, fs.now().to_system()) >= Duration::from_secs(seconds)
}

/// Each part that arrives sets the modification time of the upload's directory.
fn idle_time(upload: &Attr, now: SystemTime) -> Duration {
    now.duration_since(upload.mtime.unwrap_or_default().to_system()).unwrap_or_default()
}

pub(super) async fn list_names(dir: &Inode, is_wanted: impl Fn(&DirEntry) -> bool) -> FsResult<Vec<Bytes>> {
    let mut names = Vec::new();
    let mut cookie = Some(0);
    while let Some(after) = cookie {
        let page = dir.entries(after).await?;
        cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
        names.extend(page.entries.into_iter().filter(&is_wanted).map(|entry| entry.name));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::Timestamp;

    #[test]
    fn ids_sort_by_age_and_are_plain_names() {
        assert!(format_id(15, u128::MAX) < format_id(16, 0));
        assert!(is_id(&format_id(0, 0)));
        for text in ["", "0f", &format!("../{}", "0".repeat(41))] {
            assert!(!is_id(text), "{text}");
        }
    }

    #[test]
    fn a_directory_that_others_control_is_not_used() {
        let own = Attr { kind: Kind::Dir.into(), uid: 7, mode: 0o700, ..Attr::default() };
        assert!(is_private_dir(&own, 7));
        for attr in [
            Attr { uid: 8, ..own },
            Attr { mode: 0o720, ..own },
            Attr { mode: 0o702, ..own },
            Attr { kind: Kind::Symlink.into(), ..own },
        ] {
            assert!(!is_private_dir(&attr, 7), "{attr:?}");
        }
    }

    #[test]
    fn an_upload_ages_from_its_last_part() {
        let upload = Attr { mtime: Some(Timestamp { seconds: 100, nanos: 0 }), ..Attr::default() };
        let idle_at = |now| idle_time(&upload, SystemTime::UNIX_EPOCH + Duration::from_secs(now)).as_secs();
        assert_eq!([50, 100, 160].map(idle_at), [0, 0, 60]);
    }
}
