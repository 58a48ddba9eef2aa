//! The bucket of a cloud tier, for masters and chunk daemons: requests with bounded retries, and the format
//! of a chunk's objects.

pub mod chunk_objects;
mod s3;

use bytes::Bytes;
use dfs_env::Env;
use dfs_env::bucket::ObjectStore;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{BucketKeys, BucketLocation, ErrorCode};
use dfs_proto::{FsError, FsResult};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The longest pauses before the retries of a request. Each is shortened at random by up to half.
const BACKOFF_MS: [u64; 3] = [100, 400, 1600];
/// An attempt may take this long, and its bytes their time at the slowest rate.
const LATENCY_MAX: Duration = Duration::from_secs(10);
pub const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// The most payload in one object. Each is one PUT, so there are no multipart uploads to abandon.
pub const OBJECT_PAYLOAD: u64 = 8 << 20;

/// The objects below one prefix of a bucket. Cheap to clone. Its methods fail as those of [`ObjectStore`] do.
#[derive(Clone)]
pub struct Bucket {
    env: Env,
    store: Arc<dyn ObjectStore>,
}

impl Bucket {
    /// Sends no request.
    pub fn open(env: &Env, location: &BucketLocation, keys: &BucketKeys) -> FsResult<Self> {
        let store = match env.net.simulated_bucket() {
            Some(store) => store,
            None => Arc::new(s3::S3::open(location, keys)?),
        };
        Ok(Self { env: env.clone(), store })
    }

    async fn retry<T, F: Future<Output = FsResult<T>>>(
        &self,
        bytes: u64,
        attempt: impl Fn() -> F,
    ) -> FsResult<T> {
        let bound = LATENCY_MAX + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let mut pauses = BACKOFF_MS.into_iter();
        loop {
            match (within(bound, attempt()).await, pauses.next()) {
                (Err(error), Some(pause)) if error.code == ErrorCode::ErrorUnavailable => {
                    tokio::time::sleep(Duration::from_millis(pause - self.env.random() % (pause / 2))).await;
                }
                (result, _) => return result,
            }
        }
    }

    /// Stores an object, reads it back and compares it.
    pub async fn put_verified(&self, name: &str, bytes: Bytes) -> FsResult<()> {
        self.retry(bytes.len() as u64, || self.store.put(name, bytes.clone())).await?;
        if defect::has(Defect::ObjectsUnverified) || self.get(name).await? == bytes {
            return Ok(());
        }
        Err(FsError::new(ErrorCode::ErrorIo, format!("object {name} reads back with other bytes")))
    }

    pub async fn get(&self, name: &str) -> FsResult<Bytes> {
        self.retry(OBJECT_PAYLOAD, || self.store.get(name, None)).await
    }

    pub async fn get_range(&self, name: &str, range: Range<u64>) -> FsResult<Bytes> {
        self.retry(range.end - range.start, || self.store.get(name, Some(range.clone()))).await
    }

    /// A missing object counts as deleted.
    pub async fn delete(&self, name: &str) -> FsResult<()> {
        match self.retry(0, || self.store.delete(name)).await {
            Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(()),
            result => result,
        }
    }

    /// The next page of the names in a directory; None at the end. `after` starts empty, and is advanced.
    pub async fn list(&self, directory: &str, after: &mut String) -> FsResult<Option<Vec<String>>> {
        let page = self.retry(0, || self.store.list(directory, after)).await?;
        let Some(last) = page.last().filter(|last| **last > *after) else { return Ok(None) };
        after.clone_from(last);
        Ok(Some(page))
    }
}

/// Bounds the wait for a bucket.
///
/// # Errors
/// Those of `work`; `ErrorUnavailable` after the bound.
pub async fn within<T>(bound: Duration, work: impl Future<Output = FsResult<T>>) -> FsResult<T> {
    let late =
        |_| FsError::new(ErrorCode::ErrorUnavailable, format!("the bucket did not respond within {bound:?}"));
    tokio::time::timeout(bound, work).await.map_err(late)?
}
