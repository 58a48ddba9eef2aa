//! State export: a consistent copy-on-write view of the state, read in pieces while entries continue to be
//! applied.
//!
//! An export walks the keys in order; its cursor is the first unread key. Before a batch changes a key at or
//! above the cursor, the export saves the key's pre-image, and later reads that instead of the store. Only
//! the first change of a key needs this.
//!
//! An absent key has no pre-image. The range from it to the next row is recorded as a gap. Anything that the
//! store later has in a gap is new: it is not looked up on a write, and the export skips it. New inodes, and
//! the names in new directories, are consecutive, so millions of them need only a few gaps.

use crate::state::{Kv, WriteSet, keys};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, ControlFlow};

/// Rows in key order.
pub type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// An export that retains more bytes than this stops pausing, because its memory grows the longer it takes.
const PAUSE_BYTES_MAX: usize = 32 << 20;

/// About what a pre-image takes in memory besides its key and value, and what a gap takes.
const ENTRY_BYTES: usize = 128;

/// The exports that are under way, and the gate that every change of the store goes through.
#[derive(Default)]
pub struct Exports {
    /// By number. Taken before anything is read from or written to the store.
    active: Mutex<BTreeMap<u64, Export>>,
}

#[derive(Default)]
struct Export {
    cursor: Vec<u8>,
    /// Pre-images of keys at or above the cursor.
    kept: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The total size of the keys and values in `kept`.
    kept_bytes: usize,
    /// Ranges that had no rows when the export began, except those in `kept`. Maps each start to its
    /// exclusive end. They do not overlap, and none begins below the cursor.
    gaps: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The state has changed since [`Exports::should_pause`] was last asked.
    changed: bool,
}

/// What reading an export gives.
pub enum Piece {
    Rows(Rows),
    End,
    /// The state was replaced.
    Cancelled,
}

impl Exports {
    fn active(&self) -> MutexGuard<'_, BTreeMap<u64, Export>> {
        self.active.lock()
    }

    /// Begins an export of the state as it is now, under a number of its own.
    pub fn begin(&self, number: u64) {
        self.active().insert(number, Export::new());
    }

    /// Like `begin`, and atomically reads the row `key`, which the export does not include.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn begin_with(&self, kv: &dyn Kv, number: u64, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        // Nothing is applied while it is locked.
        let mut active = self.active();
        let row = kv.get(key)?;
        active.insert(number, Export::new());
        Ok(row)
    }

    /// Ends the export, if it is still under way.
    pub fn end(&self, number: u64) {
        self.active().remove(&number);
    }

    /// Ends whatever exports are under way: the state is about to be replaced.
    pub fn cancel(&self) {
        self.active().clear();
    }

    /// Changes the store.
    ///
    /// # Errors
    /// When the store cannot be read or written.
    pub fn apply(&self, kv: &dyn Kv, writes: WriteSet) -> io::Result<()> {
        let mut active = self.active();
        for export in active.values_mut() {
            export.changed = true;
            for key in writes.keys() {
                export.preserve(kv, key)?;
            }
        }
        kv.absorb(writes)
    }

    /// The next rows of the export, about `max_bytes` of them and at most about twice as many.
    ///
    /// # Errors
    /// When the store cannot be read; that ends the export.
    pub fn next(&self, kv: &dyn Kv, number: u64, max_bytes: usize) -> io::Result<Piece> {
        let mut active = self.active();
        let Some(export) = active.get_mut(&number) else {
            return Ok(Piece::Cancelled);
        };
        export.read(kv, max_bytes).inspect_err(|_| drop(active.remove(&number)))
    }

    /// Whether the export should pause: the state has changed since the last call, and the export retains
    /// little memory.
    pub fn should_pause(&self, number: u64) -> bool {
        let mut active = self.active();
        let Some(export) = active.get_mut(&number) else { return false };
        std::mem::take(&mut export.changed) && export.remembered_bytes() <= PAUSE_BYTES_MAX
    }
}

impl Export {
    fn new() -> Self {
        Self { cursor: keys::everything().0, ..Self::default() }
    }

    fn remembered_bytes(&self) -> usize {
        self.kept_bytes + (self.kept.len() + self.gaps.len()) * ENTRY_BYTES
    }

    /// Saves a key's pre-image before the key is changed.
    fn preserve(&mut self, kv: &dyn Kv, key: &[u8]) -> io::Result<()> {
        let needs_no_pre_image = key < self.cursor.as_slice() || self.is_in_a_gap(key);
        if needs_no_pre_image || self.kept.contains_key(key) {
            return Ok(());
        }
        match kv.get(key)? {
            Some(value) => {
                self.kept_bytes += key.len() + value.len();
                self.kept.insert(key.to_vec(), value);
            }
            None => self.open_gap(kv, key)?,
        }
        Ok(())
    }

    fn is_in_a_gap(&self, key: &[u8]) -> bool {
        let mut before = self.gaps.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().is_some_and(|(_, end)| key < end.as_slice())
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

    fn read(&mut self, kv: &dyn Kv, max_bytes: usize) -> io::Result<Piece> {
        if self.cursor >= keys::everything().1 {
            return Ok(Piece::End);
        }

        let limit = self.end_of_kept(max_bytes);
        let mut rows = BTreeMap::new();
        let mut bytes = 0;
        while bytes < max_bytes && self.cursor < limit {
            let until = self.gaps.keys().next().map_or(&limit, |start| start.min(&limit)).clone();
            let mut reached = None;
            kv.scan(&self.cursor, &until, &mut |key, value| {
                bytes += key.len() + value.len();
                rows.insert(key.to_vec(), value.to_vec());
                reached = (bytes >= max_bytes).then(|| keys::successor(key));
                if reached.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;

            self.cursor = reached.unwrap_or(until);
            // A gap counts like a row, so that a piece takes a bounded time.
            bytes += self.cursor.len();
            self.pass_gap(&limit);
        }

        let later = self.kept.split_off(&self.cursor);
        for (key, value) in std::mem::replace(&mut self.kept, later) {
            self.kept_bytes -= key.len() + value.len();
            rows.insert(key, value);
        }

        // A piece may be empty although more follows: everything in it was new since the export began.
        Ok(Piece::Rows(rows.into_iter().collect()))
    }

    /// The key below which about `max_bytes` of pre-images lie: rows that were removed fill a piece, too.
    fn end_of_kept(&self, max_bytes: usize) -> Vec<u8> {
        let mut bytes = 0;
        let last = self.kept.iter().find(|(key, value)| {
            bytes += key.len() + value.len();
            bytes >= max_bytes
        });
        last.map_or_else(|| keys::everything().1, |(key, _)| keys::successor(key))
    }

    /// Moves the cursor over the gap that begins at it, if one does, but not beyond `limit`.
    fn pass_gap(&mut self, limit: &[u8]) {
        let Some(end) = self.gaps.remove(&self.cursor) else { return };
        if end.as_slice() > limit {
            self.cursor = limit.to_vec();
            self.gaps.insert(self.cursor.clone(), end);
        } else {
            self.cursor = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{MemKv, write_set};
    use proptest::prelude::*;

    fn some_writes() -> impl Strategy<Value = WriteSet> {
        prop::collection::btree_map(
            // Some keys are the successors of others; those of table 0 are not exported.
            (0_u8..4, 0_u8..20, 0_usize..2).prop_map(|(tag, key, more)| [tag, key, 0][..2 + more].to_vec()),
            prop::option::of(prop::collection::vec(any::<u8>(), 0..4)),
            0..8,
        )
        .prop_map(write_set)
    }

    fn rows(kv: &MemKv) -> Rows {
        let (from, to) = keys::everything();
        let mut rows = Rows::new();
        kv.scan(&from, &to, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
        rows
    }

    proptest! {
        #[test]
        fn an_export_shows_the_state_at_its_beginning_whatever_is_written_meanwhile(
            before in prop::collection::vec(some_writes(), 0..8),
            meanwhile in prop::collection::vec((some_writes(), any::<bool>()), 0..40),
            piece in 1_usize..40,
        ) {
            let kv = MemKv::new();
            let exports = Exports::default();
            for writes in before {
                exports.apply(&kv, writes).unwrap();
            }
            let expected = rows(&kv);
            exports.begin(7);
            let mut seen = Rows::new();
            let mut steps = meanwhile.into_iter();
            loop {
                if let Some((writes, pause)) = steps.next() {
                    exports.apply(&kv, writes).unwrap();
                    if pause {
                        continue;
                    }
                }
                match exports.next(&kv, 7, piece).unwrap() {
                    Piece::Rows(rows) => seen.extend(rows),
                    Piece::End => break,
                    Piece::Cancelled => panic!("nobody cancelled it"),
                }
            }
            prop_assert_eq!(seen, expected);
            prop_assert_eq!(exports.active()[&7].remembered_bytes(), 0);
            exports.end(7);
            prop_assert!(exports.active().is_empty());
        }
    }

    fn numbered(tag: u8, numbers: impl IntoIterator<Item = u16>, value: Option<&[u8]>) -> WriteSet {
        let key = |number: u16| [[tag].as_slice(), &number.to_be_bytes()].concat();
        write_set(numbers.into_iter().map(|number| (key(number), value.map(<[u8]>::to_vec))))
    }

    fn pieces(exports: &Exports, kv: &MemKv, number: u64, max_bytes: usize) -> Vec<Rows> {
        let next = || match exports.next(kv, number, max_bytes).unwrap() {
            Piece::Rows(rows) => Some(rows),
            Piece::End => None,
            Piece::Cancelled => panic!("nobody cancelled it"),
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn rows_that_are_new_are_neither_remembered_one_by_one_nor_read() {
        let kv = MemKv::new();
        let exports = Exports::default();
        for tag in [2, 3, 4] {
            exports.apply(&kv, numbered(tag, 0..3, Some(b"old"))).unwrap();
        }

        let expected = rows(&kv);
        exports.begin(1);
        // Sequential keys like inodes, and scattered keys like names.
        for number in 0..5003_u16 {
            let scattered = u16::try_from(u32::from(number + 1) * 1237 % 5003).unwrap();
            exports.apply(&kv, numbered(2, [3 + number], Some(b"new"))).unwrap();
            exports.apply(&kv, numbered(3, [3 + scattered], Some(b"new"))).unwrap();
        }

        let remembered = |export: &Export| (export.kept.len(), export.gaps.len());
        assert_eq!(remembered(&exports.active()[&1]), (0, 2));
        assert_eq!(pieces(&exports, &kv, 1, 100), [expected]);
    }

    #[test]
    fn rows_that_were_removed_come_in_pieces_as_all_others() {
        let kv = MemKv::new();
        let exports = Exports::default();
        exports.apply(&kv, numbered(2, 1..1000, Some(&[7; 97]))).unwrap();
        let expected = rows(&kv);
        exports.begin(1);
        exports.apply(&kv, numbered(2, 1..1000, None)).unwrap();
        // Its gap spans them all.
        exports.apply(&kv, numbered(2, [0], Some(b"new"))).unwrap();
        exports.apply(&kv, numbered(2, 500..1500, Some(b"new"))).unwrap();
        let pieces = pieces(&exports, &kv, 1, 1000);
        assert_eq!(pieces.iter().map(Vec::len).max(), Some(10));
        assert_eq!(pieces.concat(), expected);
    }

    #[test]
    fn an_export_gives_way_to_changes_unless_it_has_much_to_remember() {
        let kv = MemKv::new();
        let exports = Exports::default();
        exports.apply(&kv, numbered(2, 0..40, Some(&vec![7; PAUSE_BYTES_MAX / 32]))).unwrap();
        exports.begin(1);
        assert!(!exports.should_pause(1), "nothing has changed");
        exports.apply(&kv, numbered(2, 0..20, None)).unwrap();
        assert!(exports.should_pause(1));
        assert!(!exports.should_pause(1), "nothing has changed since");
        exports.apply(&kv, numbered(2, 20..40, None)).unwrap();
        assert!(!exports.should_pause(1), "it remembers too much");
        exports.next(&kv, 1, PAUSE_BYTES_MAX / 2).unwrap();
        exports.apply(&kv, numbered(2, [0], Some(b"new"))).unwrap();
        assert!(exports.should_pause(1), "what it has read it has forgotten");
    }

    #[test]
    fn exports_side_by_side_show_each_its_own_beginning() {
        let kv = MemKv::new();
        let exports = Exports::default();
        let write = |value: u8| write_set([(vec![1, 1], Some(vec![value]))]);
        exports.apply(&kv, write(1)).unwrap();
        exports.begin(1);
        exports.apply(&kv, write(2)).unwrap();
        exports.begin(2);
        exports.apply(&kv, write(3)).unwrap();

        let shown = |number| match exports.next(&kv, number, 9).unwrap() {
            Piece::Rows(rows) => rows[0].1[0],
            Piece::End | Piece::Cancelled => panic!("it has a row"),
        };
        assert_eq!((shown(2), shown(1)), (2, 1));

        exports.end(1);
        assert!(matches!(exports.next(&kv, 1, 9).unwrap(), Piece::Cancelled));
        assert!(matches!(exports.next(&kv, 2, 9).unwrap(), Piece::End));
        exports.cancel();
        assert!(matches!(exports.next(&kv, 2, 9).unwrap(), Piece::Cancelled));
    }
}
