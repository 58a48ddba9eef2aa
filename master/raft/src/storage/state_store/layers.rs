//! The memtable's rows, in layers that readers share. No I/O.
//!
//! A reader keeps the layers that it began with, so it needs no lock while it waits for the disk. Writes go
//! on top of them. Without such a reader, each write is merged at once.

use crate::state::WriteSet;
use crate::state::kv::Write;
use smallvec::SmallVec;
use std::sync::Arc;

/// Inserting or copying this many rows takes some milliseconds, for which new readers would wait.
pub const MANY_ROWS: usize = 10_000;

/// Both lists have the oldest layer first.
#[derive(Clone, Default)]
pub struct Layers {
    /// The rows applied since the last flush began.
    pub active: Vec<Arc<WriteSet>>,
    pub flushing: Vec<Arc<WriteSet>>,
    /// Shared by all readers that began since then.
    pub epoch: Arc<()>,
}

pub fn row_bytes(key_length: usize, value: &Write) -> u64 {
    (key_length + value.as_ref().map_or(0, Vec::len)) as u64
}

pub fn row_count(layers: &[Arc<WriteSet>]) -> u64 {
    layers.iter().map(|layer| layer.len() as u64).sum()
}

/// The newest write of each key.
pub fn merged(layers: &[Arc<WriteSet>]) -> Arc<WriteSet> {
    let mut all = layers.first().cloned().unwrap_or_default();
    for layer in layers.iter().skip(1) {
        Arc::make_mut(&mut all).extend(WriteSet::clone(layer));
    }
    all
}

impl Layers {
    pub fn newest_first(&self) -> SmallVec<&WriteSet, 4> {
        self.flushing.iter().chain(&self.active).rev().map(|layer| &**layer).collect()
    }

    /// Adds writes. Returns the bytes of the rows that it has dropped for newer ones.
    pub fn push(&mut self, mut top: WriteSet) -> u64 {
        let mut dropped = 0;
        while let Some(below) = self.active.pop_if(|below| should_merge(&top, below)) {
            for (key, value) in std::mem::replace(&mut top, Arc::unwrap_or_clone(below)) {
                let key_length = key.len();
                dropped += top.insert(key, value).map_or(0, |old| row_bytes(key_length, &old));
            }
        }

        if !top.is_empty() {
            self.active.push(Arc::new(top));
        }
        dropped
    }
}

/// A layer in use is copied only for one of a similar size, which keeps both the layers and the copies few.
fn should_merge(top: &WriteSet, below: &Arc<WriteSet>) -> bool {
    let is_in_use = Arc::strong_count(below) > 1;
    top.len() < MANY_ROWS && (!is_in_use || below.len() <= MANY_ROWS.min(2 * top.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::write_set;

    fn rows(number: u8) -> WriteSet {
        write_set([(vec![0], Some(vec![number])), (vec![1, number], None)])
    }

    #[test]
    fn readers_keep_their_rows_and_the_layers_stay_few() {
        let mut layers = Layers::default();
        let mut readers = Vec::new();
        let mut expected = WriteSet::new();
        let mut dropped = 0;
        for number in 0..200 {
            dropped += layers.push(rows(number));
            expected.extend(rows(number));
            readers.push((layers.clone(), expected.clone()));
            assert!(layers.active.len() <= 8);
        }
        for (reader, expected) in readers {
            assert_eq!(*merged(&reader.active), expected);
            assert_eq!(reader.newest_first()[0].first_key_value(), expected.first_key_value());
        }

        dropped += layers.push(rows(200));
        assert_eq!((layers.active.len(), dropped), (1, 200 * 2));
    }
}
