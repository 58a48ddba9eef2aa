//! The storage of multipart uploads: `BUCKET/.dfs-uploads-UID/UPLOAD/PART`. It is in the cluster, so any
//! gateway can continue an upload.

use super::record::Record;
use crate::files::found;
use crate::{Gateway, now_ms};
use bytes::Bytes;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{Kind, SetTrash};
use dfs_client::{Cred, ErrorCode, FileSystem, FsError, FsResult, Inode, TEMPORARY_PREFIX};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::time::Duration;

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
        if dir.is_dir() && dir.attr().uid == self.uid && dir.attr().mode & 0o022 == 0 {
            return Ok(dir);
        }
        Err(FsError::new(ErrorCode::ErrorAccess, format!("{:?} is not a private directory", self.path)))
    }

    /// Returns the upload's id. Ids sort by age.
    pub async fn create(&self, record: &Record) -> FsResult<String> {
        let id = format!("{:012x}{:032x}", now_ms(), rand::random::<u128>());
        for _ in 0..ATTEMPTS {
            let attempt = async {
                match self.fs.mkdir(&self.path, 0o700).await {
                    Err(error) if error.code != ErrorCode::ErrorExists => return Err(error),
                    Err(_) => {}
                    // Parts need neither the trash nor versions. They only cost space if this is not
                    // permitted.
                    Ok(_) => {
                        for change in [Op::SetTrash(SetTrash { seconds: Some(0) }), Op::SetVersions(0)] {
                            let _optional = self.dir().await?.change_tree(change).await;
                        }
                    }
                }

                if self.dir().await?.attr().nlink >= UPLOADS_MAX + 2 {
                    return Err(FsError::new(
                        ErrorCode::ErrorQuota,
                        format!("{UPLOADS_MAX} uploads are in progress"),
                    ));
                }

                self.fs.mkdir(self.path_of(&id), 0o700).await?;
                record.store(&self.fs.inode(self.path_of(&id)).await?).await
            };
            if found(attempt.await)?.is_some() {
                return Ok(id);
            }
        }

        Err(ErrorCode::ErrorBusy.into())
    }

    pub async fn find(&self, id: &str) -> FsResult<Option<Inode>> {
        if id.len() != 44 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        Ok(found(async { self.dir().await?.child(id.as_bytes()).await }.await)?
            .filter(|dir| dir.is_dir() && dir.attr().uid == self.uid))
    }

    pub async fn all(&self) -> FsResult<Vec<(String, Inode)>> {
        let mut uploads = Vec::new();
        for name in found(names(self.fs, &self.path, Kind::Dir).await)?.unwrap_or_default() {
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
            let parts = found(names(self.fs, &path, Kind::File).await)?.unwrap_or_default();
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
            if is_expired(&dir, seconds) {
                self.remove(&id).await?;
            }
        }
        let _unless_in_use = self.fs.remove(format!("{}/", self.path)).await;
        Ok(())
    }
}

pub fn is_expired(upload: &Inode, seconds: u64) -> bool {
    upload.attr().mtime.unwrap_or_default().to_system().elapsed().unwrap_or_default()
        >= Duration::from_secs(seconds)
}

async fn names(fs: &FileSystem, dir: &str, kind: Kind) -> FsResult<Vec<Bytes>> {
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
        for bucket in names(&fs, &format!("/{root}"), Kind::Dir).await.unwrap_or_default() {
            let staging = Staging::of_user(&fs, &format!("{root}/{}", String::from_utf8_lossy(&bucket)), uid);
            if let Err(error) = staging.expire(gateway.config.upload_expiry_s).await {
                tracing::debug!(%error, "a bucket's uploads were not expired");
            }
        }
    }
    fs.shutdown().await
}
