//! Pins: a caller defers a lease's recall for a step that must not begin again.

use super::{LeaseTerm, Leases};
use dfs_proto::InodeNo;
use std::sync::Arc;
use std::time::Duration;

/// The longest that a recall waits for pins.
pub(super) const PIN_WAIT: Duration = Duration::from_millis(500);
/// The same after [`Leases::lengthen_pins`]. The leader revokes a lease after twice that time.
pub(super) const LONG_PIN_WAIT: Duration = Duration::from_secs(10);

/// Defers the recall of a lease until it is dropped, for at most half a second. The lease can still expire.
#[must_use]
pub struct LeasePin {
    leases: Arc<Leases>,
    ino: InodeNo,
    term: LeaseTerm,
}

impl Drop for LeasePin {
    fn drop(&mut self) {
        let mut shard = self.leases.shard(self.ino);
        if let Some(held) = shard.peek_mut(&self.ino).filter(|held| held.term == self.term) {
            held.pins = held.pins.saturating_sub(1);
            self.leases.used.notify_waiters();
        }
    }
}

impl Leases {
    /// None: there is no lease, or its return has begun.
    pub(crate) fn pin(self: &Arc<Self>, ino: InodeNo) -> Option<LeasePin> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino).filter(|held| held.covers_term(held.term))?;
        held.pins = held.pins.checked_add(1)?;
        Some(LeasePin { leases: Arc::clone(self), ino, term: held.term })
    }

    /// The steps that pin this lease include a commit, for which its return would have to wait anyway.
    pub(crate) fn lengthen_pins(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.has_long_pins = true;
        }
    }
}
