//! The chunk scanner: a slow, endless scan of all chunks.
//!
//! It counts what `dfs status` shows. It also finds chunks that need sealing or repair and were missed, for
//! whatever reason.

mod dead_daemons;
pub(crate) mod plan;
mod run;

pub(crate) use run::ChunkScanner;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// How others reach the scanner.
#[derive(Default)]
pub struct ScannerHandle {
    /// A leaf lock.
    summary: Mutex<plan::ScanSummary>,
    wake: Notify,
}

impl ScannerHandle {
    /// The result of the last complete scan, or what a long first scan has found so far.
    pub fn summary(&self) -> MutexGuard<'_, plan::ScanSummary> {
        self.summary.lock()
    }

    /// Ends the pause between two scans.
    pub fn request_scan(&self) {
        self.wake.notify_one();
    }
}
