//! The chunks that daemons are downloading from a bucket for this client. No I/O.
//!
//! A daemon answers `ErrorBusy` while the data of a read is on its way. Further reads of that chunk go to the
//! same daemon, because any other would download it again.

use dfs_proto::ChunkId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a daemon's answer counts.
const VALIDITY: Duration = Duration::from_secs(10);

/// The daemon's address and the time of its latest answer, behind a leaf lock.
#[derive(Default)]
pub(crate) struct TierDownloads(Mutex<BTreeMap<ChunkId, (String, Instant)>>);

impl TierDownloads {
    pub(super) fn record(&self, chunk: ChunkId, address: &str) {
        let mut all = self.0.lock();
        all.retain(|_, (_, at)| at.elapsed() < VALIDITY);
        all.insert(chunk, (address.to_owned(), Instant::now()));
    }

    /// Whether reads are queueing for the link to a bucket.
    pub(super) fn is_congested(&self) -> bool {
        self.0.lock().values().any(|(_, at)| at.elapsed() < VALIDITY)
    }

    pub(super) fn daemon_of(&self, chunk: ChunkId) -> Option<String> {
        let all = self.0.lock();
        all.get(&chunk).filter(|(_, at)| at.elapsed() < VALIDITY).map(|(address, _)| address.clone())
    }
}
