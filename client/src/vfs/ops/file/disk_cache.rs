//! Starts, warms and closes a client's disk cache.

use crate::data::disk_cache::{self, Cluster, DiskCache, DiskCacheConfig};
use crate::data::read::disk::warm::WarmError;
use crate::mount_ioctl::{CacheAction, CacheReply, CacheRequest};
use crate::session::Session;
use crate::vfs::{Client, OpenFile};
use dfs_proto::v1::{ErrorCode, Resource};
use dfs_proto::{FsError, FsResult};
use std::sync::{Arc, Weak};

/// How many times a step starts again because its data has moved.
const RETRIES: u32 = 3;

/// Weak, because a thread that hangs on the cache disk must not keep the session.
impl Cluster for Weak<Session> {
    fn encrypts(&self) -> bool {
        self.upgrade().is_some_and(|session| session.encrypts())
    }
}

impl Client {
    /// Keeps the data that this client reads on a local disk, where a later client finds it. The cache opens
    /// in the background. While it cannot be used, the log says why, and reads go to the cluster.
    ///
    /// # Errors
    /// ErrorExists: the client has a disk cache. ErrorIo: no thread can be started.
    pub fn use_disk_cache(&self, config: DiskCacheConfig) -> FsResult<()> {
        let session = &self.inner.session;
        let reader = &self.inner.data.reader;
        let scope = disk_cache::scope(&session.cluster_id(), &session.history());
        let start = || DiskCache::start(config, scope, Arc::new(Arc::downgrade(session)));
        if reader.disk_cache().is_some() || !reader.set_disk_cache(start()?) {
            return Err(FsError::new(ErrorCode::ErrorExists, "the client has a disk cache already"));
        }
        Ok(())
    }

    /// Leaves the disk cache to another process. The end of the session does that too.
    #[doc(hidden)]
    pub async fn close_disk_cache(&self) {
        if let Some(cache) = self.inner.data.reader.disk_cache() {
            cache.close().await;
        }
    }

    /// One step of `dfs cache warm`.
    ///
    /// # Errors
    /// Those of a read. A problem of the cache itself is part of the reply.
    #[doc(hidden)]
    pub async fn warm_disk_cache(
        &self,
        file: Option<&OpenFile>,
        request: CacheRequest,
    ) -> FsResult<CacheReply> {
        if let Some(file) = file {
            // Its fetches are charged as those of readahead are.
            self.inner.charge_read(file.uid, 0);
            self.inner.session.await_rate(file.uid, Resource::Read).await;
        }

        let mut retries = 0;
        loop {
            match (self.warm_step(file, request).await, file) {
                (Ok(reply), _) => return Ok(reply),
                (Err(WarmError::Read(error)), Some(file))
                    if error.code == ErrorCode::ErrorNoChunk && retries < RETRIES =>
                {
                    self.inner.data.forget_layout(file.ino);
                    retries += 1;
                }
                (Err(WarmError::Read(error)), _) => return Err(error),
                (Err(problem), _) => {
                    return Ok(CacheReply { problem: Some(problem.to_string()), ..CacheReply::default() });
                }
            }
        }
    }

    async fn warm_step(
        &self,
        file: Option<&OpenFile>,
        request: CacheRequest,
    ) -> Result<CacheReply, WarmError> {
        let action =
            CacheAction::try_from(request.action).map_err(|_| FsError::from(ErrorCode::ErrorInvalid))?;
        let reader = &self.inner.data.reader;
        let cache = reader.disk_cache().ok_or(WarmError::NoCache)?;
        cache.wait_until_open().await?;

        let mut reply = CacheReply::default();
        if action != CacheAction::Status {
            let file =
                file.filter(|file| file.flags.read).ok_or_else(|| FsError::from(ErrorCode::ErrorAccess))?;
            // Only committed data can be cached.
            self.inner.flush_if_dirty(file.ino).await.map_err(FsError::from)?;
            let attr = self.getattr(file.ino).await?;
            if request.offset < attr.size {
                reply = reader.warm(cache, &attr, request.offset, action).await?;
            }
        }
        Ok(CacheReply { cache_size: cache.size(), losses: cache.losses(), ..reply })
    }
}
