//! Backpressure when chunk daemons run out of space.
//!
//! A refused record ends its chunk, and the chunk's uncommitted data is discarded with it. A client that kept its
//! usual window would resend the same data into the same space forever, and the cluster would never fill. So once a
//! daemon has reported a lack of space, the client lowers its limit on uncommitted data in flight as free space
//! shrinks, down to one record at a time. All space then gets used, and the masters report that the cluster is
//! full.
//!
//! The masters report that only if waiting cannot help: no absent daemon may have space, and no chunk is about to
//! be deleted. Data that waits for a chunk fails when they have reported it for [`FULL_MS`], even on a hard mount.
//! With any other refusal the data waits for the operation time-out, as for an unresponsive cluster.

use super::PoolPolicy;
use super::chunk::{OpenChunk, Pool};
use super::core::Core;
use super::inode::Inode;
use dfs_proto::FsError;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::FULL_MS;
use std::time::Duration;

/// Bytes that are not committed take one in so many of those that daemons have left: others write there, too.
const SHARE: u64 = 8;

/// The masters say that every daemon is full.
#[derive(Debug)]
pub struct Full {
    /// They have said nothing else since.
    since: Duration,
    /// When they said it last.
    until: Duration,
    error: FsError,
}

impl Pool {
    /// The masters gave no chunks, for this reason.
    pub(super) fn refused(&mut self, error: &FsError, now: Duration) {
        // While nobody asked it may have been otherwise.
        let lately = |full: &Full| now.saturating_sub(full.until) < Duration::from_millis(FULL_MS);
        let since = self.full.take().filter(lately).map_or(now, |full| full.since);
        if error.code == ErrorCode::ErrorNoSpace {
            self.full = Some(Full { since, until: now, error: error.clone() });
        }
    }

    /// Daemons take so many bytes more; what is not committed here is `memory` at most.
    pub(super) fn ease(&mut self, free_bytes: u64, memory: u64) {
        self.tight = self.tight.filter(|_| free_bytes < memory).map(|_| free_bytes / SHARE);
    }
}

impl OpenChunk {
    /// Whether a record may be sent while there is little room: no more than `most` bytes follow the oldest that are not
    /// committed.
    pub(super) fn may_follow(&self, len: usize, most: u64) -> bool {
        self.records.first_key_value().is_none_or(|(first, _)| self.end - first + len as u64 <= most)
    }
}

impl Core {
    /// A daemon had no room for a record.
    pub(super) fn run_short(&mut self, policy: PoolPolicy) {
        let Some(pool) = self.pools.get_mut(&policy) else { return };
        pool.tight = Some(0);
        // Nobody may have asked for what is in them to be stored, and whatever came next would wait for that.
        for id in pool.open.clone() {
            self.retire(id);
        }
    }

    /// Why there is no room for the bytes of an inode that wait for a chunk; None: there is, or there may be.
    pub(super) fn no_room(&self, inode: &Inode) -> Option<FsError> {
        let pool = self.pools.get(&inode.policy).filter(|_| !inode.queued.is_empty())?;
        let full = pool.full.as_ref().filter(|_| pool.open.is_empty() && pool.spares.is_empty())?;
        let told_for = full.until.saturating_sub(full.since.max(inode.progress_at));
        (told_for >= Duration::from_millis(FULL_MS)).then(|| full.error.clone())
    }
}
