//! Undo records: what turns the store's rows back into those of an earlier moment.
//!
//! The first change of a key saves its pre-image. An absent key has none. The range from it to the next row
//! is recorded as a gap, and anything that the store later has there is new. New inodes, and the names in new
//! directories, are consecutive, so millions of them need only a few gaps.

use super::Rows;
use crate::state::{Kv, keys};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, ControlFlow};

/// About what a pre-image takes in memory besides its key and value, and what a gap takes.
const ENTRY_BYTES: usize = 128;

pub type Records = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Default)]
pub struct Undo {
    /// The pre-images.
    kept: Records,
    /// The total size of their keys and values.
    kept_bytes: usize,
    /// Ranges that had no rows, except those in `kept`. Maps each start to its exclusive end. They do not
    /// overlap.
    gaps: Records,
}

fn take_below(records: &mut Records, end: &[u8]) -> Records {
    std::iter::from_fn(|| {
        let first = records.first_entry()?;
        (first.key().as_slice() < end).then(|| first.remove_entry())
    })
    .collect()
}

/// The key below which about `max_bytes` of the records lie.
fn end_of(records: &Records, max_bytes: usize) -> Vec<u8> {
    let mut bytes = 0;
    let last = records.iter().find(|(key, value)| {
        bytes += key.len() + value.len();
        bytes >= max_bytes
    });
    last.map_or_else(|| keys::everything().1, |(key, _)| keys::successor(key))
}

impl Undo {
    pub fn new(kept: Records, gaps: Records) -> Self {
        let kept_bytes = kept.iter().map(|(key, value)| key.len() + value.len()).sum();
        Self { kept, kept_bytes, gaps }
    }

    /// The pre-images and the gaps.
    pub fn records(&self) -> [&Records; 2] {
        [&self.kept, &self.gaps]
    }

    /// About its size in memory.
    pub fn bytes(&self) -> usize {
        self.kept_bytes + (self.kept.len() + self.gaps.len()) * ENTRY_BYTES
    }

    /// Call it before the key is changed.
    pub fn preserve(&mut self, kv: &dyn Kv, key: &[u8]) -> io::Result<()> {
        if self.end_of_gap(key).is_some() || self.kept.contains_key(key) {
            return Ok(());
        }

        let Some(value) = kv.get(key)? else { return self.open_gap(kv, key) };
        self.kept_bytes += key.len() + value.len();
        self.kept.insert(key.to_vec(), value);
        Ok(())
    }

    /// None: the key is in no gap.
    pub fn end_of_gap(&self, key: &[u8]) -> Option<&[u8]> {
        let mut before = self.gaps.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().map(|(_, end)| end.as_slice()).filter(|end| key < *end)
    }

    /// Records the gap from an absent key up to the next row. Merges it with the next gap if they touch.
    fn open_gap(&mut self, kv: &dyn Kv, key: &[u8]) -> io::Result<()> {
        let mut later = self.gaps.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        let mut end = later.next().map_or_else(|| keys::everything().1, |(start, _)| start.clone());
        kv.scan(key, &end.clone(), &mut |row, _| {
            end = row.to_vec();
            ControlFlow::Break(())
        })?;
        let end = self.gaps.remove(&end).unwrap_or(end);
        self.gaps.insert(key.to_vec(), end);
        Ok(())
    }

    /// The key below which about `max_bytes` of pre-images, or of gaps, lie.
    pub fn end_of(&self, max_bytes: usize) -> Vec<u8> {
        // The last gap counts whole.
        let last_gap = end_of(&self.gaps, max_bytes);
        let after_gaps = self.end_of_gap(&last_gap).unwrap_or(last_gap.as_slice());
        end_of(&self.kept, max_bytes).min(after_gaps.to_vec())
    }

    /// Splits off the records for the keys below `end`.
    pub fn take_below(&mut self, end: &[u8]) -> Self {
        let mut taken = Self::new(take_below(&mut self.kept, end), take_below(&mut self.gaps, end));
        self.kept_bytes -= taken.kept_bytes;

        if let Some(last) = taken.gaps.values_mut().next_back().filter(|last| last.as_slice() > end) {
            self.gaps.insert(end.to_vec(), std::mem::replace(last, end.to_vec()));
        }
        taken
    }

    /// Returns what [`Self::take_below`] has split off.
    pub fn put_back(&mut self, taken: Self) {
        self.kept_bytes += taken.kept_bytes;
        self.kept.extend(taken.kept);
        self.gaps.extend(taken.gaps);
    }

    /// Undoes the changes in the rows of its range.
    pub fn revert(self, rows: &mut Rows) {
        if self.bytes() == 0 {
            return;
        }

        rows.retain(|(key, _)| self.end_of_gap(key).is_none() && !self.kept.contains_key(key));
        rows.extend(self.kept);
        // This sort merges two ascending runs in linear time.
        rows.sort();
    }
}
