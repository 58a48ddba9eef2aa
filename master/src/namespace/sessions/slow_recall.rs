//! What the leader does about a recall that makes no progress. No I/O.
//!
//! ```text
//!  recalled ──10 s + half the session's lifetime──▶ revoked ──10 s──▶ the session is fenced
//!     ▲  │ a commit, or too few chunk daemons respond
//!     └──┘
//! ```
//!
//! A revoked lease still needs its return, because only the client can stop its programs from using the
//! cache.
//!
//! A client that has not attached to this leader cannot be told of a revocation, and is fenced without one.

use dfs_proto::limits;
use std::time::Duration;

/// How long a session may go without progress on a recall before the leader looks at it.
pub const RECALL_WAIT: Duration = Duration::from_millis(limits::RECALL_MS);

#[derive(Clone, Copy, Debug)]
pub struct SlowRecall {
    /// Since the last progress; at least [`RECALL_WAIT`].
    pub waited: Duration,
    /// How long the leader has been looking at recalls, which it suspends after an election or a pause.
    pub watched: Duration,
    /// The client has attached to this leader, so it can be told of a revocation.
    pub is_revocable: bool,
    /// It is a write lease, and too few chunk daemons respond to store anything.
    pub waits_for_daemons: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    Wait,
    /// The delay is not the client's fault: its time starts again.
    Excuse,
    Revoke,
    Fence,
}

impl SlowRecall {
    pub fn remedy(self, session_ttl: Duration) -> Remedy {
        let revoke_after = RECALL_WAIT + session_ttl / 2;
        let revoked_for = self.waited.saturating_sub(revoke_after).min(self.watched);
        if self.waits_for_daemons {
            Remedy::Excuse
        } else if !self.is_revocable || revoked_for >= RECALL_WAIT {
            Remedy::Fence
        } else if self.waited >= revoke_after {
            Remedy::Revoke
        } else {
            Remedy::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remedies(is_revocable: bool, waits_for_daemons: bool) -> [Remedy; 3] {
        let recall = |waited| SlowRecall { waited, watched: Duration::MAX, is_revocable, waits_for_daemons };
        [11, 21, 31].map(|waited| recall(Duration::from_secs(waited)).remedy(Duration::from_secs(20)))
    }

    #[test]
    fn a_slow_flush_costs_the_lease_before_the_session() {
        assert_eq!(remedies(true, false), [Remedy::Wait, Remedy::Revoke, Remedy::Fence]);
        assert_eq!(remedies(false, false), [Remedy::Fence; 3]);
    }

    #[test]
    fn a_pause_of_the_leader_does_not_skip_the_revocation() {
        let waited = Duration::from_secs(60);
        let recall = |watched| SlowRecall { waited, watched, is_revocable: true, waits_for_daemons: false };
        let remedies = [Duration::ZERO, RECALL_WAIT].map(|watched| recall(watched).remedy(waited / 3));
        assert_eq!(remedies, [Remedy::Revoke, Remedy::Fence]);
    }

    #[test]
    fn absent_chunk_daemons_cost_nothing() {
        assert_eq!([remedies(true, true), remedies(false, true)], [[Remedy::Excuse; 3]; 2]);
    }
}
