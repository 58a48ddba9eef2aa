//! The leader lease: after a majority has confirmed the leader, reads need no further round for a moment (ADR 16).
//!
//! A follower that has answered a heartbeat neither votes nor campaigns for its election timeout, also across a restart. So no other
//! leader can exist until then, unless this master helps: by its own vote, or by a leadership transfer. Both revoke the lease first.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The longest lease. A longer one would save no measurable work.
const LENGTH_MAX: Duration = Duration::from_millis(50);
/// The lease is at most this fraction of the election timeout, which allows for clock drift and unequal settings.
const MARGIN: u32 = 4;

/// The length of a lease for the shortest election timeout.
pub fn length(election: Duration) -> Duration {
    LENGTH_MAX.min(election / MARGIN)
}

#[derive(Default)]
struct State {
    term: u64,
    until: Duration,
    /// No lease of this term or an earlier one is valid.
    revoked: u64,
}

/// All times are since boot, so they include a suspension of the machine.
#[derive(Default)]
pub struct LeaderLease(Mutex<State>);

impl LeaderLease {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a successful round. `term` and `until` must date from before it began.
    pub fn renew(&self, term: u64, until: Duration) {
        let mut state = self.state();
        (state.term, state.until) = (term, until);
    }

    /// Ends the leases up to this term, including those of rounds that are still in flight.
    pub fn revoke(&self, term: u64) {
        let mut state = self.state();
        state.revoked = state.revoked.max(term);
    }

    pub fn is_valid(&self, term: u64, now: Duration) -> bool {
        let state = self.state();
        state.term == term && term > state.revoked && now < state.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_with_its_time_its_term_or_a_revocation() {
        let (lease, at) = (LeaderLease::default(), Duration::from_millis);
        assert!(!lease.is_valid(0, at(0)));
        lease.renew(3, at(50));
        assert!(lease.is_valid(3, at(49)) && !lease.is_valid(3, at(50)) && !lease.is_valid(4, at(0)));
        lease.revoke(3);
        lease.renew(3, at(100));
        assert!(!lease.is_valid(3, at(0)), "a round that was in flight renews nothing");
        lease.renew(4, at(100));
        assert!(lease.is_valid(4, at(0)));
    }
}
