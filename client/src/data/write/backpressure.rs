//! Backpressure when chunk daemons run out of space.
//!
//! A refused record ends its chunk, and the chunk's uncommitted data is discarded with it. A client that kept
//! its usual window would resend the same data into the same space forever, and the cluster would never fill.
//! So once a daemon has reported a lack of space, the client lowers its limit on uncommitted data in flight
//! as free space shrinks, down to one record at a time. All space then gets used, and the masters report that
//! the cluster is full.
//!
//! The masters report that only if waiting cannot help: no absent daemon may have space, and no chunk is
//! about to be deleted. Data that waits for a chunk fails when they have reported it for [`FULL_MS`], even on
//! a hard mount. With any other refusal the data stays buffered, as for an unresponsive cluster.

use super::PoolPolicy;
use super::chunk_pool::{OpenChunk, Pool};
use super::core::Core;
use super::inode::Inode;
use dfs_proto::FsError;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::FULL_MS;
use std::time::Duration;

/// Uncommitted data may use one part in this many of the daemons' free space, because other clients write
/// there too.
const SHARE: u64 = 8;
/// Within this time, heartbeats tell the leader of all daemons that have no space left in a class.
const CLASS_REPORT_TIME: Duration = Duration::from_secs(10);

/// A period in which the masters report that every daemon is full.
#[derive(Debug)]
pub struct Full {
    /// The first report in the unbroken series.
    since: Duration,
    /// The latest report.
    until: Duration,
    error: FsError,
}

impl Pool {
    /// Records that the masters refused an allocation with this error.
    pub(super) fn refused(&mut self, error: &FsError, now: Duration) {
        // After a long gap between requests, start a new period: there may have been space meanwhile.
        let lately = |full: &Full| now.saturating_sub(full.until) < Duration::from_millis(FULL_MS);
        self.class_full_at = None;
        let since = self.full.take().filter(lately).map_or(now, |full| full.since);
        if error.code == ErrorCode::ErrorNoSpace {
            self.full = Some(Full { since, until: now, error: error.clone() });
        }
    }

    /// Whether the leader should avoid a daemon that has refused a chunk with this error. One with a full class
    /// still takes other data, and its heartbeats tell the leader, unless its disk reports space that it lacks.
    pub(super) fn blames_daemon(&mut self, class: u64, error: &FsError, now: Duration) -> bool {
        // A chunk whose first record was refused does not exist for the next ones.
        if class == 0 || !matches!(error.code, ErrorCode::ErrorNoSpace | ErrorCode::ErrorNoChunk) {
            return true;
        }
        now >= *self.class_full_at.get_or_insert(now) + CLASS_REPORT_TIME
    }

    /// Adjusts the limit to the daemons' free space. Lifts it once that covers `memory`, the most that can be
    /// uncommitted.
    pub(super) fn adjust_backpressure(&mut self, free_bytes: u64, memory: u64) {
        self.tight = self.tight.filter(|_| free_bytes < memory).map(|_| free_bytes / SHARE);
    }
}

impl OpenChunk {
    /// Whether a record may be sent while space is low: at most `most` bytes may follow the oldest
    /// uncommitted record.
    pub(super) fn may_follow(&self, len: usize, most: u64) -> bool {
        self.records.first_key_value().is_none_or(|(first, _)| self.end - first + len as u64 <= most)
    }
}

impl Core {
    /// Starts backpressure after a daemon had no space for a record.
    pub(super) fn start_backpressure(&mut self, policy: PoolPolicy) {
        let Some(pool) = self.pools.get_mut(&policy) else { return };
        pool.tight = Some(0);
        // Retire the open chunks to sync them. Otherwise new records could wait for a sync that was never
        // requested.
        for id in pool.open.clone() {
            self.retire(id);
        }
    }

    /// The out-of-space error for an inode whose data waits for a chunk. None: there is space, or there may
    /// be.
    pub(super) fn no_space_error(&self, inode: &Inode) -> Option<FsError> {
        let pool = self.pools.get(&inode.policy).filter(|_| !inode.queued.is_empty())?;
        let full = pool.full.as_ref().filter(|_| pool.open.is_empty() && pool.spares.is_empty())?;
        let full_for = full.until.saturating_sub(full.since.max(inode.progress_at));
        (full_for >= Duration::from_millis(FULL_MS)).then(|| full.error.clone())
    }
}
