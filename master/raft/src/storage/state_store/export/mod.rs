//! State export: a consistent view of the state, read in pieces while entries continue to be applied.
//!
//! An export walks the keys in order; its cursor is the first unread key. If the engine has views, it reads
//! one. Otherwise it reads the live store, and undoes in each piece what has changed since it began
//! (`undo.rs`). Undo records beyond a fixed size move to temporary files (`spill.rs`).

mod spill;
mod undo;

use crate::state::{Kv, WriteSet, keys};
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel};
use parking_lot::{Mutex, MutexGuard};
use spill::Run;
use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use undo::Undo;

/// Rows in key order.
pub type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The undo records that an export keeps in memory.
const MEMORY_BYTES: usize = 16 << 20;
/// For each byte that an entry adds to them, so many of the earlier ones go to a temporary file.
const SPILL_RATIO: usize = 4;

static SPILL_FAILED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

/// The exports that are under way, and the gate that every change of the store goes through.
pub struct Exports {
    /// By number. Held while the store is written, but not while an export scans it.
    active: Mutex<BTreeMap<u64, Export>>,
    /// For temporary files. None with simulated storage.
    dir: Option<PathBuf>,
    reserve: Arc<DiskReserve>,
    memory_bytes: usize,
}

#[derive(Default)]
struct Export {
    cursor: Vec<u8>,
    /// With it, there is nothing to undo.
    view: Option<Arc<dyn Kv>>,
    /// The latest changes at or above the cursor.
    undo: Undo,
    /// The earlier ones, oldest first.
    runs: Vec<Run>,
    /// The state has changed since [`Exports::should_pause`] was last asked.
    changed: bool,
}

/// What reading an export gives.
pub enum Piece {
    /// It may be empty although more follows.
    Rows(Rows),
    End,
    /// The state was replaced.
    Cancelled,
}

impl Exports {
    pub fn new(dir: Option<PathBuf>, reserve: Arc<DiskReserve>) -> Self {
        Self { active: Mutex::default(), dir, reserve, memory_bytes: MEMORY_BYTES }
    }

    fn active(&self) -> MutexGuard<'_, BTreeMap<u64, Export>> {
        self.active.lock()
    }

    /// Begins an export of a view, or else of the state as it is now, under a number of its own.
    pub fn begin(&self, number: u64, view: Option<Arc<dyn Kv>>) {
        self.active().insert(number, Export::new(view));
    }

    /// Like `begin`, and atomically reads the row `key`, which the export does not include.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn begin_with(
        &self,
        kv: &dyn Kv,
        number: u64,
        view: Option<Arc<dyn Kv>>,
        key: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        // Nothing is applied while it is locked.
        let mut active = self.active();
        let row = view.as_deref().map_or_else(|| kv.get(key), |view| view.get(key))?;
        active.insert(number, Export::new(view));
        Ok(row)
    }

    /// Ends the export, if it is still under way.
    pub fn end(&self, number: u64) {
        // Its files are freed without the lock.
        let _ended = self.active().remove(&number);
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
            if export.view.is_some() {
                continue;
            }

            let bytes_before = export.undo.bytes();
            for key in writes.keys() {
                export.preserve(kv, key)?;
            }
            let added = export.undo.bytes().saturating_sub(bytes_before);

            if export.undo.bytes() > self.memory_bytes {
                export.runs.push(Run::new(std::mem::take(&mut export.undo)));
            }
            self.spill(export, added * SPILL_RATIO);
        }
        kv.absorb(writes)
    }

    /// Moves about `bytes` of undo records to temporary files. Without room they stay in memory: neither the
    /// entry that is being applied nor a checkpoint, which frees space, may fail. A full disk soon stops
    /// further changes.
    fn spill(&self, export: &mut Export, bytes: usize) {
        let Some(dir) = &self.dir else { return };
        let Some(run) = export.runs.iter_mut().find(|run| run.unwritten_bytes() > 0) else { return };
        if !self.reserve.has(run.unwritten_bytes() as u64) {
            return;
        }

        if let Err(error) = run.spill(dir, bytes)
            && let Some(suppressed) = SPILL_FAILED.now()
        {
            tracing::warn!(
                %error,
                suppressed,
                "cannot write a temporary file; an export uses memory instead"
            );
        }
    }

    /// The next rows of the export, about `max_bytes` of them, and more where rows were removed. An export
    /// has one reader.
    ///
    /// # Errors
    /// When the store or a temporary file cannot be read; that ends the export.
    pub fn next(&self, kv: &dyn Kv, number: u64, max_bytes: usize) -> io::Result<Piece> {
        self.read(kv, number, max_bytes).inspect_err(|_| self.end(number))
    }

    fn read(&self, kv: &dyn Kv, number: u64, max_bytes: usize) -> io::Result<Piece> {
        let active = self.active();
        let Some(export) = active.get(&number) else { return Ok(Piece::Cancelled) };
        if export.cursor >= keys::everything().1 {
            return Ok(Piece::End);
        }

        let from = export.first_to_scan().to_vec();
        let to = export.limit(max_bytes);
        let view = export.view.clone();
        drop(active);

        // The cursor stays meanwhile, so whatever changes during the scan gets an undo record.
        let scanned = match &view {
            Some(view) => scan(&**view, &from, to, max_bytes),
            None => scan(kv, &from, to, max_bytes),
        };

        let mut active = self.active();
        let Some(export) = active.get_mut(&number) else { return Ok(Piece::Cancelled) };
        let (rows, reached) = scanned?;
        export.advance(rows, reached, max_bytes).map(Piece::Rows)
    }

    /// Whether exports have temporary files while the disk is short of space.
    pub fn hold_needed_space(&self) -> bool {
        self.reserve.level() != SpaceLevel::Plenty && self.active().values().any(|one| !one.runs.is_empty())
    }

    /// Whether the export should pause: the state has changed since the last call, and the undo records,
    /// which grow the longer it takes, still fit into memory.
    pub fn should_pause(&self, number: u64) -> bool {
        let mut active = self.active();
        let Some(export) = active.get_mut(&number) else { return false };
        std::mem::take(&mut export.changed) && export.runs.is_empty()
    }
}

/// About `max_bytes` of rows, and the key below which they are complete.
fn scan(kv: &dyn Kv, from: &[u8], to: Vec<u8>, max_bytes: usize) -> io::Result<(Rows, Vec<u8>)> {
    let mut rows = Rows::new();
    let mut bytes = 0;
    if from < to.as_slice() {
        kv.scan(from, &to, &mut |key, value| {
            bytes += key.len() + value.len();
            rows.push((key.to_vec(), value.to_vec()));
            if bytes >= max_bytes { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }

    let reached = rows.last().filter(|_| bytes >= max_bytes).map_or(to, |(key, _)| keys::successor(key));
    Ok((rows, reached))
}

impl Export {
    fn new(view: Option<Arc<dyn Kv>>) -> Self {
        Self { cursor: keys::everything().0, view, ..Self::default() }
    }

    fn preserve(&mut self, kv: &dyn Kv, key: &[u8]) -> io::Result<()> {
        if key < self.cursor.as_slice() { Ok(()) } else { self.undo.preserve(kv, key) }
    }

    /// The cursor, or the end of a gap at it.
    fn first_to_scan(&self) -> &[u8] {
        let undos = self.runs.iter().map(|run| &run.block).chain([&self.undo]);
        undos.filter_map(|undo| undo.end_of_gap(&self.cursor)).max().unwrap_or(self.cursor.as_slice())
    }

    /// The key below which all undo records are in memory, and fill about one piece.
    fn limit(&self, max_bytes: usize) -> Vec<u8> {
        let own = self.undo.end_of(max_bytes);
        self.runs.iter().map(|run| &run.end).fold(&own, Ord::min).clone()
    }

    /// Turns the store's rows from the cursor up to `reached` into those of the export.
    fn advance(&mut self, mut rows: Rows, reached: Vec<u8>, max_bytes: usize) -> io::Result<Rows> {
        self.cursor = reached.min(self.limit(max_bytes));
        rows.truncate(rows.partition_point(|(key, _)| *key < self.cursor));

        self.undo.take_below(&self.cursor).revert(&mut rows);
        for run in self.runs.iter_mut().rev() {
            run.take_below(&self.cursor)?.revert(&mut rows);
        }
        self.runs.retain(|run| !run.is_spent());
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::kv::{Each, Skip};
    use crate::state::{MemKv, write_set};
    use proptest::prelude::*;

    fn exports(memory_bytes: usize) -> Exports {
        Exports {
            memory_bytes,
            ..Exports::new(Some(std::env::temp_dir()), Arc::new(DiskReserve::unlimited()))
        }
    }

    /// Applies writes at the start of a scan, when the export has chosen its range.
    struct Racing<'r>(&'r Exports, &'r MemKv, Option<WriteSet>);

    impl Kv for Racing<'_> {
        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.1.get(key)
        }
        fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
            self.0.apply(self.1, self.2.clone().unwrap_or_default())?;
            self.1.scan(from, to, each)
        }
        fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
            self.1.last(from, to, skip)
        }
        fn apply(&self, writes: &WriteSet) -> io::Result<()> {
            self.1.apply(writes)
        }
        fn flush(&self) -> io::Result<()> {
            self.1.flush()
        }
        fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
            self.1.freeze(look);
        }
    }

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
            memory_bytes in 0_usize..4000,
        ) {
            let kv = MemKv::new();
            let exports = exports(memory_bytes);
            for writes in before {
                exports.apply(&kv, writes).unwrap();
            }
            let expected = rows(&kv);
            exports.begin(7, None);
            let mut seen = Rows::new();
            let mut steps = meanwhile.into_iter();
            loop {
                if let Some((writes, pause)) = steps.next() {
                    exports.apply(&kv, writes).unwrap();
                    if pause {
                        continue;
                    }
                }
                prop_assert!(exports.active()[&7].undo.bytes() <= memory_bytes);

                let racing = Racing(&exports, &kv, steps.next().map(|(writes, _)| writes));
                match exports.next(&racing, 7, piece).unwrap() {
                    Piece::Rows(rows) => seen.extend(rows),
                    Piece::End => break,
                    Piece::Cancelled => panic!("nobody cancelled it"),
                }
            }
            prop_assert_eq!(seen, expected);
            prop_assert_eq!(exports.active()[&7].undo.bytes(), 0);
            prop_assert!(exports.active()[&7].runs.is_empty());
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
        let exports = exports(MEMORY_BYTES);
        for tag in [2, 3, 4] {
            exports.apply(&kv, numbered(tag, 0..3, Some(b"old"))).unwrap();
        }

        let expected = rows(&kv);
        exports.begin(1, None);
        // Sequential keys like inodes, and scattered keys like names.
        for number in 0..5003_u16 {
            let scattered = u16::try_from(u32::from(number + 1) * 1237 % 5003).unwrap();
            exports.apply(&kv, numbered(2, [3 + number], Some(b"new"))).unwrap();
            exports.apply(&kv, numbered(3, [3 + scattered], Some(b"new"))).unwrap();
        }

        assert_eq!(exports.active()[&1].undo.records().map(BTreeMap::len), [0, 2]);
        let pieces = pieces(&exports, &kv, 1, 100);
        assert_eq!(pieces.len(), 3, "each gap ends one piece");
        assert_eq!(pieces.concat(), expected);
    }

    #[test]
    fn each_entry_spills_in_proportion_to_its_own_rows() {
        const ROW_BYTES: usize = 1000;
        const LIMIT: usize = 100 * ROW_BYTES;

        let kv = MemKv::new();
        let exports = exports(LIMIT);
        exports.apply(&kv, numbered(2, 0..1000, Some(&[7; ROW_BYTES]))).unwrap();
        let expected = rows(&kv);
        exports.begin(1, None);

        let in_memory = || {
            let active = exports.active();
            active[&1].undo.bytes() + active[&1].runs.iter().map(Run::unwritten_bytes).sum::<usize>()
        };
        for number in 0..1000 {
            let before = in_memory();
            exports.apply(&kv, numbered(2, [number], None)).unwrap();
            assert!(before.saturating_sub(in_memory()) < 8 * ROW_BYTES);
            assert!(in_memory() < LIMIT + 2 * ROW_BYTES);
        }
        assert_eq!(pieces(&exports, &kv, 1, LIMIT).concat(), expected);
    }

    #[test]
    fn records_that_cannot_be_written_stay_in_memory() {
        let kv = MemKv::new();
        let exports = Exports { dir: Some("/no/such/directory".into()), ..exports(1000) };
        exports.apply(&kv, numbered(2, 0..100, Some(b"old"))).unwrap();
        let expected = rows(&kv);

        exports.begin(1, None);
        (0..100).for_each(|number| exports.apply(&kv, numbered(2, [number], None)).unwrap());
        assert_eq!(pieces(&exports, &kv, 1, 100).concat(), expected);
    }

    #[test]
    fn a_view_needs_no_undo_records() {
        let kv = MemKv::new();
        let view = MemKv::new();
        view.apply(&numbered(2, 0..50, Some(b"old"))).unwrap();
        let expected = rows(&view);

        let exports = exports(0);
        let header = exports.begin_with(&kv, 1, Some(Arc::new(view)), &[2, 0, 0]).unwrap();
        assert_eq!(header.unwrap(), b"old");
        exports.apply(&kv, numbered(2, 0..99, Some(b"new"))).unwrap();
        assert!(exports.should_pause(1));
        assert_eq!(pieces(&exports, &kv, 1, 100).concat(), expected);
    }

    #[test]
    fn rows_that_were_removed_come_in_pieces_as_all_others() {
        let kv = MemKv::new();
        let exports = exports(MEMORY_BYTES);
        exports.apply(&kv, numbered(2, 1..1000, Some(&[7; 97]))).unwrap();
        let expected = rows(&kv);
        exports.begin(1, None);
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
        let exports = exports(MEMORY_BYTES);
        exports.apply(&kv, numbered(2, 0..40, Some(&vec![7; MEMORY_BYTES / 32]))).unwrap();
        exports.begin(1, None);
        assert!(!exports.should_pause(1), "nothing has changed");
        exports.apply(&kv, numbered(2, 0..20, None)).unwrap();
        assert!(exports.should_pause(1));
        assert!(!exports.should_pause(1), "nothing has changed since");
        exports.apply(&kv, numbered(2, 20..40, None)).unwrap();
        assert!(!exports.should_pause(1), "it remembers too much");
        pieces(&exports, &kv, 1, MEMORY_BYTES);
        exports.apply(&kv, numbered(2, [0], Some(b"new"))).unwrap();
        assert!(exports.should_pause(1), "what it has read it has forgotten");
    }

    #[test]
    fn exports_side_by_side_show_each_its_own_beginning() {
        let kv = MemKv::new();
        let exports = exports(MEMORY_BYTES);
        let write = |value: u8| write_set([(vec![1, 1], Some(vec![value]))]);
        exports.apply(&kv, write(1)).unwrap();
        exports.begin(1, None);
        exports.apply(&kv, write(2)).unwrap();
        exports.begin(2, None);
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
