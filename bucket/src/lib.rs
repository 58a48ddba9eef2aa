//! The bucket of a cloud tier, for masters and chunk daemons: requests with bounded retries, and the format
//! of a chunk's objects.

pub mod chunk_objects;
mod clock_skew;
mod progress;
mod s3;
mod transport;
mod trust;

pub use progress::{Progress, no_response};

use bytes::Bytes;
use clock_skew::ClockSkew;
use dfs_env::Env;
use dfs_env::bucket::ObjectStore;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{BucketConnection, BucketKeys, BucketLocation, ErrorCode};
use dfs_proto::{FsError, FsResult};
use parking_lot::Mutex;
use progress::Attempt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The longest pauses before the retries of a request. Each is shortened at random by up to half.
const BACKOFF_MS: [u64; 3] = [100, 400, 1600];
/// An attempt ends when no byte has moved for this long.
pub const STALL_LIMIT: Duration = Duration::from_secs(10);
/// An upload shows no progress while the buffers of the kernel and of proxies drain. It gets the time for its
/// bytes at this rate on top, up to a limit.
const DRAIN_BYTES_PER_SECOND: u64 = 32 << 10;
const DRAIN_TIME_MAX: Duration = Duration::from_secs(60);
/// Even an attempt that advances ends after the time for a whole object at about 2 KiB a second.
const ATTEMPT_MAX: Duration = Duration::from_secs(3600);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// For the deadlines of whole jobs. They are a last resort: a dead bucket fails their requests much sooner.
pub const BYTES_PER_SECOND_MIN: u64 = 16 << 10;
/// The pause before a read is repeated that a chunk daemon has answered with `ErrorBusy`.
pub const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// The most payload in one object. Each is one PUT, so there are no multipart uploads to abandon.
pub const OBJECT_PAYLOAD: u64 = 8 << 20;

/// What a bucket's responses have shown of its configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Policies {
    /// The latest deletion only hid its object.
    pub keeps_versions: bool,
    /// A lifecycle rule will delete the object of the latest probe.
    pub expires_objects: bool,
    /// The latest request was refused, and the clocks differ.
    clock_skew: Option<ClockSkew>,
}

/// The objects below one prefix of a bucket. Cheap to clone. Its methods fail as those of [`ObjectStore`] do.
#[derive(Clone)]
pub struct Bucket {
    env: Env,
    store: Arc<dyn ObjectStore>,
    attempt: Attempt,
    policies: Arc<Mutex<Policies>>,
}

impl Bucket {
    /// Sends no request, and does not depend on the machine's state.
    pub fn open(
        env: &Env,
        location: &BucketLocation,
        keys: &BucketKeys,
        connection: &BucketConnection,
    ) -> FsResult<Self> {
        let policies = Arc::default();
        let store = match env.net.simulated_bucket() {
            Some(store) => store,
            None => Arc::new(s3::S3::open(location, keys, connection, Arc::clone(&policies))?),
        };
        Ok(Self { env: env.clone(), store, attempt: Attempt::default(), policies })
    }

    /// Has the requests through this handle advance `progress` too.
    #[must_use]
    pub fn reporting_to(mut self, progress: &Progress) -> Self {
        self.attempt.observers.push(progress.clone());
        self
    }

    #[must_use]
    pub fn policies(&self) -> Policies {
        *self.policies.lock()
    }

    async fn retry<T, F: Future<Output = FsResult<T>>>(
        &self,
        uploaded_bytes: u64,
        request: impl Fn() -> F,
    ) -> FsResult<T> {
        let drain_time = Duration::from_secs(uploaded_bytes / DRAIN_BYTES_PER_SECOND).min(DRAIN_TIME_MAX);
        let mut pauses = BACKOFF_MS.into_iter();
        loop {
            let attempt = self.attempt.clone().run(STALL_LIMIT + drain_time, request());
            match (within(ATTEMPT_MAX, attempt).await, pauses.next()) {
                (Err(error), Some(pause)) if error.code == ErrorCode::ErrorUnavailable => {
                    tokio::time::sleep(Duration::from_millis(pause - self.env.random() % (pause / 2))).await;
                }
                (Err(error), _) => return Err(self.with_clock_skew(error)),
                (result, _) => return result.inspect(|_| self.attempt.advance()),
            }
        }
    }

    fn with_clock_skew(&self, error: FsError) -> FsError {
        let Some(skew) = self.policies().clock_skew else { return error };
        FsError::new(error.code, format!("{}; {skew}: synchronise the clocks", error.message))
    }

    /// Reads a short object over a new connection. An open one would hide a change of the certificate, the
    /// name or a firewall until more connections are needed.
    pub async fn probe(&self, name: &str) -> FsResult<()> {
        let attempt = Attempt { observers: Vec::new(), needs_new_connection: true };
        within(PROBE_TIMEOUT, Self { attempt, ..self.clone() }.get(name)).await.map(drop)
    }

    /// Stores an object that nothing depends on.
    pub async fn put(&self, name: &str, bytes: &Bytes) -> FsResult<()> {
        self.retry(bytes.len() as u64, || self.store.put(name, bytes.clone())).await
    }

    /// Stores an object, reads it back and compares it.
    pub async fn put_verified(&self, name: &str, bytes: Bytes) -> FsResult<()> {
        self.put(name, &bytes).await?;
        if defect::has(Defect::ObjectsUnverified) || self.get(name).await? == bytes {
            return Ok(());
        }
        Err(FsError::new(ErrorCode::ErrorIo, format!("object {name} reads back with other bytes")))
    }

    pub async fn get(&self, name: &str) -> FsResult<Bytes> {
        self.retry(0, || self.store.get(name, None)).await
    }

    pub async fn get_range(&self, name: &str, range: Range<u64>) -> FsResult<Bytes> {
        self.retry(0, || self.store.get(name, Some(range.clone()))).await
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
    tokio::time::timeout(bound, work).await.map_err(|_| no_response(bound))?
}

/// The time that a job gets for moving this many bytes from or to a bucket.
#[must_use]
pub fn transfer_allowance(bytes: u64) -> Duration {
    Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}

/// The object that shows that an endpoint has a cluster's data.
#[must_use]
pub fn marker(history: &str) -> String {
    format!("{history}/marker")
}

/// Whether a read failed because its object is missing or corrupt.
#[must_use]
pub fn is_damage(error: &FsError) -> bool {
    matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorCorrupt)
}
