//! A follower applies a stream of small entries in batches. No I/O.
//!
//! Each append announces the commit of the one before it. Applying that entry at once would delay the
//! follower's acknowledgement, for which a client waits, whereas no request waits for a follower's state. So
//! the follower ignores the commit index of most small appends. It never ignores that of a heartbeat.

use crate::types::{Entry, Payload};
use openraft::EntryPayload;

/// The most entries in a batch.
const BATCH_ENTRIES: u64 = 16;
/// A larger entry is a batch by itself.
const SMALL_BYTES: usize = 4 << 10;

/// Whether the commit index that arrives with these entries can wait for a later append.
pub fn defers_commit(entries: &[Entry]) -> bool {
    let joins_batch = |entry: &Entry| {
        let is_small =
            matches!(&entry.payload, EntryPayload::Normal(Payload(bytes)) if bytes.len() <= SMALL_BYTES);
        is_small && !entry.log_id.index.is_multiple_of(BATCH_ENTRIES)
    };
    !entries.is_empty() && entries.iter().all(joins_batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::raft_meta::LogId;
    use openraft::CommittedLeaderId;

    fn entry(index: u64, bytes: usize) -> Entry {
        let log_id = LogId::new(CommittedLeaderId::new(1, 1), index);
        Entry { log_id, payload: EntryPayload::Normal(Payload(vec![0; bytes].into())) }
    }

    #[test]
    fn a_stream_of_small_entries_is_applied_in_bounded_batches() {
        let applied_at: Vec<u64> = (1..40).filter(|index| !defers_commit(&[entry(*index, 100)])).collect();
        assert_eq!(applied_at, [16, 32]);
        assert!(!defers_commit(&[15, 16, 17].map(|index| entry(index, 100))));
    }

    #[test]
    fn a_heartbeat_a_large_entry_and_a_new_leader_end_a_batch() {
        assert!(!defers_commit(&[]));
        assert!(!defers_commit(&[entry(1, SMALL_BYTES + 1)]));
        assert!(!defers_commit(&[Entry { payload: EntryPayload::Blank, ..entry(1, 0) }]));
    }
}
