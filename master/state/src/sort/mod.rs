//! An external merge sort: temporary tables of any size, written in any order and read in ascending order.
//!
//! Two tables are joined by reading one and searching the other with a cursor, which only moves forwards.
//!
//! No call returns an error. After the first failure of the [`Scratch`], all tables drop their writes and end
//! early. **A result is valid only if `Workspace::status` succeeds after it was computed.**

mod record;
mod runs;
mod scratch;

pub(super) use record::{Decode, Encode, Proto, record};
pub(super) use scratch::Workspace;
pub use scratch::{BlockFile, Scratch};

use runs::{Reader, Run, Sorter};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::marker::PhantomData;

/// The keys that a [`Combiner`] keeps in memory.
const COMBINED_MAX: usize = if cfg!(test) { 4 } else { 4096 };

/// Records, sorted by their fields in order. It keeps duplicates. The first read ends the writing.
pub(super) struct Table<T> {
    sorter: RefCell<Sorter>,
    sorted: OnceCell<Option<Run>>,
    encoded: Vec<u8>,
    len: u64,
    records: PhantomData<T>,
}

impl<T: Encode + Decode> Table<T> {
    pub fn new(workspace: &Workspace) -> Self {
        Self {
            sorter: RefCell::new(Sorter::new(workspace)),
            sorted: OnceCell::new(),
            encoded: Vec::new(),
            len: 0,
            records: PhantomData,
        }
    }

    pub fn push(&mut self, record: &T) {
        self.encode(record);
        self.sorter.get_mut().push(&self.encoded);
    }

    /// For a table that keeps the order of its writes. It cannot be searched.
    pub fn append(&mut self, record: &T) {
        self.encode(record);
        self.sorter.get_mut().append(&self.encoded);
    }

    fn encode(&mut self, record: &T) {
        debug_assert!(self.sorted.get().is_none(), "the table has been read");
        self.len += 1;
        self.encoded.clear();
        record.encode(&mut self.encoded);
    }

    pub const fn len(&self) -> u64 {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn read(&self) -> Cursor<T> {
        let run = self.sorted.get_or_init(|| self.sorter.borrow_mut().finish());
        Cursor { reader: Reader::new(run.clone()), decoded: None, prefix: Vec::new() }
    }

    /// Reads the table for the last time. Its space is freed with the cursor.
    pub fn drain(&mut self) -> Cursor<T> {
        let cursor = self.read();
        self.sorted = OnceCell::from(None);
        cursor
    }
}

/// A position in a table. A *prefix* is the first field of a record, or a tuple of its first fields. A search
/// passes all lesser records, so the prefixes of successive searches must not descend.
pub(super) struct Cursor<T> {
    reader: Reader,
    /// The reader's current record, once it has been decoded.
    decoded: Option<T>,
    prefix: Vec<u8>,
}

impl<T: Decode> Cursor<T> {
    pub fn contains(&mut self, prefix: &impl Encode) -> bool {
        if self.reader.current().is_none() {
            return false;
        }

        self.prefix.clear();
        prefix.encode(&mut self.prefix);
        if self.reader.skip_to(&self.prefix) {
            self.decoded = None;
        }
        self.reader.starts_with(&self.prefix)
    }

    /// The first record with the prefix. The cursor stays before it.
    pub fn get(&mut self, prefix: &impl Encode) -> Option<&T> {
        if self.contains(prefix) { self.peek() } else { None }
    }

    /// The records with the prefix. The cursor passes those that are read.
    pub fn group<'c, P: Encode>(&'c mut self, prefix: &P) -> impl Iterator<Item = T> + use<'c, P, T> {
        self.contains(prefix);
        std::iter::from_fn(move || if self.reader.starts_with(&self.prefix) { self.next() } else { None })
    }

    pub fn peek(&mut self) -> Option<&T> {
        let mut bytes = self.reader.current()?;
        Some(self.decoded.get_or_insert_with(|| T::decode(&mut bytes)))
    }
}

impl<T: Encode + Decode> Cursor<T> {
    /// Leaves out the duplicates.
    pub fn distinct(mut self) -> impl Iterator<Item = T> {
        std::iter::from_fn(move || {
            let record = self.next()?;
            self.group(&record).for_each(drop);
            Some(record)
        })
    }
}

impl<T: Decode> Iterator for Cursor<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.peek()?;
        self.reader.advance();
        self.decoded.take()
    }
}

/// Combines the values of each key. Most keys recur soon, so that few records reach the table.
pub(super) struct Combiner<K, V> {
    recent: BTreeMap<K, V>,
    table: Table<(K, V)>,
    /// Associative and commutative, and the default value is its identity.
    combine: fn(V, V) -> V,
}

impl<K: Encode + Decode + Ord, V: Encode + Decode + Copy + Default + PartialEq> Combiner<K, V> {
    pub fn new(workspace: &Workspace, combine: fn(V, V) -> V) -> Self {
        Self { recent: BTreeMap::new(), table: Table::new(workspace), combine }
    }

    pub fn add(&mut self, key: K, value: V) {
        let combined = self.recent.entry(key).or_default();
        *combined = (self.combine)(*combined, value);
        if self.recent.len() >= COMBINED_MAX {
            self.flush();
        }
    }

    fn flush(&mut self) {
        for record in std::mem::take(&mut self.recent) {
            self.table.push(&record);
        }
    }

    /// The keys whose result is not the default value, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = (K, V)> + use<K, V> {
        self.flush();
        let combine = self.combine;
        let mut records = self.table.drain();

        let results = std::iter::from_fn(move || {
            let (key, first) = records.next()?;
            let result = records.group(&key).map(|(_, value)| value).fold(first, combine);
            Some((key, result))
        });
        results.filter(|(_, result)| *result != V::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_table_reads_as_a_sorted_list(
            mut records in vec((220_u64..280, vec(0_u8..3, 0..5)), 0..900),
            wanted in btree_set(210_u64..290, 0..30),
        ) {
            let mut table = Table::new(&Workspace::in_memory());
            records.iter().for_each(|record| table.push(record));
            records.sort();
            prop_assert!(table.read().eq(records.clone()));

            let mut cursor = table.read();
            for number in wanted {
                let group: Vec<_> = records.iter().filter(|record| record.0 == number).cloned().collect();
                prop_assert_eq!(cursor.get(&number), group.first());
                prop_assert!(number.is_multiple_of(2) || cursor.group(&number).eq(group));
            }

            records.dedup();
            prop_assert!(table.drain().distinct().eq(records));
        }

        #[test]
        fn a_combiner_reads_as_a_map(records in vec((0_u64..30, 0_u64..4), 0..300)) {
            let mut combiner = Combiner::new(&Workspace::in_memory(), |a: u64, b| a ^ b);
            let mut model = BTreeMap::new();
            for (key, value) in records {
                combiner.add(key, value);
                *model.entry(key).or_insert(0_u64) ^= value;
            }

            model.retain(|_, value| *value != 0);
            prop_assert!(combiner.drain().eq(model));
        }
    }
}
