//! The invariants that the tests check after each event.

use super::Core;
use crate::data::write::RunNo;
use std::collections::BTreeMap;

impl Core {
    /// Checks the invariants. Recounts the memory in use, which must equal [`Core::used`].
    pub(crate) fn validate(&self) {
        let mut used = 0;
        let mut records = BTreeMap::new();
        for (ino, inode) in &self.inodes {
            used += inode.extents.unsent();
            let queued: u64 = inode.queued.iter().map(|run| run.bytes.len() as u64).sum();
            assert_eq!(queued, inode.queued_bytes);
            used += queued;
            assert_eq!(inode.in_line, self.send_queue.contains(ino));
            assert!(inode.in_line || inode.queued.is_empty(), "{ino} waits outside the line");

            let mut last = RunNo(0);
            for record in inode.in_commits().chain(&inode.sent) {
                assert!(record.run >= last, "records of {ino} stand in order");
                last = record.run;
                used += record.len();
                records.insert((record.chunk, record.chunk_end()), *ino);
            }

            for run in &inode.queued {
                assert!(run.no >= last, "runs of {ino} stand in order");
                last = run.no;
            }
            for record in &inode.sent {
                assert!(self.chunks.contains_key(&record.chunk), "a sent record's chunk is known");
            }
        }

        assert_eq!(used, self.used);
        assert_eq!(self.unacked, self.chunks.values().map(|chunk| chunk.unacked.len()).sum::<usize>());
        for chunk in self.chunks.values() {
            assert!(
                chunk.synced <= chunk.acked && chunk.acked <= chunk.end && chunk.end <= chunk.access.capacity
            );
            for (end, ino) in &chunk.records {
                assert_eq!(records.get(&(chunk.id(), *end)), Some(ino));
            }
        }

        for (policy, pool) in &self.pools {
            let queued: u64 = self
                .inodes
                .values()
                .filter(|inode| inode.policy == *policy)
                .map(|inode| inode.counted_bytes)
                .sum();
            assert_eq!(queued, pool.queued);
        }
    }
}
