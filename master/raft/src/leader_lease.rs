//! The leader lease: after a majority has confirmed the leader, reads need no further round for a moment.
//!
//! A follower that has answered a heartbeat or an append neither votes nor campaigns for its election
//! timeout, also across a restart. So no other leader can exist until then, unless this master helps: by its
//! own vote, or by a leadership transfer. Both revoke the lease first.
//!
//! Some hypervisors stop the boot clock of a paused machine. A deposed leader then uses the rest of its lease
//! when it resumes, which is why the lease is short. A response that extends a session must not rely on a
//! lease that is older than its request: see [`outlast`].
//!
//! Such a leader can answer a query with old state, and grant a lease or a lock. The grants do no harm: the
//! new leader allows no conflict until that session has reclaimed or expired, and a lock that is lost by then
//! is fenced.

use dfs_env::defect::{self, Defect};
use parking_lot::{Mutex, MutexGuard};
use std::time::Duration;

/// Half of the shortest `raft_election_ms` that any release accepts, so it does not depend on the followers'
/// settings.
const LENGTH: Duration = Duration::from_millis(10);

/// Longer than the interval of a client's keep-alives, each of which takes a round.
const RECENT: Duration = Duration::from_millis(dfs_proto::limits::KEEP_ALIVE_MS + 1_000);

/// What a master knows of its leadership without asking the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// No other leader can exist.
    Confirmed,
    /// It led a moment ago, and has had no sign of another leader.
    Recent,
    Unknown,
}

/// Waits until every round that has begun so far is too old for a lease. A lease that is valid afterwards
/// comes from a later round, however long the clock stood still.
pub async fn outlast() {
    if !defect::has(Defect::LeaderLeaseExtendsSessions) {
        tokio::time::sleep(LENGTH).await;
    }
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
        self.0.lock()
    }

    /// Records a successful round of heartbeats, or an entry that was proposed at `began` and is applied.
    /// `term` must date from before that time.
    pub fn renew(&self, term: u64, began: Duration) {
        let mut state = self.state();
        (state.term, state.until) = (state.term, state.until).max((term, began + LENGTH));
    }

    /// Ends the leases up to this term, including those of rounds that are still in flight.
    pub fn revoke(&self, term: u64) {
        let mut state = self.state();
        state.revoked = state.revoked.max(term);
    }

    pub(crate) fn standing(&self, term: u64, now: Duration) -> Standing {
        if self.is_valid(term, now) {
            Standing::Confirmed
        } else if self.is_valid(term, now.saturating_sub(RECENT)) {
            Standing::Recent
        } else {
            Standing::Unknown
        }
    }

    pub fn is_valid(&self, term: u64, now: Duration) -> bool {
        let state = self.state();
        let is_in_time = now < state.until || defect::has(Defect::LeaderLeaseEndless);
        state.term == term && term > state.revoked && is_in_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_with_its_time_its_term_or_a_revocation() {
        let lease = LeaderLease::default();
        let at = Duration::from_millis;
        assert!(!lease.is_valid(0, at(0)));
        lease.renew(3, at(40));
        lease.renew(3, at(35));
        assert!(lease.is_valid(3, at(49)) && !lease.is_valid(3, at(50)) && !lease.is_valid(4, at(0)));
        assert_eq!(lease.standing(3, at(50)), Standing::Recent);
        assert_eq!(lease.standing(3, at(50) + RECENT), Standing::Unknown);
        lease.revoke(3);
        lease.renew(3, at(100));
        assert!(!lease.is_valid(3, at(0)), "a round that was in flight renews nothing");
        lease.renew(4, at(100));
        assert!(lease.is_valid(4, at(0)));
    }
}
