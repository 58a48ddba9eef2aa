//! Which entries leave the trash, as pure decisions.
//!
//! An entry is purged when its retention is over, or when the trash has too many entries. One that an alert
//! protects stays, and does not count towards that limit.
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
use dfs_proto::v1::{TrashKey, TrashRow};
use std::collections::BTreeMap;

/// The most entries, which bounds what temporary files cost the masters.
pub const ENTRIES_MAX: u64 = 10_000_000;

pub type Entry = (TrashKey, TrashRow);

/// The protected entries that earlier passes have gone past. There may be millions, so a pass looks only at
/// the oldest of each queue, whose protection ends first.
#[derive(Default)]
pub struct Skipped {
    /// By retention: the number after the last of them.
    ends: BTreeMap<u64, u64>,
    count: u64,
}

impl Skipped {
    /// How many of the trash's entries are too many.
    pub const fn excess(&self, entries: u64) -> u64 {
        entries.saturating_sub(self.count).saturating_sub(ENTRIES_MAX)
    }
}

/// The next step of a pass.
pub enum Step {
    /// This entry is due. Call [`Purge::decide`], and then [`Purge::follow`].
    Read(Box<Entry>),
    Propose(Vec<TrashKey>),
    Done,
}

/// One pass over the trash.
pub struct Purge<'s> {
    /// The entries that must go even before their retention is over.
    excess: u64,
    skipped: &'s mut Skipped,
    /// The oldest entry of each queue, by number.
    heads: BTreeMap<u64, Entry>,
    batch: Vec<TrashKey>,
}

impl<'s> Purge<'s> {
    pub fn new(excess: u64, skipped: &'s mut Skipped, heads: Vec<Entry>) -> Self {
        let heads = heads.into_iter().map(|(key, row)| (key.number, (key, row))).collect();
        Self { excess, skipped, heads, batch: Vec::new() }
    }

    pub fn next_step(&mut self, time: &Reading) -> Step {
        while self.batch.len() < PURGE_MAX
            && let Some((_, head)) = self.heads.pop_first()
        {
            if self.is_due(&head, time) {
                return Step::Read(Box::new(head));
            }
        }
        if self.batch.is_empty() { Step::Done } else { Step::Propose(std::mem::take(&mut self.batch)) }
    }

    fn is_due(&self, (key, row): &Entry, time: &Reading) -> bool {
        let ends_at = seconds_of(row.deleted) + key.retention_s;
        self.excess > 0 || ends_at < seconds_now_since(time, row.deleted)
    }

    /// Adds a due entry to the batch, or skips it. Returns where its queue goes on.
    pub fn decide(&mut self, key: TrashKey, is_protected: bool) -> TrashKey {
        debug_assert!(self.batch.len() < PURGE_MAX, "a full batch is proposed first");
        let skipped_to = self.skipped.ends.get(&key.retention_s).copied().unwrap_or(0);
        let was_skipped = key.number < skipped_to;
        self.excess = self.excess.saturating_sub((!was_skipped).into());

        if !is_protected {
            self.batch.push(key);
            self.skipped.count = self.skipped.count.saturating_sub(was_skipped.into());
            return TrashKey { number: key.number + 1, ..key };
        }

        let number = skipped_to.max(key.number + 1);
        self.skipped.ends.insert(key.retention_s, number);
        self.skipped.count += u64::from(!was_skipped);
        TrashKey { number, ..key }
    }

    /// `following` is the first entry from `from` on, in key order.
    pub fn follow(&mut self, from: TrashKey, following: Option<Entry>) {
        if let Some((next, row)) = following.filter(|(next, _)| next.retention_s == from.retention_s) {
            self.heads.insert(next.number, (next, row));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Timestamp;

    #[derive(Default)]
    struct Trash {
        entries: Vec<Entry>,
        protected: Vec<u64>,
        skipped: Skipped,
        reads: usize,
    }

    impl Trash {
        /// Entry `n` was deleted at second `n`, and has the retention `retentions[n]`.
        fn new(retentions: &[u64]) -> Self {
            let entry = |(number, &retention_s): (u64, &u64)| {
                let deleted = Some(Timestamp::from_millis(number * 1000));
                (TrashKey { retention_s, number }, TrashRow { deleted, ..TrashRow::default() })
            };
            let mut entries: Vec<Entry> = (0..).zip(retentions).map(entry).collect();
            entries.sort_by_key(|(key, _)| key.retention_s);
            Self { entries, ..Self::default() }
        }

        /// The batches of one pass.
        fn pass(&mut self, excess: u64, now_s: u64) -> Vec<Vec<u64>> {
            let mut heads = self.entries.clone();
            heads.dedup_by_key(|(key, _)| key.retention_s);
            let order = |key: TrashKey| (key.retention_s, key.number);

            let mut purge = Purge::new(excess, &mut self.skipped, heads);
            let mut batches = Vec::new();
            loop {
                match purge.next_step(&Reading::at_second(now_s)) {
                    Step::Read(entry) => {
                        self.reads += 1;
                        let from = purge.decide(entry.0, self.protected.contains(&entry.0.number));
                        purge.follow(
                            from,
                            self.entries.iter().find(|(key, _)| order(*key) >= order(from)).cloned(),
                        );
                    }
                    Step::Propose(keys) => {
                        self.entries.retain(|(key, _)| !keys.contains(key));
                        batches.push(keys.iter().map(|key| key.number).collect());
                    }
                    Step::Done => return batches,
                }
            }
        }
    }

    #[test]
    fn an_entry_stays_for_the_whole_of_its_own_retention() {
        let expired = |now_s| Trash::new(&[100, 10, 10, 100]).pass(0, now_s);
        assert!(expired(11).is_empty());
        assert_eq!(expired(12), [[1]]);
        assert_eq!(expired(101), [[0, 1, 2]]);
    }

    #[test]
    fn an_excess_takes_the_oldest_entries_and_protected_ones_cost_nobody_else() {
        let mut trash = Trash { protected: vec![0], ..Trash::new(&[100, 10, 100, 10, 10]) };
        assert_eq!(trash.pass(3, 5), [[1, 2]]);
        assert_eq!([1, 3].map(|more| trash.skipped.excess(ENTRIES_MAX + more)), [0, 2]);
    }

    #[test]
    fn expiry_goes_on_behind_protected_entries_and_reads_them_once() {
        let mut trash = Trash { protected: vec![0, 1, 3], ..Trash::new(&[10; 6]) };
        assert_eq!(trash.pass(0, 15), [[2, 4]]);

        trash.reads = 0;
        assert_eq!(trash.pass(0, 16), [[5]]);
        assert_eq!(trash.reads, 2);

        trash.protected = vec![3];
        assert_eq!(trash.pass(0, 16), [[0, 1]]);
    }

    #[test]
    fn a_batch_fits_into_one_command() {
        let all = Trash::new(&[1; PURGE_MAX + 1]).pass(0, u64::MAX);
        assert_eq!(all.iter().map(Vec::len).collect::<Vec<_>>(), [PURGE_MAX, 1]);
    }
}
