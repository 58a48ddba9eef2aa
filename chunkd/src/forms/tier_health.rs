//! Whether this daemon can read a tier. Its certificates, resolver and firewall are not the leader's, so it
//! probes the bucket itself and reports the result with each heartbeat.

use dfs_bucket::Bucket;
use dfs_bucket::chunk_objects::ChunkObjects;
use dfs_proto::v1::{ErrorCode, FailedBlock};
use dfs_proto::{FsError, FsResult};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two probes while all is well, and after a failure.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the failures of a single chunk count against the link. Its object may be at fault instead.
const SINGLE_CHUNK_DOUBT: Duration = Duration::from_secs(30);
/// The most chunks in one report.
const UNREPORTED_MAX: usize = 64;

#[derive(Default)]
pub struct TierHealth {
    /// Why the last probe failed; empty if it did not.
    pub error: String,
    /// The block of the latest download, if that failed and the object is not at fault. Probes read it too:
    /// a proxy or a wrong MTU may let only short responses pass.
    unreachable_block: Option<(ChunkObjects, u64)>,
    /// When it is forgotten. None: another chunk failed before it, so it stays until it can be read.
    forget_at: Option<Instant>,
    /// The offset of a failed download, by chunk.
    unreported: BTreeMap<u64, u64>,
    successful_downloads: u64,
}

impl TierHealth {
    pub fn record_download(&mut self, objects: &ChunkObjects, offset: u64, error: Option<&FsError>) {
        let has_other_failed = self
            .unreachable_block
            .as_ref()
            .is_some_and(|(earlier, _)| earlier.chunk != objects.chunk || self.forget_at.is_none());
        self.forget_at = (!has_other_failed).then(|| Instant::now() + SINGLE_CHUNK_DOUBT);
        self.unreachable_block = error.filter(|error| is_outage(error)).map(|_| (objects.clone(), offset));

        if error.is_none() {
            self.successful_downloads += 1;
        } else if self.unreported.len() < UNREPORTED_MAX {
            self.unreported.insert(objects.chunk, offset);
        }
    }

    pub fn take_failed_blocks(&mut self) -> Vec<FailedBlock> {
        let unreported = std::mem::take(&mut self.unreported);
        unreported.into_iter().map(|(chunk, offset)| FailedBlock { chunk, offset }).collect()
    }

    fn block_to_probe(&mut self) -> Option<(ChunkObjects, u64)> {
        if self.forget_at.is_some_and(|at| at <= Instant::now()) {
            self.unreachable_block = None;
        }
        self.unreachable_block.clone()
    }

    fn is_in_doubt(&self) -> bool {
        !self.error.is_empty() || self.unreachable_block.is_some()
    }

    fn set_error(&mut self, error: String) {
        match (self.error.is_empty(), error.is_empty()) {
            (true, false) => tracing::warn!(error, "a tier is unreachable"),
            (false, true) => tracing::info!("a tier is reachable again"),
            _ => {}
        }
        self.error = error;
    }
}

fn is_outage(error: &FsError) -> bool {
    error.code == ErrorCode::ErrorUnavailable
}

/// Probes a bucket until its tier is removed or changed.
pub async fn watch(health: Weak<Mutex<TierHealth>>, bucket: FsResult<Bucket>, marker: String) {
    let mut due_at = Instant::now();
    while let Some(health) = health.upgrade() {
        if Instant::now() >= due_at || health.lock().is_in_doubt() {
            let downloads_before = health.lock().successful_downloads;
            let result = async { probe(&health, &bucket.clone()?, &marker).await }.await;

            // Downloads may fill the link so that a new connection times out.
            let is_downloading = health.lock().successful_downloads > downloads_before;
            let error = result.err().filter(|error| !is_downloading || !is_outage(error));
            health.lock().set_error(error.map(|error| error.message).unwrap_or_default());
            due_at = Instant::now() + PROBE_INTERVAL;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn probe(health: &Mutex<TierHealth>, bucket: &Bucket, marker: &str) -> FsResult<()> {
    bucket.probe(marker).await?;

    let Some((objects, offset)) = health.lock().block_to_probe() else { return Ok(()) };
    match objects.read(bucket, offset).await {
        Err(error) if is_outage(&error) => Err(error),
        _ => {
            health.lock().unreachable_block = None;
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_failures_of_several_chunks_count_against_the_link_for_good() {
        for (chunks, is_kept) in [([1, 1, 1], false), ([1, 2, 2], true)] {
            let mut health = TierHealth::default();
            for chunk in chunks {
                let objects = ChunkObjects { history: String::new(), owner: 1, chunk, length: 1 };
                health.record_download(&objects, 0, Some(&ErrorCode::ErrorUnavailable.into()));
            }
            assert!(health.block_to_probe().is_some());

            tokio::time::sleep(SINGLE_CHUNK_DOUBT).await;
            assert_eq!(health.block_to_probe().is_some(), is_kept);
        }
    }
}
