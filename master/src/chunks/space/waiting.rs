//! The allocations that have just found the chunk daemons full.

use dfs_proto::ByteLen;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a failed allocation shows that a writer waits. Clients retry more often.
const WAITS_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    pub at: Duration,
    /// The free space that a daemon must have for it.
    pub needs: ByteLen,
}

/// Allocation adds to it, and the job in `relief/` answers. Times are since boot. Its locks are leaf locks.
#[derive(Default)]
pub struct WaitingWrites {
    /// The last one for each write quorum.
    failures: Mutex<BTreeMap<usize, Failure>>,
    /// The quorums for which the trash was searched in vain.
    beyond_trash: Mutex<Vec<usize>>,
}

impl WaitingWrites {
    /// Records that an allocation has found fewer than `quorum` daemons with space.
    pub fn note_failure(&self, quorum: usize, failure: Failure) {
        self.failures.lock().insert(quorum, failure);
    }

    pub fn last_failure(&self) -> Duration {
        self.failures.lock().values().map(|failure| failure.at).max().unwrap_or_default()
    }

    pub fn are_waiting(&self, now: Duration) -> bool {
        !self.quorums(now).is_empty()
    }

    /// The quorums that wait, each with its last failure.
    pub fn quorums(&self, now: Duration) -> Vec<(usize, Failure)> {
        let failures = self.failures.lock();
        let recent = failures.iter().filter(|(_, failure)| now < failure.at + WAITS_FOR);
        recent.map(|(quorum, failure)| (*quorum, *failure)).collect()
    }

    pub fn set_beyond_trash(&self, quorums: Vec<usize>) {
        *self.beyond_trash.lock() = quorums;
    }

    pub fn is_beyond_trash(&self, quorum: usize) -> bool {
        self.beyond_trash.lock().contains(&quorum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_quorum_waits_and_fails_by_itself() {
        let later = Duration::from_secs(3);
        let writes = WaitingWrites::default();
        assert!(!writes.are_waiting(Duration::ZERO));

        let [first, second] = [Duration::ZERO, later].map(|at| Failure { at, needs: ByteLen(1) });
        writes.note_failure(4, first);
        writes.note_failure(2, second);
        assert_eq!(writes.quorums(later), [(2, second), (4, first)]);
        assert_eq!(writes.quorums(WAITS_FOR), [(2, second)]);
        assert_eq!(writes.last_failure(), later);

        writes.set_beyond_trash(vec![4]);
        assert_eq!([2, 4].map(|quorum| writes.is_beyond_trash(quorum)), [false, true]);
    }
}
