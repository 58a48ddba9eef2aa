//! When a chunk's dead bytes are counted, and which parts of an extent are in use, as pure decisions.

use dfs_proto::ChunkId;
use dfs_proto::limits::{COMPACT_PATIENCE, RECORD_MAX};
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The most queued chunks. The chunk scanner finds the overflow again.
const WAITING_MAX: usize = 1 << 16;
/// A count reads all slices of a chunk, so it waits until one live byte in this many may be dead.
const UNCOUNTED_SHARE: u64 = 64;
/// The dead bytes that are worth taking an open chunk from its client.
const OPEN_DEAD_MIN: u64 = RECORD_MAX as u64;
/// The most parts of one extent, because one command lists them all.
const PARTS_MAX: usize = 16_384;

/// The most bytes of a chunk that can be dead.
#[must_use]
pub fn dead_at_most(chunk: &ChunkState) -> u64 {
    chunk.committed.saturating_sub(chunk.live) + chunk.uncounted_bytes()
}

fn may_be_sparse(chunk: &ChunkState) -> bool {
    2 * dead_at_most(chunk) > chunk.committed
}

/// Whether a count may change a sealed chunk's live bytes noticeably, or show that it is sparse.
#[must_use]
pub fn needs_count(chunk: &ChunkState) -> bool {
    let uncounted = chunk.uncounted_bytes();
    let matters = uncounted >= chunk.live / UNCOUNTED_SHARE || may_be_sparse(chunk);
    chunk.phase() == Phase::Sealed && uncounted > 0 && matters
}

/// Whether an open chunk is worth sealing for its dead bytes. A mount may otherwise keep it for a long time.
/// `counts`: the feature level allows freeing bytes inside extents.
#[must_use]
pub fn needs_seal(chunk: &ChunkState, writes_wait: bool, counts: bool) -> bool {
    let dead = if counts { dead_at_most(chunk) } else { chunk.committed.saturating_sub(chunk.live) };
    chunk.phase() == Phase::Open && dead >= OPEN_DEAD_MIN && (writes_wait || 2 * dead > chunk.committed)
}

struct Seen {
    /// The chunk's length and its cut bytes, and since when it has had them.
    state: (u64, u64),
    changed_at: Duration,
    /// Since when it has been queued as a sealed chunk. An open one that keeps changing fills up by itself.
    sealed_since: Option<Duration>,
}

/// The chunks that wait for a seal or a count. Times are since boot.
#[derive(Default)]
pub(super) struct Waiting(BTreeMap<ChunkId, Seen>);

impl Waiting {
    pub fn note(&mut self, chunk: &ChunkState, now: Duration) {
        let id = ChunkId(chunk.chunk);
        if self.0.len() >= WAITING_MAX && !self.0.contains_key(&id) {
            return;
        }

        let state = (chunk.committed, chunk.cut_bytes);
        let seen = self.0.entry(id).or_insert(Seen { state, changed_at: now, sealed_since: None });
        if std::mem::replace(&mut seen.state, state) != state {
            seen.changed_at = now;
        }
        if chunk.phase() == Phase::Sealed {
            seen.sealed_since.get_or_insert(now);
        }
    }

    pub fn chunks(&self) -> u64 {
        self.0.len() as u64
    }

    /// Takes up to `most` chunks that have been unchanged for `after`, or have kept changing for too long.
    /// The newest come first, so that the count of all data after an upgrade delays nothing.
    pub fn take_due(&mut self, now: Duration, after: Duration, most: usize) -> Vec<ChunkId> {
        let is_due = |seen: &Seen| {
            let is_overdue = seen.sealed_since.is_some_and(|since| since + after * COMPACT_PATIENCE <= now);
            seen.changed_at + after <= now || is_overdue
        };
        let due: Vec<_> =
            self.0.iter().rev().filter(|(_, seen)| is_due(seen)).map(|(id, _)| *id).take(most).collect();
        for id in &due {
            self.0.remove(id);
        }
        due
    }
}

/// The union of the ranges that an extent's users need. Beyond [`PARTS_MAX`] it includes the shortest gaps.
#[derive(Default)]
pub(super) struct Parts(Vec<Range<u64>>);

impl Parts {
    pub fn add(&mut self, range: Range<u64>) {
        self.0.push(range);
        if self.0.len() >= 16 * PARTS_MAX {
            self.merge();
        }
    }

    /// In ascending order, and disjoint.
    pub fn into_ranges(mut self) -> Vec<Range<u64>> {
        self.merge();
        self.0
    }

    fn merge(&mut self) {
        self.0.sort_unstable_by_key(|range| range.start);
        let mut gap = 0;
        loop {
            self.0.dedup_by(|next, last| {
                let joins = next.start <= last.end + gap;
                if joins {
                    last.end = last.end.max(next.end);
                }
                joins
            });
            if self.0.len() <= PARTS_MAX {
                return;
            }
            gap = (2 * gap).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn chunk(phase: Phase, live: u64, cut_bytes: u64) -> ChunkState {
        ChunkState {
            phase: phase.into(),
            committed: 64 * MIB,
            live,
            cut_bytes,
            counted_cut_bytes: Some(0),
            ..ChunkState::default()
        }
    }

    #[test]
    fn a_chunk_is_counted_if_that_can_matter() {
        let whole = chunk(Phase::Sealed, 64 * MIB, MIB - 1);
        assert!(!needs_count(&whole));
        assert!(needs_count(&ChunkState { counted_cut_bytes: None, ..whole }), "stored below level 7");
        assert!(needs_count(&chunk(Phase::Sealed, 64 * MIB, MIB)));
        assert!(needs_count(&chunk(Phase::Sealed, 32 * MIB, 1)));
        assert!(!needs_count(&chunk(Phase::Sealed, 0, MIB)));
    }

    #[test]
    fn an_open_chunk_is_sealed_if_it_is_mostly_dead_or_writes_wait() {
        assert!(needs_seal(&chunk(Phase::Open, 64 * MIB, 33 * MIB), false, true));
        assert!(needs_seal(&chunk(Phase::Open, 0, 0), false, true));

        let dense = chunk(Phase::Open, 60 * MIB, 0);
        assert!(!needs_seal(&dense, false, true) && needs_seal(&dense, true, true));

        let from_level_6 = ChunkState { counted_cut_bytes: None, ..dense };
        assert!(!needs_seal(&from_level_6, false, false));
        assert!(needs_seal(&from_level_6, false, true), "its earlier cuts are unknown");
    }

    #[test]
    fn of_chunks_that_keep_changing_only_sealed_ones_become_due() {
        for (phase, expected) in [(Phase::Sealed, Some(60)), (Phase::Open, None)] {
            let mut waiting = Waiting::default();
            let due_at = (0..100).find(|second| {
                let now = Duration::from_secs(*second);
                waiting.note(&chunk(phase, MIB, *second), now);
                !waiting.take_due(now, Duration::from_secs(10), 1).is_empty()
            });
            assert_eq!(due_at, expected);
        }
    }

    #[test]
    fn parts_are_merged_and_the_shortest_gaps_go_first() {
        assert_eq!(Parts(vec![20..30, 0..10, 2..4, 10..12]).into_ranges(), [0..12, 20..30]);

        let pairs = (0..PARTS_MAX as u64).flat_map(|at| [100 * at..100 * at + 1, 100 * at + 4..100 * at + 5]);
        let merged = Parts(pairs.collect()).into_ranges();
        assert_eq!((merged.len(), &merged[1]), (PARTS_MAX, &(100..105)));
    }
}
