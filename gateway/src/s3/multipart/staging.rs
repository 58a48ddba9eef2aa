//! The storage of multipart uploads: `BUCKET/.dfs-uploads-UID/UPLOAD/PART`. It is in the cluster, so any
//! gateway can continue an upload.

use crate::files::found;
use crate::s3::record::Record;
use crate::{Gateway, now_ms};
use bytes::Bytes;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{Kind, SetTrash};
use dfs_client::{Attr, Cred, ErrorCode, FileSystem, FsError, FsResult, Inode, TEMPORARY_PREFIX};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

const SWEEP_INTERVAL_S: u64 = 3600;
/// The most uploads of one user in one bucket.
const UPLOADS_MAX: u32 = 10_000;
/// How often a step is repeated because a concurrent request has removed the empty directory, or added a
/// part.
const ATTEMPTS: usize = 8;
const PARALLEL_REMOVALS: usize = 32;

/// The uploads of one user in one bucket.
pub struct Staging<'s> {
    fs: &'s FileSystem,
    path: String,
    uid: u32,
}

impl<'s> Staging<'s> {
    pub fn new(fs: &'s FileSystem, bucket: &str) -> Self {
        Self::of_user(fs, bucket, fs.cred().uid)
    }

    fn of_user(fs: &'s FileSystem, bucket: &str, uid: u32) -> Self {
        Self { fs, path: format!("/{bucket}/{TEMPORARY_PREFIX}s-{uid}"), uid }
    }

    pub fn path_of(&self, id: &str) -> String {
        format!("{}/{id}", self.path)
    }

    /// In a shared bucket, another user could have made the directory in order to replace parts.
    async fn dir(&self) -> FsResult<Inode> {
        let dir = self.fs.inode(&self.path).await?;
        if is_private_dir(dir.attr(), self.uid) {
            return Ok(dir);
        }
        Err(FsError::new(ErrorCode::ErrorAccess, format!("{:?} is not a private directory", self.path)))
    }

    /// Returns the upload's id.
    pub async fn create(&self, record: &Record) -> FsResult<String> {
        let id = format_id(now_ms(), rand::random());
        for _ in 0..ATTEMPTS {
            if found(self.try_create(&id, record).await)?.is_some() {
                return Ok(id);
            }
        }
        Err(ErrorCode::ErrorBusy.into())
    }

    async fn try_create(&self, id: &str, record: &Record) -> FsResult<()> {
        match self.fs.mkdir(&self.path, 0o700).await {
            Err(error) if error.code != ErrorCode::ErrorExists => return Err(error),
            Err(_) => {}
            // Parts need neither the trash nor versions. They only cost space if this is not permitted.
            Ok(_) => {
                for change in [Op::SetTrash(SetTrash { seconds: Some(0) }), Op::SetVersions(0)] {
                    let _optional = self.dir().await?.change_tree(change).await;
                }
            }
        }

        // A directory has two links, and one for each directory in it.
        if self.dir().await?.attr().nlink >= UPLOADS_MAX + 2 {
            return Err(FsError::new(
                ErrorCode::ErrorQuota,
                format!("{UPLOADS_MAX} uploads are in progress"),
            ));
        }

        let path = self.path_of(id);
        self.fs.mkdir(&path, 0o700).await?;
        record.store(&self.fs.inode(&path).await?).await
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
        for name in found(list_names(self.fs, &self.path, Kind::Dir).await)?.unwrap_or_default() {
            let id = String::from_utf8_lossy(&name).into_owned();
            uploads.extend(self.find(&id).await?.map(|dir| (id, dir)));
        }
        Ok(uploads)
    }

    pub async fn remove(&self, id: &str) -> FsResult<()> {
        let path = self.path_of(id);
        for _ in 0..ATTEMPTS {
            // By handle: a rename must not redirect the removals, which may run as root.
            let Some(dir) = &self.find(id).await? else { return Ok(()) };
            let parts = found(list_names(self.fs, &path, Kind::File).await)?.unwrap_or_default();
            futures::stream::iter(parts)
                .map(|part| async move { found(dir.unlink(&part).await) })
                .buffer_unordered(PARALLEL_REMOVALS)
                .try_collect::<Vec<_>>()
                .await?;

            match found(self.fs.remove(format!("{path}/")).await) {
                Err(error) if error.code == ErrorCode::ErrorNotEmpty => {}
                removed => {
                    let _unless_in_use = self.fs.remove(format!("{}/", self.path)).await;
                    return removed.map(drop);
                }
            }
        }

        Err(ErrorCode::ErrorBusy.into())
    }

    /// Removes the uploads that have not received a part for so long.
    pub async fn expire(&self, seconds: u64) -> FsResult<()> {
        for (id, dir) in self.all().await? {
            if is_expired(self.fs, dir.attr(), seconds) {
                self.remove(&id).await?;
            }
        }
        let _unless_in_use = self.fs.remove(format!("{}/", self.path)).await;
        Ok(())
    }
}

/// Ids sort by age.
fn format_id(now_ms: u64, random: u128) -> String {
    format!("{now_ms:012x}{random:032x}")
}

/// A client's id becomes part of a path, and the sweep removes only directories with such a name.
fn is_id(text: &str) -> bool {
    text.len() == 12 + 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_private_dir(attr: &Attr, uid: u32) -> bool {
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

async fn list_names(fs: &FileSystem, dir: &str, kind: Kind) -> FsResult<Vec<Bytes>> {
    let mut names = Vec::new();
    let mut cursor = Some(0);
    while cursor.is_some() {
        let page = fs.list(dir, cursor, u32::MAX).await?;
        names.extend(page.entries.into_iter().filter(|entry| entry.kind == kind).map(|entry| entry.name));
        cursor = page.next;
    }
    Ok(names)
}

/// Removes the abandoned uploads in the buckets of all identities, also revoked ones. It never returns.
pub async fn expire_uploads(gateway: &Gateway) {
    let seconds = gateway.config.upload_expiry_s;
    loop {
        tokio::time::sleep(Duration::from_secs(seconds.min(SWEEP_INTERVAL_S))).await;
        if gateway.config.s3 != crate::config::OFF
            && let Err(error) = sweep(gateway).await
        {
            tracing::warn!(%error, "cannot expire multipart uploads");
        }
    }
}

async fn sweep(gateway: &Gateway) -> FsResult<()> {
    let mut roots = BTreeSet::new();
    for identity in gateway.tenants.admin.identities().await? {
        let user = identity.user.unwrap_or_else(|| gateway.config.user());
        let user = if identity.root_squash { user.squashed() } else { user };
        roots.insert((String::from_utf8_lossy(&identity.path).into_owned(), user.uid));
    }

    // As root, because a confined user need not be able to search the directories above its own.
    let fs = FileSystem::connect(gateway.config.client()).await?.as_user(Cred::default());
    for (root, uid) in roots {
        for bucket in list_names(&fs, &format!("/{root}"), Kind::Dir).await.unwrap_or_default() {
            let staging = Staging::of_user(&fs, &format!("{root}/{}", String::from_utf8_lossy(&bucket)), uid);
            if let Err(error) = staging.expire(gateway.config.upload_expiry_s).await {
                tracing::debug!(%error, "a bucket's uploads were not expired");
            }
        }
    }
    fs.shutdown().await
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
