//! The tiers that the leader has announced. Keys stay in memory.

use super::tier::Tier;
use crate::store::Store;
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::v1::{ErrorCode, Locator, TierAccess, TierAccessList, TierReport};
use dfs_proto::{FsError, FsResult};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a repair waits for a silent bucket. A new attempt would begin the chunk again.
const REPAIR_PATIENCE: Duration = Duration::from_secs(30);

pub struct Tiers {
    env: Env,
    store: Store,
    /// A leaf lock.
    all: Mutex<Vec<Arc<Tier>>>,
}

impl Tiers {
    pub fn new(env: Env, store: Store) -> Self {
        Self { env, store, all: Mutex::default() }
    }

    /// Takes the list from a frame of the leader, if it has one. Unchanged tiers keep their caches.
    pub fn update(&self, list: Option<TierAccessList>) {
        let Some(TierAccessList { tiers }) = list else { return };
        let open = |access: TierAccess| {
            self.get(access.id)
                .ok()
                .filter(|known| known.access == access)
                .unwrap_or_else(|| Arc::new(Tier::open(&self.env, self.store.clone(), access)))
        };
        let all = tiers.into_iter().map(open).collect();
        *self.all.lock() = all;
    }

    pub fn get(&self, id: u32) -> FsResult<Arc<Tier>> {
        let tier = self.all.lock().iter().find(|tier| tier.access.id == id).cloned();
        tier.ok_or_else(|| {
            FsError::new(
                ErrorCode::ErrorUnavailable,
                "this chunk daemon has not received the tier's settings from the leader",
            )
        })
    }

    /// For a heartbeat. Each failed block is in one report only.
    pub fn take_reports(&self) -> Vec<TierReport> {
        let all = self.all.lock().clone();
        all.iter().map(|tier| tier.take_report()).collect()
    }

    /// A range of a chunk for a repair, cut off at the chunk's end. Waits for as long as it is on its way.
    pub async fn read(&self, locator: &Locator, range: Range<u64>) -> FsResult<Bytes> {
        let mut advanced_at = Instant::now();
        loop {
            let result = self.get(locator.form().tier)?.read(locator, range.clone()).await;
            match result.as_ref().map_err(|error| error.code) {
                Err(ErrorCode::ErrorBusy) => advanced_at = Instant::now(),
                Err(ErrorCode::ErrorTimedOut) if advanced_at.elapsed() < REPAIR_PATIENCE => {}
                _ => return result.map_err(blame_bucket),
            }
            tokio::time::sleep(dfs_bucket::BUSY_PAUSE).await;
        }
    }

    /// The same for another program, within seconds. `ErrorBusy`: it is on its way, so repeat the read.
    pub async fn try_read(&self, locator: &Locator, range: Range<u64>) -> FsResult<Bytes> {
        self.get(locator.form().tier)?.read(locator, range).await.map_err(blame_bucket)
    }
}

/// Other programs would take a time-out for one of this daemon's disk.
fn blame_bucket(error: FsError) -> FsError {
    match error.code {
        ErrorCode::ErrorTimedOut => FsError { code: ErrorCode::ErrorUnavailable, ..error },
        _ => error,
    }
}
