//! Time-outs of callers that wait for write-back. No I/O.

use super::Core;
use crate::data::write::Waiter;
use crate::data::write::errors::{not_stored, timed_out};
use crate::data::write::inode::Inode;
use dfs_env::defect::{self, Defect};
use dfs_proto::error::ErrorCode;
use dfs_proto::{FsError, FsResult, InodeNo};
use std::time::Duration;

/// How many operation time-outs an inode may stall while other data of the same pool makes progress.
const SLOW_FACTOR: u32 = 10;
/// How long a caller waits for data that had stalled before it came. The cluster may just have returned.
const WAIT_MIN: Duration = Duration::from_secs(10);

impl Core {
    /// Ends a wait that began at `since` if it has timed out, and returns its error. The data stays.
    /// `is_cut_off`: the masters have been silent for a whole operation time-out.
    pub(crate) fn time_out(
        &mut self,
        (ino, waiter): (InodeNo, Waiter),
        since: Duration,
        is_cut_off: bool,
        now: Duration,
    ) -> Option<FsError> {
        let inode = self.inodes.get(&ino)?;
        let has_waited = now.saturating_sub(since) >= WAIT_MIN.min(self.settings.operation_timeout);
        let is_due = is_cut_off || (has_waited && self.is_stalled(inode, now));
        if !is_due {
            return None;
        }

        let error = if inode.committing.is_some() {
            FsError::new(ErrorCode::ErrorTimedOut, "the cluster did not answer a commit in time")
        } else {
            not_stored(self.pool_error(inode), "no chunk daemon accepted the data in time")
        };

        let waiters = &mut self.inodes.get_mut(&ino)?.waiters;
        let position = waiters.iter().position(|(_, waiting)| *waiting == waiter)?;
        waiters.remove(position);
        if defect::has(Defect::TimedOutDataDropped) {
            self.discard(ino, now);
        }
        Some(timed_out(&error))
    }

    /// While other data reaches the disks, the inode may only be waiting for its turn, so it gets more time.
    fn is_stalled(&self, inode: &Inode, now: Duration) -> bool {
        let timeout = self.settings.operation_timeout;
        let waited = now.saturating_sub(inode.progress_at);
        let stored_at = self.pools.get(&inode.policy).map_or(Duration::ZERO, |pool| pool.stored_at);
        let is_late = !timeout.is_zero() && waited > timeout;
        is_late && (now.saturating_sub(stored_at) > timeout || waited > timeout * SLOW_FACTOR)
    }

    fn pool_error(&self, inode: &Inode) -> Option<&FsError> {
        self.pools.get(&inode.policy)?.error.as_ref()
    }

    pub(crate) fn waits_for_space(&self, ino: InodeNo) -> bool {
        let cause = self.inodes.get(&ino).and_then(|inode| self.pool_error(inode));
        self.lacks_room(ino) && not_stored(cause, "").code == ErrorCode::ErrorNoSpace
    }

    /// As [`Core::flush`], but an earlier error stays pending.
    pub(crate) fn drain(&mut self, ino: InodeNo, now: Duration) -> FsResult<Option<Waiter>> {
        let Some(inode) = self.inodes.get_mut(&ino) else { return Ok(None) };
        let told_sync = inode.told_sync;
        let earlier = inode.error.take();

        let waiter = self.flush(ino, now);
        if let Some(error) = earlier {
            self.keep_error(ino, error, told_sync, now);
        }
        waiter
    }
}
