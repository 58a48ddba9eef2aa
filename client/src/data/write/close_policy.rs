//! Close policy: decides whether close(2) may return before the file's data is stored.
//!
//! A program that does not fsync learns of an error from its next call on the file, and close is the last
//! one. So close waits after any sign of trouble (a refusal, a broken connection). It also waits if no recent
//! reply shows that the cluster is healthy, because a cluster that has just lost power sends nothing. While
//! replies keep arriving, close does not wait for a small file, and many such files are stored in parallel.

use super::PoolPolicy;
use super::chunk_pool::OpenChunk;
use super::core::Core;
use dfs_proto::InodeNo;
use dfs_proto::limits::ROOMY_BYTES;
use std::time::Duration;

/// Close always waits for a file with more buffered bytes than this.
pub(super) const SMALL: u64 = 4 << 20;
/// The master and the daemons must have replied within this time, and so must any daemon with a reply
/// outstanding.
const RECENT: Duration = Duration::from_millis(200);
/// For how long a failure is remembered.
const REMEMBERED: Duration = Duration::from_secs(10);

/// The time of the last failure and of the last successful commit.
#[derive(Debug, Default)]
pub(super) struct RecentHealth {
    failed_at: Option<Duration>,
    /// When the master last accepted a commit.
    committed_at: Option<Duration>,
}

impl RecentHealth {
    pub fn failed(&mut self, now: Duration) {
        self.failed_at = Some(now);
    }

    pub fn commit_ended(&mut self, went_well: bool, now: Duration) {
        if went_well {
            self.committed_at = Some(now);
        } else {
            self.failed(now);
        }
    }
}

fn within(at: Option<Duration>, bound: Duration, now: Duration) -> bool {
    at.is_some_and(|at| now.saturating_sub(at) <= bound)
}

impl Core {
    /// Records the lowest free space among the daemons that hold a chunk.
    pub(super) fn record_free_space(&mut self, policy: PoolPolicy, free_bytes: u64, now: Duration) {
        let pool = self.pools.entry(policy).or_default();
        pool.roomy_at = (free_bytes >= ROOMY_BYTES).then_some(now);
        pool.adjust_backpressure(free_bytes, self.settings.memory);
    }

    /// Whether a caller may return before the inode's data is stored.
    #[must_use]
    pub fn may_be_left(&self, ino: InodeNo, now: Duration) -> bool {
        let Some(inode) = self.inodes.get(&ino).filter(|inode| !inode.is_clean()) else { return true };
        let roomy_at = self.pools.get(&inode.policy).and_then(|pool| pool.roomy_at);
        let has_heard = within(roomy_at, RECENT, now) && within(self.health.committed_at, RECENT, now);

        has_heard && inode.held_bytes() <= SMALL && self.is_keeping_up(now)
    }

    /// Whether write-back has no backlog, and shows no sign of trouble.
    pub(super) fn is_keeping_up(&self, now: Duration) -> bool {
        let makes_progress =
            |chunk: &OpenChunk| !chunk.is_waiting() || within(Some(chunk.progress_at), RECENT, now);

        !within(self.health.failed_at, REMEMBERED, now)
            && self.used() <= self.settings.memory / 4
            && self.chunks.values().all(makes_progress)
    }
}
