//! Which entries leave the trash, as pure decisions.
//!
//! An entry is purged for one of three reasons:
//!
//! * Its retention is over. An open mass-change alert suspends this reason, and only this one.
//! * The chunk daemons lack space. Space that is already on its way counts as free: a purge shows on the
//!   daemons only after garbage collection, and every pass until then would purge the same amount again.
//!   `backup/automatic/give_way.rs` decides whether something else goes first.
//! * The trash has too many entries.
//!
//! The state has one queue for each retention, and numbers the entries of all queues in the order of their
//! deletion. A pass merges the queues, so the oldest entry goes first whatever its retention:
//!
//! ```text
//!  the head of each queue ──▶ the oldest head ──due──▶ batch ──full, or no head is left──▶ PurgeTrash
//!            ▲                     │                     │
//!            │                  not due: its queue ends  │
//!            └───────────── the next entry of its queue ─┘
//! ```
//!
//! `run.rs` reads the entries and proposes the batches.

use crate::history::{seconds_now_since, seconds_of};
use crate::time::Reading;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{Attr, TrashKey, TrashRow, TreeState};
use std::collections::BTreeMap;
use std::time::Duration;

/// The most entries, which bounds what temporary files cost the masters.
pub const ENTRIES_MAX: u64 = 10_000_000;
/// For each daemon: the space that the trash leaves free, and what it gives up at a time once an allocation
/// has failed.
const RESERVE_BYTES: u64 = 1 << 30;
const RELIEF_BYTES: u64 = 16 << 30;

pub type Entry = (TrashKey, TrashRow);

/// The space of the chunk daemons.
#[derive(Clone, Copy)]
pub struct Space {
    pub daemons: u64,
    /// The cluster's replication factor; at least 1.
    pub replicas: u64,
    /// These three count every replica.
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub chunk_bytes: u64,
    /// These two count one replica: what files use, and what [`RecentPurges`] will free.
    pub live_bytes: u64,
    pub purged_bytes: u64,
    /// An allocation has failed, and no space is about to be freed.
    pub is_exhausted: bool,
}

impl Space {
    /// The bytes of files that must leave the trash now.
    pub fn shortage(&self) -> u64 {
        if self.is_exhausted {
            return self.file_bytes(RELIEF_BYTES).max(1);
        }

        let free = self.free_bytes / self.replicas;
        let garbage = (self.chunk_bytes / self.replicas).saturating_sub(self.live_bytes);
        self.file_bytes(RESERVE_BYTES).saturating_sub(free).saturating_sub(garbage.max(self.purged_bytes))
    }

    /// The bytes of files that take so much of each daemon, but at most a tenth of the capacity.
    fn file_bytes(&self, per_daemon: u64) -> u64 {
        per_daemon.saturating_mul(self.daemons).min(self.total_bytes / 10) / self.replicas
    }
}

/// The bytes that were purged for space and may still be on the daemons. Times are since boot.
#[derive(Default)]
pub struct RecentPurges(Vec<(u64, Duration)>);

impl RecentPurges {
    pub fn add(&mut self, bytes: u64, freed_by: Duration) {
        self.0.push((bytes, freed_by));
    }

    pub fn pending_bytes(&mut self, now: Duration) -> u64 {
        self.0.retain(|(_, freed_by)| now < *freed_by);
        self.0.iter().map(|(bytes, _)| bytes).sum()
    }
}

/// What must leave the trash even before its retention is over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Excess {
    pub bytes: u64,
    pub entries: u64,
}

impl Excess {
    pub fn of(tree: &TreeState, shortage: u64) -> Self {
        Self {
            bytes: shortage.min(tree.trash_bytes),
            entries: tree.trash_entries.saturating_sub(ENTRIES_MAX),
        }
    }
}

/// The next step of a pass.
pub enum Step {
    /// This entry is due. Read its inode and the entry after it, and call [`Purge::select`].
    Read(Entry),
    Propose(Vec<TrashKey>),
    Done,
}

/// One pass over the trash.
pub struct Purge {
    excess: Excess,
    /// The oldest entry of each queue, by number.
    heads: BTreeMap<u64, Entry>,
    batch: Vec<TrashKey>,
}

impl Purge {
    pub fn new(excess: Excess, heads: Vec<Entry>) -> Self {
        let heads = heads.into_iter().map(|(key, row)| (key.number, (key, row))).collect();
        Self { excess, heads, batch: Vec::new() }
    }

    /// `time` is None while expiry is paused.
    pub fn next_step(&mut self, time: Option<&Reading>) -> Step {
        while self.batch.len() < PURGE_MAX
            && let Some((_, head)) = self.heads.pop_first()
        {
            if self.is_due(&head, time) {
                return Step::Read(head);
            }
        }
        if self.batch.is_empty() { Step::Done } else { Step::Propose(std::mem::take(&mut self.batch)) }
    }

    fn is_due(&self, (key, row): &Entry, time: Option<&Reading>) -> bool {
        let has_excess = self.excess != Excess::default();
        let ends_at = seconds_of(row.deleted) + key.retention_s;
        has_excess || time.is_some_and(|time| ends_at < seconds_now_since(time, row.deleted))
    }

    /// Adds a due entry to the batch. `following` is the next entry in key order.
    pub fn select(&mut self, key: TrashKey, inode: Option<Attr>, following: Option<Entry>) {
        debug_assert!(self.batch.len() < PURGE_MAX, "a full batch is proposed first");
        self.batch.push(key);

        // A file that still has a name frees nothing.
        let freed = inode.filter(|attr| attr.nlink == 0).map_or(0, |attr| attr.blocks * 512);
        self.excess.bytes = self.excess.bytes.saturating_sub(freed);
        self.excess.entries = self.excess.entries.saturating_sub(1);

        if let Some((next, row)) = following.filter(|(next, _)| next.retention_s == key.retention_s) {
            debug_assert!(next.number > key.number, "a queue is in the order of deletion");
            self.heads.insert(next.number, (next, row));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Timestamp;

    const GIB: u64 = 1 << 30;

    /// The batches of one pass. Entry `n` was deleted at second `n`, has the retention `retentions[n]` and
    /// 512 bytes. The file of entry 1 has another name.
    fn batches(retentions: &[u64], excess: Excess, now_s: Option<u64>) -> Vec<Vec<u64>> {
        let entry = |(number, &retention_s): (u64, &u64)| {
            let deleted = Some(Timestamp::from_millis(number * 1000));
            (TrashKey { retention_s, number }, TrashRow { deleted, ..TrashRow::default() })
        };
        let mut trash: Vec<Entry> = (0..).zip(retentions).map(entry).collect();
        trash.sort_by_key(|(key, _)| key.retention_s);
        let mut heads = trash.clone();
        heads.dedup_by_key(|(key, _)| key.retention_s);

        let mut purge = Purge::new(excess, heads);
        let mut batches = Vec::new();
        loop {
            match purge.next_step(now_s.map(Reading::at_second).as_ref()) {
                Step::Read((key, _)) => {
                    let inode = Attr { nlink: (key.number == 1).into(), blocks: 1, ..Attr::default() };
                    let following = trash.iter().skip_while(|(other, _)| *other != key).nth(1);
                    purge.select(key, Some(inode), following.cloned());
                }
                Step::Propose(keys) => batches.push(keys.iter().map(|key| key.number).collect()),
                Step::Done => return batches,
            }
        }
    }

    #[test]
    fn an_entry_stays_for_the_whole_of_its_own_retention() {
        let expired = |now_s| batches(&[100, 10, 10, 100], Excess::default(), now_s);
        assert!(expired(Some(11)).is_empty());
        assert_eq!(expired(Some(12)), [[1]]);
        assert_eq!(expired(Some(101)), [[0, 1, 2]]);
        assert!(expired(None).is_empty(), "an alert has paused expiry");
    }

    #[test]
    fn an_excess_takes_the_oldest_entries_and_no_more_even_during_an_alert() {
        let retentions = [100, 10, 100, 10, 10];
        assert_eq!(batches(&retentions, Excess { bytes: 512, entries: 0 }, None), [[0]]);
        assert_eq!(batches(&retentions, Excess { bytes: 513, entries: 0 }, None), [[0, 1, 2]]);
        assert_eq!(batches(&retentions, Excess { bytes: 0, entries: 2 }, None), [[0, 1]]);
    }

    #[test]
    fn a_batch_fits_into_one_command() {
        let all = batches(&[1; PURGE_MAX + 1], Excess::default(), Some(u64::MAX));
        assert_eq!(all.iter().map(Vec::len).collect::<Vec<_>>(), [PURGE_MAX, 1]);
    }

    #[test]
    fn a_shortage_spares_a_trash_that_has_no_data() {
        let tree = |trash_entries| TreeState { trash_entries, ..TreeState::default() };
        assert_eq!(Excess::of(&tree(ENTRIES_MAX), GIB), Excess::default());
        assert_eq!(Excess::of(&tree(ENTRIES_MAX + 3), GIB), Excess { bytes: 0, entries: 3 });
    }

    #[test]
    fn space_that_is_on_its_way_counts_as_free_until_an_allocation_fails() {
        let full = Space {
            daemons: 3,
            replicas: 3,
            total_bytes: 3000 * GIB,
            free_bytes: 0,
            chunk_bytes: 3000 * GIB,
            live_bytes: 1000 * GIB,
            purged_bytes: 0,
            is_exhausted: false,
        };
        assert_eq!(full.shortage(), GIB);
        assert_eq!(Space { free_bytes: 3 * GIB, ..full }.shortage(), 0);
        assert_eq!(Space { live_bytes: 999 * GIB, ..full }.shortage(), 0);
        assert_eq!(Space { purged_bytes: GIB - 5, ..full }.shortage(), 5);
        assert_eq!(Space { purged_bytes: GIB, is_exhausted: true, ..full }.shortage(), 16 * GIB);
        assert_eq!(Space { total_bytes: 3000, ..full }.shortage(), 100, "a tenth of small disks");
        assert_eq!(Space { total_bytes: 0, ..full }.shortage(), 0, "no daemon has reported yet");
    }

    #[test]
    fn a_purge_is_pending_until_its_space_should_have_shown() {
        let mut purges = RecentPurges::default();
        purges.add(1, Duration::from_secs(10));
        purges.add(2, Duration::from_secs(20));
        assert_eq!([9, 10, 20].map(|now| purges.pending_bytes(Duration::from_secs(now))), [3, 2, 0]);
    }
}
