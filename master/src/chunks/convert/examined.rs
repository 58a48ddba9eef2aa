//! Which chunks have changed since their files were examined, in bounded memory. Times are since boot.
//!
//! A *group* is a range of chunk ids that share one digest of their rows, and are examined together. It has
//! one id until there are too many groups; then neighbours merge.

use dfs_proto::ChunkId;
use dfs_proto::v1::ChunkState;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

/// They take about 60 MiB.
const GROUPS_MAX: usize = if cfg!(test) { 64 } else { 1 << 20 };
/// How long the result of an examination is used at most. Some changes, such as the end of a clone, leave no
/// mark in the chunk's row.
const RESULT_TTL: Duration = Duration::from_secs(6 * 3600);

struct Group {
    /// A sum over the rows, so that merged groups have the digest that the next scan computes.
    digest: u64,
    due_at: Duration,
}

/// The group that the scanner is reading.
struct Reading {
    number: u64,
    digest: u64,
    /// When it is due if its digest has changed.
    if_changed: Duration,
    chunks: Vec<ChunkId>,
}

#[derive(Default)]
pub struct Examined {
    /// The low bits of an id that do not select its group.
    shift: u32,
    groups: BTreeMap<u64, Group>,
    reading: Option<Reading>,
}

impl Examined {
    /// Takes the scan's next row. Returns earlier chunks that are due now, and counts them as examined.
    pub fn note(
        &mut self,
        chunk: &ChunkState,
        pressure: u64,
        if_changed: Duration,
        now: Duration,
    ) -> Vec<ChunkId> {
        let due = self.end_groups_before(chunk.chunk >> self.shift, now);

        // Both halves of a merged group must be complete, so the next chunk must begin a pair.
        let is_between_pairs = self
            .groups
            .range(..chunk.chunk >> self.shift)
            .next_back()
            .is_none_or(|(last, _)| last >> 1 != chunk.chunk >> (self.shift + 1));
        if self.groups.len() >= GROUPS_MAX && self.reading.is_none() && is_between_pairs {
            self.merge_neighbours();
        }

        let number = chunk.chunk >> self.shift;
        let reading =
            self.reading.get_or_insert(Reading { number, digest: 0, if_changed, chunks: Vec::new() });
        let row = (chunk.chunk, chunk.joined, chunk.live, chunk.phase, chunk.class, pressure);
        reading.digest =
            reading.digest.wrapping_add(BuildHasherDefault::<DefaultHasher>::new().hash_one(row));
        reading.if_changed = reading.if_changed.max(if_changed);
        reading.chunks.push(ChunkId(chunk.chunk));
        due
    }

    /// Returns the last chunks of a scan, if they are due.
    pub fn end_scan(&mut self, now: Duration) -> Vec<ChunkId> {
        self.end_groups_before(u64::MAX, now)
    }

    /// Has a chunk examined again at this time or earlier.
    pub fn expire_by(&mut self, chunk: ChunkId, time: Duration) {
        if let Some(group) = self.groups.get_mut(&(chunk.get() >> self.shift)) {
            group.due_at = group.due_at.min(time);
        }
    }

    /// Ends the group that is being read, unless it is `next`, and forgets those in between.
    fn end_groups_before(&mut self, next: u64, now: Duration) -> Vec<ChunkId> {
        if self.reading.as_ref().is_some_and(|reading| reading.number == next) {
            return Vec::new();
        }

        // A scan that has failed starts over, and has read its last group only in part.
        let reading = self.reading.take().filter(|reading| reading.number < next);
        let first_gone = reading.as_ref().map_or(0, |reading| reading.number + 1);
        self.groups.extract_if(first_gone..next, |_, _| true).for_each(drop);
        let Some(Reading { number, digest, if_changed, chunks }) = reading else { return Vec::new() };

        let group = self.groups.entry(number).or_insert(Group { digest, due_at: if_changed });
        if std::mem::replace(&mut group.digest, digest) != digest {
            group.due_at = group.due_at.min(if_changed);
        }
        if now < group.due_at {
            return Vec::new();
        }

        group.due_at = now + RESULT_TTL;
        chunks
    }

    fn merge_neighbours(&mut self) {
        self.shift += 1;
        let mut merged: Vec<(u64, Group)> = Vec::new();
        for (number, group) in std::mem::take(&mut self.groups) {
            match merged.last_mut().filter(|(last, _)| *last == number >> 1) {
                Some((_, pair)) => {
                    pair.digest = pair.digest.wrapping_add(group.digest);
                    pair.due_at = pair.due_at.min(group.due_at);
                }
                None => merged.push((number >> 1, group)),
            }
        }
        self.groups = merged.into_iter().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    /// Scans chunks with these live bytes, and returns those that are due.
    fn scan(examined: &mut Examined, chunks: &BTreeMap<u64, u64>, now: Duration) -> Vec<u64> {
        let mut due = Vec::new();
        for (&chunk, &live) in chunks {
            due.extend(examined.note(&ChunkState { chunk, live, ..ChunkState::default() }, 0, now, now));
            assert!(examined.groups.len() <= GROUPS_MAX + 1);
        }
        due.extend(examined.end_scan(now));
        due.into_iter().map(ChunkId::get).collect()
    }

    #[test]
    fn a_few_chunks_are_examined_one_by_one() {
        let mut examined = Examined::default();
        let mut chunks: BTreeMap<u64, u64> = (1..=5).map(|chunk| (chunk, 9)).collect();
        assert_eq!(scan(&mut examined, &chunks, NOW), [1, 2, 3, 4, 5]);

        chunks.insert(2, 8);
        chunks.retain(|chunk, _| ![1, 3, 5].contains(chunk));
        assert_eq!(scan(&mut examined, &chunks, NOW), [2]);
        assert_eq!(examined.groups.len(), 2);

        examined.expire_by(ChunkId(4), 2 * NOW);
        assert!(scan(&mut examined, &chunks, NOW).is_empty());
        assert_eq!(scan(&mut examined, &chunks, 2 * NOW), [4]);
        assert_eq!(scan(&mut examined, &chunks, NOW + RESULT_TTL), [2]);
    }

    #[test]
    fn many_chunks_share_groups_and_no_change_is_missed() {
        let mut examined = Examined::default();
        let mut chunks: BTreeMap<u64, u64> = (1..3_000).filter(|id| id % 7 != 0).map(|id| (id, 9)).collect();
        assert!(scan(&mut examined, &chunks, NOW).iter().eq(chunks.keys()));
        assert!(scan(&mut examined, &chunks, NOW).is_empty());

        for changed in [1, 700, 2_999, 5_000] {
            chunks.insert(changed, 8);
            let due = scan(&mut examined, &chunks, NOW);
            assert!(due.contains(&changed) && due.len() <= 128, "{changed}: {due:?}");
        }
    }

    #[test]
    fn a_scan_that_starts_over_loses_nothing() {
        let mut examined = Examined::default();
        let chunks: BTreeMap<u64, u64> = (1..=3).map(|chunk| (chunk, 9)).collect();
        assert!(examined.note(&ChunkState { chunk: 2, ..ChunkState::default() }, 0, NOW, NOW).is_empty());
        assert_eq!(scan(&mut examined, &chunks, NOW), [1, 2, 3]);
    }
}
