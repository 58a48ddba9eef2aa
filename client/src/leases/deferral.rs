//! Deferred recalls: a recall waits for a lease's first use, for its time slice and for its pins.

use super::pin::{LONG_PIN_WAIT, PIN_WAIT};
use super::time_slice::{self, TimeSlice};
use super::{HeldLease, Kind, Leases};
use dfs_proto::{InodeNo, v1};
use std::time::Duration;

impl Leases {
    /// Reserves a lease for the caller that waited for it and is about to get the answer.
    pub fn reserve(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.reserved = true;
        }
    }

    /// The caller that waited for a lease has used it.
    pub fn used(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            self.record_use(held);
        }
    }

    pub(super) fn record_use(&self, held: &mut HeldLease) {
        if let Some(slice) = &mut held.slice {
            slice.record_use(self.now());
        }
        if std::mem::take(&mut held.reserved) && held.deferred_recall.is_some() {
            self.used.notify_waiters();
        }
    }

    /// Begins the time slice of a lease that a caller has waited for.
    pub(crate) fn begin_slice(&self, ino: InodeNo, waited: Duration, leased: &v1::Leased) {
        let mut shard = self.shard(ino);
        let Some(held) = shard.peek_mut(&ino).filter(|held| held.returning_to.is_none()) else { return };
        let is_dir = leased.attr.is_some_and(|attr| attr.kind() == v1::Kind::Dir);
        let file_limits = if leased.delegates_locks { &time_slice::LOCKED_FILE } else { &time_slice::FILE };

        let slice = match held.kind {
            Kind::Read if is_dir => None,
            Kind::Read => Some(TimeSlice::unused(&time_slice::FOLLOWER)),
            Kind::Write if is_dir => TimeSlice::after_waiting(waited, &time_slice::DIRECTORY),
            Kind::Write if held.was_downgraded => Some(TimeSlice::after_readers(waited, file_limits)),
            Kind::Write => TimeSlice::after_waiting(waited, file_limits),
        };
        held.slice = held.slice.or(slice);
        held.was_downgraded &= held.kind == Kind::Read;
    }

    /// Ends a time slice, and returns its uses and how many synchronous changes they are worth.
    pub(crate) fn end_slice(&self, ino: InodeNo) -> Option<(u32, u32)> {
        let slice = self.shard(ino).peek_mut(&ino)?.slice.take().filter(|slice| !slice.is_for_reader())?;
        Some((slice.uses, slice.worth()))
    }

    /// How much longer a recall has to wait for a time slice.
    fn slice_left(&self, ino: InodeNo) -> Option<Duration> {
        let held = self.shard(ino).peek(&ino).copied().filter(|held| held.returning_to.is_none())?;
        self.slice_of(&held)?.left(self.now(), held.deferred_recall?.is_some())
    }

    /// Starts returning a recalled lease, at once or after its first use and its time slice. Returns the kind
    /// that is held. None: no lease is held any more.
    pub async fn depart(&self, ino: InodeNo) -> Option<Kind> {
        let slice = self.shard(ino).peek(&ino)?.slice.unwrap_or(TimeSlice::unused(&time_slice::FILE));
        let limits = slice.limits;

        // A caller that does not use the lease in time has given up.
        self.defer_while(ino, limits.first_use, |held| held.reserved).await;

        let slice_over = async {
            while let Some(left) = self.slice_left(ino) {
                tokio::time::sleep(left.min(limits.poll_interval())).await;
            }
        };
        let _in_time = tokio::time::timeout(slice.length(), slice_over).await;

        self.defer_while(ino, PIN_WAIT, |held| held.pins > 0).await;
        self.defer_while(ino, LONG_PIN_WAIT, |held| held.pins > 0 && held.has_long_pins).await;

        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino)?;
        if let Some(keep) = held.deferred_recall.take() {
            held.begin_return(keep);
        }
        Some(held.kind)
    }

    /// Waits while a lease with a deferred recall is in use, for at most `limit`.
    async fn defer_while(&self, ino: InodeNo, limit: Duration, is_in_use: fn(&HeldLease) -> bool) {
        let defers = |held: &HeldLease| held.deferred_recall.is_some() && is_in_use(held);
        let unused = async {
            loop {
                let changed = self.used.notified();
                if !self.shard(ino).peek(&ino).is_some_and(defers) {
                    return;
                }
                changed.await;
            }
        };
        let _in_time = tokio::time::timeout(limit, unused).await;
    }
}
