//! Follower backpressure: bounds the memory of entries that are committed but not applied.
//!
//! openraft reads committed entries from the log and keeps any number of them until the state store takes
//! them. While too many wait, a follower accepts only the heartbeat of an append. The leader resends the
//! entries and proceeds with the other followers. Uncommitted entries are only in the log. They do not count,
//! since committing them may require further entries.

use crate::replica::ReplicaState;
use crate::types::{Entry, Payload};
use openraft::EntryPayload;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::sleep;

/// Bytes of entries that may wait.
const MOST_BYTES: u64 = 64 << 20;
/// Consecutive entries are merged into one run up to this many bytes.
const TOGETHER_BYTES: u64 = 1 << 20;
/// The interval and the number of backlog checks. Both are small because heartbeats queue behind the append.
const AGAIN: Duration = Duration::from_millis(10);
const TIMES: u32 = 2;

/// Entries with consecutive indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    first: u64,
    last: u64,
    bytes: u64,
}

impl Run {
    /// None: there are no entries.
    pub fn of(entries: &[Entry]) -> Option<Self> {
        let bytes = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(Payload(bytes)) => bytes.len() as u64,
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        };
        let first = entries.first()?.log_id.index;
        let last = entries.last()?.log_id.index;
        Some(Self { first, last, bytes: entries.iter().map(bytes).sum() })
    }
}

/// The entries that this master has accepted as a follower and not applied yet.
#[derive(Default)]
pub struct Backlog(Mutex<VecDeque<Run>>);

impl Backlog {
    /// Records accepted entries. They replace all earlier ones from their first index on.
    pub fn add(&self, run: Run) {
        let mut runs = self.0.lock();
        while runs.back().is_some_and(|back| back.first >= run.first) {
            runs.pop_back();
        }
        if let Some(back) = runs.back_mut() {
            back.last = back.last.min(run.first.saturating_sub(1));
        }
        match runs.back_mut() {
            Some(back) if back.bytes < TOGETHER_BYTES => {
                (back.last, back.bytes) = (run.last, back.bytes + run.bytes);
            }
            _ => runs.push_back(run),
        }
    }

    /// About how many bytes of entries are committed and not applied.
    fn bytes(&self, applied: Option<u64>, committed: Option<u64>) -> u64 {
        let mut runs = self.0.lock();
        while runs.front().is_some_and(|front| Some(front.last) <= applied) {
            runs.pop_front();
        }
        runs.iter().take_while(|run| Some(run.first) <= committed).map(|run| run.bytes).sum()
    }
}

/// Whether the backlog allows more entries, now or after a short wait.
pub async fn has_capacity(shared: &ReplicaState, committed: Option<u64>) -> bool {
    if shared.is_store_overfull() {
        // The leader resends at once.
        sleep(AGAIN * TIMES).await;
        return false;
    }

    // Usually the backlog is below the limit even if none of it has been applied.
    if shared.backlog.bytes(None, committed) < MOST_BYTES {
        return true;
    }
    for _ in 0..TIMES {
        let applied = shared.applied().0.map(|id| id.index);
        if shared.backlog.bytes(applied, committed) < MOST_BYTES {
            return true;
        }
        sleep(AGAIN).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{self, AppendRow, AppendedRow, Body};
    use crate::service::dispatch::dispatch;
    use crate::storage::SimStore;
    use crate::storage::Storage;
    use crate::storage::raft_meta::{self, LogId, Vote};
    use crate::tests::{auth, single_master};
    use crate::{Node, RaftConfig};
    use dfs_env::Env;
    use openraft::CommittedLeaderId;

    fn run(first: u64, last: u64, bytes: u64) -> Run {
        Run { first, last, bytes }
    }

    #[test]
    fn what_is_committed_and_not_applied_counts() {
        let backlog = Backlog::default();
        backlog.add(run(0, 4, TOGETHER_BYTES));
        backlog.add(run(5, 5, TOGETHER_BYTES - 1));
        backlog.add(run(6, 9, 11));
        backlog.add(run(10, 10, 7));
        assert_eq!(backlog.bytes(None, None), 0);
        assert_eq!(backlog.bytes(None, Some(4)), TOGETHER_BYTES);
        assert_eq!(backlog.bytes(None, Some(10)), 2 * TOGETHER_BYTES + 17);
        assert_eq!(backlog.bytes(Some(4), Some(10)), TOGETHER_BYTES + 17);
        // Another leader overwrites these entries.
        backlog.add(run(5, 6, 3));
        assert_eq!(backlog.bytes(Some(4), Some(10)), 3);
        assert_eq!(backlog.bytes(Some(6), Some(10)), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_follower_with_too_much_to_apply_accepts_only_the_heartbeat() {
        let home = tempfile::tempdir().unwrap();
        let place = Storage::Sim(SimStore::new());
        let settings = RaftConfig { storage: place, join: true, ..single_master(home.path()) };
        let node = Node::start(Env::real(), settings).await.unwrap();
        let auth = auth(1);
        let id = |index| LogId::new(CommittedLeaderId::new(1, 2), index);

        let append = |index: u64| {
            let entry = Entry { log_id: id(index), payload: EntryPayload::Blank };
            let row = AppendRow {
                vote: Some((&Vote::new_committed(1, 2)).into()),
                previous: raft_meta::log_id_row(index.checked_sub(1).map(id).as_ref()),
                commit: raft_meta::log_id_row(Some(&entry.log_id)),
                entries: vec![codec::entry_row(&entry)],
                mark: None,
                needs: None,
            };
            dispatch(&node.raft, &node.shared, &auth, 2, Some(Body::Append(row)))
        };

        let taken = AppendedRow { success: true, ..AppendedRow::default() };
        assert_eq!(append(0).await.unwrap(), Body::Appended(taken.clone()));
        node.shared.backlog.add(run(1, 1, MOST_BYTES));

        let matched = raft_meta::log_id_row(Some(&id(0)));
        let held_back = AppendedRow { partial: true, matched, ..AppendedRow::default() };
        assert_eq!(append(1).await.unwrap(), Body::Appended(held_back));
        node.shared.backlog.0.lock().clear();
        assert_eq!(append(1).await.unwrap(), Body::Appended(taken));
        node.shutdown().await;
    }
}
