//! Gaps: key ranges in which every entry of the tables is deleted, or hidden by a write buffer.
//!
//! A tombstone stays until a compaction joins it with its row. A queue that is scanned from its start would
//! step over all its former rows each time. So a scan records the long stretches that it has crossed, and
//! later scans jump over them. Only a flush adds rows to the tables, so only a flush splits a gap.

use super::buffer::Buffer;
use crate::state::keys::successor;
use crate::state::kv::Key;

const GAPS_MAX: usize = 1024;
/// A flush splits a gap at this many rows. Of the remainder it keeps the part after the last row.
const SPLITS_MAX: usize = 32;

#[derive(Clone)]
pub struct Gap {
    pub from: Key,
    /// Exclusive.
    pub to: Key,
    /// About how many entries a jump saves. The smallest gaps are forgotten first.
    pub entries: u64,
}

/// Disjoint and in key order.
#[derive(Default)]
pub struct Gaps(Vec<Gap>);

impl Gaps {
    pub fn overlapping(&self, from: &[u8], to: &[u8]) -> &[Gap] {
        let rest = &self.0[self.0.partition_point(|gap| *gap.to <= *from)..];
        &rest[..rest.partition_point(|gap| *gap.from < *to)]
    }

    /// These gaps and a new one, which absorbs those that it touches.
    pub fn with(&self, mut new: Gap) -> Self {
        let mut gaps = Vec::with_capacity(self.0.len() + 1);
        for gap in &self.0 {
            if gap.to < new.from || new.to < gap.from {
                gaps.push(gap.clone());
            } else {
                new.from = new.from.min(gap.from.clone());
                new.to = new.to.max(gap.to.clone());
                new.entries += gap.entries;
            }
        }

        forget_smallest(&mut gaps);
        gaps.insert(gaps.partition_point(|gap| gap.from < new.from), new);
        Self(gaps)
    }

    /// What remains of these gaps once the tables have a buffer's rows.
    pub fn after_flush(&self, buffer: &Buffer) -> Self {
        let rows = buffer.rows();
        let mut gaps = Vec::new();
        for gap in &self.0 {
            let inside = rows.range::<Key, _>(&gap.from..&gap.to);
            let mut added = inside.filter_map(|(key, versions)| versions.newest().map(|_| key));

            let mut parts = Vec::new();
            let mut from = gap.from.clone();
            for key in added.by_ref().take(SPLITS_MAX) {
                parts.push((from, key.clone()));
                from = successor(key).into();
            }
            parts.push((added.next_back().map_or(from, |last| successor(last).into()), gap.to.clone()));

            let entries = gap.entries / parts.len() as u64;
            parts.retain(|(from, to)| from < to);
            gaps.extend(parts.into_iter().map(|(from, to)| Gap { from, to, entries }));
        }

        forget_smallest(&mut gaps);
        Self(gaps)
    }
}

fn forget_smallest(gaps: &mut Vec<Gap>) {
    if gaps.len() >= GAPS_MAX {
        gaps.sort_unstable_by_key(|gap| std::cmp::Reverse(gap.entries));
        gaps.truncate(GAPS_MAX / 2);
        gaps.sort_unstable_by(|one, other| one.from.cmp(&other.from));
    }
}
