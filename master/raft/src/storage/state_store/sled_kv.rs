//! The sled backend: an on-disk copy of the state that can always be rebuilt from a checkpoint and the log.
//!
//! After a kill sled has each batch completely or not at all. The last batches may be missing; the log has them.
//! `sled_trust.rs` decides whether a start may use the store.

use super::cache_stats::{CacheHits, Watch};
use super::long_rows::{self, LongRows};
use super::redo_journal;
use super::sled_trust::{self, RebuildReason};
use crate::state::kv::{Each, EachKey, Key, Skip, Write};
use crate::state::{Kv, WriteSet};
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel};
use dfs_env::disk::{OpenMode, RealDisk};
use dfs_env::{Disk, DiskFile};
use parking_lot::RwLock;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

/// The size of the parts in which sled receives a batch from the redo journal, and the longest batch that a
/// nearly full disk takes without that journal.
const PART_ROWS: usize = 500;
/// This row exists while a batch goes in row by row. At a damaged record near the end of its log, sled silently
/// drops the rest, which may be part of such a batch. The key lies between the state's and those of pieces.
const INCOMPLETE: &[u8] = &[u8::MAX];
/// How much sled's file grows for each byte of a row, and for each row besides. After some changes sled
/// rewrites a whole page, including its unchanged rows.
const OF_A_BYTE: u64 = 3;
const OF_A_ROW: u64 = 384;
/// What sled writes besides on its own: the buffer that it is filling.
const OWN_BYTES: u64 = 512 << 10;
/// sled releases its files on its own threads, shortly after the last handle is dropped. The timeout for
/// that, and the polling interval.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct Opened {
    db: sled::Db,
    /// sled's main file.
    file: Arc<dyn DiskFile>,
    ends: Ends,
    long_rows: LongRows,
    generation: u64,
}

impl Opened {
    /// Writes one row, but not atomically if it is long.
    fn write(&self, key: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        let mut sink = |key: &[u8], value: Option<&[u8]>| match value {
            Some(value) => self.db.insert(key, value).map(drop),
            None => self.db.remove(key).map(drop),
        };
        self.long_rows.split(&self.db, key, value, &mut sink).map_err(sled_error)
    }

    /// Runs writes that are consistent only together.
    fn mark_incomplete_during(&self, writes: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.db.insert(INCOMPLETE, &[]).map_err(sled_error)?;
        writes()?;
        self.db.remove(INCOMPLETE).map(drop).map_err(sled_error)
    }

    /// The whole value of a row, from what sled has under its key.
    fn value<'v>(&self, key: &[u8], stored: &'v [u8]) -> io::Result<Cow<'v, [u8]>> {
        long_rows::join(&self.db, key, stored).map_err(sled_error)
    }
}

/// An upper bound for the keys of each table, by the table's first byte. Lookups beyond it skip sled. Most
/// misses lie there: the stored response of a new request, attributes of a recently created inode, any key of
/// an empty table.
struct Ends(RwLock<BTreeMap<u8, Vec<u8>>>);

impl Ends {
    /// Raises the bounds for rows that are about to be written, so that lookups find them. Returns the rows
    /// that sled needs.
    fn admit<'r>(&self, rows: impl IntoIterator<Item = (&'r Key, &'r Write)>) -> Vec<(&'r Key, &'r Write)> {
        let mut ends = self.0.write();
        let mut needed = Vec::new();
        for (key, value) in rows {
            if let Some(table) = key.first().copied().filter(|_| is_past_end(&ends, key)) {
                if value.is_none() {
                    // The row was created and removed before it reached sled.
                    continue;
                }
                ends.insert(table, key.to_vec());
            }
            needed.push((key, value));
        }
        needed
    }

    /// Reads the current bounds from the store.
    fn of(db: &sled::Db) -> io::Result<Self> {
        let mut ends = BTreeMap::new();
        let mut last = db.last().map_err(sled_error)?;
        while let Some((key, _value)) = last {
            let Some(table) = key.first().copied() else { break };
            ends.insert(table, key.to_vec());
            last = db.get_lt([table]).map_err(sled_error)?;
        }
        Ok(Self(RwLock::new(ends)))
    }

    /// Whether the range between two keys is certainly empty.
    fn is_range_empty(&self, from: &[u8], to: &[u8]) -> bool {
        let Some(table) = from.first().copied() else { return false };
        let is_one_table =
            to.first() == Some(&table) || table.checked_add(1).is_some_and(|next| to == [next]);
        is_one_table && is_past_end(&self.0.read(), from)
    }
}

/// Whether a key is beyond the end of its table.
fn is_past_end(ends: &BTreeMap<u8, Vec<u8>>, key: &[u8]) -> bool {
    key.first().is_some_and(|table| ends.get(table).is_none_or(|end| end.as_slice() < key))
}

/// A [`Kv`] in a directory.
pub struct SledKv {
    dir: PathBuf,
    cache_bytes: u64,
    /// None once closed.
    opened: RwLock<Option<Opened>>,
    reads: Watch,
}

fn sled_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        damaged @ (sled::Error::Corruption { .. } | sled::Error::ReportableBug(_)) => {
            let text = damaged.to_string().replace('\n', " ");
            io::Error::new(io::ErrorKind::InvalidData, format!("state store: its files are damaged: {text}"))
        }
        other => io::Error::other(format!("state store: {other}")),
    }
}

/// Whether a failure to open the store may mean that it is open elsewhere. sled gives its lock error this
/// kind, which no error of the operating system has.
fn may_be_locked(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(error) if error.kind() == io::ErrorKind::Other)
}

/// Catches panics: sled asserts on its files' contents, and a damaged file must cause a rebuild, not end the
/// process.
fn catch_panic<T>(act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    std::panic::catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::InvalidData, "state store: its files are damaged"))
    })
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the state store is closed")
}

impl SledKv {
    /// Opens the store. The inner result is `Err(reason)` if the store is missing or untrusted. It is then
    /// empty and must be filled with [`SledKv::replace`].
    ///
    /// # Errors
    /// When the directory cannot be worked with at all.
    pub fn open(dir: &Path, cache_bytes: u64) -> io::Result<(Self, Result<(), RebuildReason>)> {
        let usable = sled_trust::read(&RealDisk, dir)?;
        let store =
            Self { dir: dir.to_owned(), cache_bytes, opened: RwLock::new(None), reads: Watch::default() };
        if let Ok(generation) = usable {
            // The replay of the journal may store rows in pieces.
            store.mark_in_use(generation)?;
        }

        let opened = usable.and_then(|generation| {
            if !store.path(generation).is_dir() {
                return Err(RebuildReason::NoDirectory);
            }
            let opened = store.open_generation(generation)?;
            store.finish(&opened)?;
            Ok(opened)
        });

        let (opened, usable) = match opened {
            Ok(opened) => (opened, Ok(())),
            Err(reason) => {
                // `STATE` names a new store only once it is filled, so that a crash before that leaves no
                // empty store trusted. The old one goes first, because its space may be needed.
                store.remove_all_but(0)?;
                store.mark_in_use(0)?;
                (store.open_generation(1)?, Err(reason))
            }
        };
        store.remove_all_but(opened.generation)?;

        *store.opened.write() = Some(opened);
        Ok((store, usable))
    }

    fn path(&self, generation: u64) -> PathBuf {
        self.dir.join(format!("state-{generation}"))
    }

    fn open_generation(&self, generation: u64) -> io::Result<Opened> {
        let path = self.path(generation).join("db");
        fs::create_dir_all(self.path(generation))?;
        create_with_first_block(&path)?;

        let config = sled::Config::new()
            .path(self.path(generation))
            .cache_capacity(self.cache_bytes)
            .flush_every_ms(Some(1000));
        let deadline = Instant::now() + RELEASE_TIMEOUT;

        let db = loop {
            match catch_panic(|| Ok(config.open()))? {
                Err(error) if may_be_locked(&error) && Instant::now() < deadline => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                opened => break opened.map_err(sled_error)?,
            }
        };

        let ends = catch_panic(|| Ends::of(&db))?;
        let long_rows = catch_panic(|| LongRows::of(&db).map_err(sled_error))?;
        let file = RealDisk.open(&path, OpenMode::Write)?;
        Ok(Opened { db, file, ends, long_rows, generation })
    }

    /// Replays the redo journal, to complete a batch that a kill interrupted.
    fn finish(&self, opened: &Opened) -> io::Result<()> {
        let dir = self.path(opened.generation);
        let writes = redo_journal::find(&RealDisk, &dir)?;
        if !writes.is_empty() {
            catch_panic(|| take_in_parts(opened, &writes, &mut |_| {}))?;
        } else if catch_panic(|| opened.db.contains_key(INCOMPLETE).map_err(sled_error))? {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its last batch is incomplete"));
        }
        redo_journal::remove(&RealDisk, &dir)
    }

    fn remove_all_but(&self, generation: u64) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let is_state = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("state-"));
            if is_state && path != self.path(generation) {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(())
    }

    fn mark_in_use(&self, generation: u64) -> io::Result<()> {
        sled_trust::mark_in_use(&RealDisk, &self.dir, generation)
    }

    fn with<T>(&self, act: impl FnOnce(&sled::Db) -> io::Result<T>) -> io::Result<T> {
        self.with_opened(|opened| act(&opened.db))
    }

    /// Runs a read, and samples it for the cache statistics.
    fn sampled_read<T>(&self, read: impl FnOnce(&Opened) -> io::Result<T>) -> io::Result<T> {
        self.reads.of(|| self.with_opened(read))
    }

    /// Visits the rows of a range as sled has them, without the further pieces of long values.
    fn scan_stored(
        &self,
        from: &[u8],
        to: &[u8],
        mut each: impl FnMut(&Opened, &[u8], &[u8]) -> io::Result<ControlFlow<()>>,
    ) -> io::Result<()> {
        let to = long_rows::below_pieces(to);
        if from >= to {
            return Ok(());
        }

        self.sampled_read(|opened| {
            if opened.ends.is_range_empty(from, to) {
                return Ok(());
            }
            for row in opened.db.range(from..to) {
                let (key, stored) = row.map_err(sled_error)?;
                if each(opened, &key, &stored)?.is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    /// The cache hits among the sampled lookups.
    pub fn cache_hits(&self) -> CacheHits {
        self.reads.hits()
    }

    fn with_opened<T>(&self, act: impl FnOnce(&Opened) -> io::Result<T>) -> io::Result<T> {
        let result = {
            let opened = self.opened.read();
            let opened = opened.as_ref().ok_or_else(closed)?;
            catch_panic(|| act(opened))
        };
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            // The next start builds it again.
            self.mark_for_rebuild();
        }
        result
    }

    /// Replaces all rows. Until it returns, a restart would find the old ones.
    ///
    /// # Errors
    /// When a row cannot be read or written; then the old rows remain.
    pub fn replace(&self, rows: &mut dyn Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>) -> io::Result<()> {
        let next = {
            let opened = self.opened.read();
            opened.as_ref().ok_or_else(closed)?.generation + 1
        };
        if self.path(next).exists() {
            fs::remove_dir_all(self.path(next))?;
        }

        let fresh = self.open_generation(next)?;
        // Row by row, for the reason given at `take_in_parts`.
        fresh.mark_incomplete_during(|| {
            for row in rows {
                let (key, value) = row?;
                fresh.write(&key, Some(&value))?;
            }
            Ok(())
        })?;

        // Flush to the page cache, so that a kill loses no part of a store that `STATE` calls complete.
        fresh.db.flush().map_err(sled_error)?;
        let fresh = Opened { ends: catch_panic(|| Ends::of(&fresh.db))?, ..fresh };
        self.mark_in_use(next)?;

        let old = self.opened.write().replace(fresh);
        drop(old);
        self.remove_all_but(next)
    }

    /// Marks the store as failed, so that the next start rebuilds it.
    pub fn mark_for_rebuild(&self) {
        if self.opened.read().is_none() {
            // The store is closed and refused a late call. That is not a failure.
            return;
        }
        self.note_failure();
    }

    fn note_failure(&self) {
        // A store without `STATE` is not trusted either, and removing the file needs no free space.
        let marked = self.mark_in_use(0).or_else(|_| fs::remove_file(self.dir.join(sled_trust::FILE)));
        if let Err(error) = marked {
            tracing::error!(%error, "cannot record that the state store has failed");
        }
    }

    /// Preallocates blocks in sled's file for `rows` unwritten rows that total `bytes`.
    ///
    /// # Errors
    /// `StorageFull` when there is no space for them.
    pub fn hold(&self, disk_reserve: &DiskReserve, rows: u64, bytes: u64) -> io::Result<()> {
        self.with_opened(|opened| {
            let growth = OWN_BYTES + rows * OF_A_ROW + bytes * OF_A_BYTE;
            // Leave some free space for the log.
            disk_reserve.hold_ahead(&*opened.file, growth, SpaceLevel::Short)
        })
    }

    /// [`Kv::apply`] that reports to `taken` how many rows are written so far. It blocks readers only if the
    /// disk is nearly full.
    ///
    /// # Errors
    /// As that.
    pub fn apply_in_parts(
        &self,
        writes: &WriteSet,
        is_nearly_full: bool,
        taken: &mut dyn FnMut(usize),
    ) -> io::Result<()> {
        let applied = self.with_opened(|opened| {
            if is_nearly_full && writes.len() <= PART_ROWS {
                return take(opened, writes);
            }

            let dir = self.path(opened.generation);
            // Flush first: a kill must not lose earlier batches and keep the journal.
            opened.db.flush().map_err(sled_error)?;

            if let Err(error) = redo_journal::put(&RealDisk, &dir, writes) {
                tracing::debug!(%error, "cannot write the redo journal; applying the batch in one step");
                // Usually the disk is full by now, and in the flush sled may have truncated its file and
                // released the blocks preallocated for the batch. The callback reserves space again.
                taken(0);
                return take(opened, writes);
            }

            take_in_parts(opened, writes, taken)?;
            redo_journal::remove(&RealDisk, &dir)
        });

        // A failed batch may be partly applied.
        applied.inspect_err(|_| self.mark_for_rebuild())
    }

    /// Flushes, fsyncs and closes the store, so that even a power loss leaves it usable.
    ///
    /// # Errors
    /// When that fails; the store is closed all the same, and built again at the next start if the machine
    /// restarts.
    pub fn close(&self) -> io::Result<()> {
        let Some(opened) = self.opened.write().take() else {
            return Ok(());
        };
        let Opened { db, generation, .. } = opened;
        catch_panic(move || db.flush().map_err(sled_error)).inspect_err(|_| self.note_failure())?;
        sync_tree(&self.path(generation))?;

        sled_trust::mark_clean(&RealDisk, &self.dir, generation)
    }
}

/// Creates a file with one block of zeroes, unless it exists. btrfs would keep a shorter file in its metadata
/// instead, where no later preallocation reaches, and need a new block when the file grows.
fn create_with_first_block(path: &Path) -> io::Result<()> {
    match fs::File::create_new(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => file?.set_len(4096),
    }
}

fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            sync_tree(&path)?;
        } else {
            fs::File::open(&path)?.sync_all()?;
        }
    }
    RealDisk.sync_dir(dir)
}

/// Writes rows atomically: a kill leaves all or none of them. sled excludes all readers meanwhile, also while
/// it waits for an earlier reader or reads a page from the disk.
fn take<'r>(opened: &Opened, rows: impl IntoIterator<Item = (&'r Key, &'r Write)>) -> io::Result<()> {
    let mut batch = sled::Batch::default();
    let mut sink = |key: &[u8], value: Option<&[u8]>| {
        match value {
            Some(value) => batch.insert(key, value),
            None => batch.remove(key),
        }
        Ok(())
    };

    for (key, value) in opened.ends.admit(rows) {
        opened.long_rows.split(&opened.db, key, value.as_deref(), &mut sink).map_err(sled_error)?;
    }
    opened.db.apply_batch(batch).map_err(sled_error)
}

/// Writes the rows of the redo journal, and reports the count after each part. Once it returns, all rows
/// survive a kill.
///
/// The rows go in one by one, in key order: a split then writes each filled page in one piece. A
/// `sled::Batch` is applied in hash order, which leaves each page as scattered fragments that a cache miss
/// reads separately.
fn take_in_parts(opened: &Opened, writes: &WriteSet, taken: &mut dyn FnMut(usize)) -> io::Result<()> {
    opened.mark_incomplete_during(|| {
        let mut rows = writes.iter();
        let mut count = 0;
        while count < writes.len() {
            for (key, value) in opened.ends.admit(rows.by_ref().take(PART_ROWS)) {
                opened.write(key, value.as_deref())?;
            }
            count = (count + PART_ROWS).min(writes.len());
            taken(count);
        }
        Ok(())
    })?;

    opened.db.flush().map(drop).map_err(sled_error)
}

impl Kv for SledKv {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.sampled_read(|opened| {
            if opened.ends.is_range_empty(key, key) {
                return Ok(None);
            }
            let stored = opened.db.get(key).map_err(sled_error)?;
            stored.map(|stored| opened.value(key, &stored).map(Cow::into_owned)).transpose()
        })
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.scan_stored(from, to, |opened, key, stored| Ok(each(key, &opened.value(key, stored)?)))
    }

    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        self.scan_stored(from, to, |_, key, _| Ok(each(key)))
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let to = long_rows::below_pieces(to);
        if from >= to {
            return Ok(None);
        }

        self.sampled_read(|opened| {
            if opened.ends.is_range_empty(from, to) {
                return Ok(None);
            }
            for row in opened.db.range(from..to).rev() {
                let (key, value) = row.map_err(sled_error)?;
                if !skip(&key) {
                    return Ok(Some((key.to_vec(), opened.value(&key, &value)?.into_owned())));
                }
            }
            Ok(None)
        })
    }

    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.apply_in_parts(writes, false, &mut |_| {})
    }

    fn flush(&self) -> io::Result<()> {
        self.with(|db| db.flush().map(drop).map_err(sled_error))
    }

    /// The memtable keeps concurrent writes in front of the store: see `memtable.rs`.
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{MemKv, write_set};
    use crate::storage::state_store::cache_stats::read_calls;
    use long_rows::PIECE_BYTES;
    use proptest::prelude::*;
    use sled_trust::{FORMAT_WITHOUT_PIECES, StateFile};

    const CACHE: u64 = 8 << 20;

    fn put(key: u8, value: u8) -> WriteSet {
        write_set([(vec![key], Some(vec![value]))])
    }

    fn set_boot(dir: &Path, boot: &str) {
        let mut note: StateFile = toml::from_str(&fs::read_to_string(dir.join("STATE")).unwrap()).unwrap();
        note.boot = boot.to_owned();
        fs::write(dir.join("STATE"), toml::to_string(&note).unwrap()).unwrap();
    }

    #[test]
    fn what_the_cache_does_not_hold_is_no_hit() {
        const ROWS: u32 = 20_000;

        let dir = tempfile::tempdir().unwrap();
        let key = |row: u32| row.to_be_bytes().to_vec();
        let (store, _) = SledKv::open(dir.path(), 1 << 20).unwrap();
        store.replace(&mut (0..ROWS).map(|row| Ok((key(row), vec![7; 1000])))).unwrap();
        for row in 0..ROWS {
            // Each time far from the one before.
            store.get(&key(row * 7919 % ROWS)).unwrap();
        }

        let far = store.cache_hits();
        // sled caches more than its configured capacity, but far from everything.
        assert!(far.watched >= 79 && far.hits + 8 < far.watched, "{far:?}");
        for _ in 0..ROWS {
            store.get(&key(1)).unwrap();
        }

        let near = store.cache_hits();
        assert!(near.hits - far.hits + 1 >= near.watched - far.watched, "{far:?}, {near:?}");
    }

    #[test]
    fn a_rebuild_and_a_long_batch_write_each_page_in_one_piece() {
        const ROWS: u32 = 3_000;

        let rows = |table: u32| {
            (0..ROWS).map(move |row| (((table << 24) | row).to_be_bytes().to_vec(), vec![7; 200]))
        };
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut rows(1).map(Ok)).unwrap();
        store.apply(&write_set(rows(2).map(|(key, value)| (key, Some(value))))).unwrap();
        store.close().unwrap();

        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        for table in [1, 2] {
            let before = read_calls().unwrap();
            for (key, value) in rows(table) {
                assert_eq!(store.get(&key).unwrap(), Some(value));
            }
            // A page has at least eight rows, and each of its fragments takes two calls.
            let calls = read_calls().unwrap() - before;
            assert!(calls < u64::from(ROWS) / 3, "{calls} read calls for table {table}");
        }
    }

    #[test]
    fn readers_see_every_unchanged_row_while_pages_split_and_merge() {
        let key = |row: u32| row.to_be_bytes().to_vec();
        let (kept, changed): (Vec<_>, Vec<_>) = (0..2_000_u32).partition(|row| row.is_multiple_of(20));
        let kept: Vec<_> = kept.into_iter().map(key).collect();
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut kept.iter().map(|key| Ok((key.clone(), vec![1])))).unwrap();

        let is_changed = |key: &[u8]| kept.binary_search(&key.to_vec()).is_err();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for value in [Some(vec![2]), None].iter().cycle().take(10) {
                    store.apply(&write_set(changed.iter().map(|row| (key(*row), value.clone())))).unwrap();
                }
            });

            loop {
                let mut seen = Vec::new();
                let mut collect = |key: &[u8], _: &[u8]| {
                    seen.extend((!is_changed(key)).then(|| key.to_vec()));
                    ControlFlow::Continue(())
                };
                store.scan(&[0], &[1], &mut collect).unwrap();
                assert_eq!(seen, kept);

                for pair in kept.windows(2) {
                    assert_eq!(store.last(&[0], &pair[1], &is_changed).unwrap().unwrap().0, pair[0]);
                }
                if writer.is_finished() {
                    break;
                }
            }
        });
    }

    #[test]
    fn a_store_is_trusted_after_a_kill_or_a_clean_stop_but_not_after_a_power_loss() {
        let dir = tempfile::tempdir().unwrap();
        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        assert_eq!(usable.unwrap_err().to_string(), "there is none yet");
        store.replace(&mut std::iter::once(Ok((vec![1], vec![2])))).unwrap();
        store.apply(&put(3, 4)).unwrap();
        store.flush().unwrap();
        drop(store); // as a kill after a flush

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.unwrap();
        assert_eq!((store.get(&[1]).unwrap(), store.get(&[3]).unwrap()), (Some(vec![2]), Some(vec![4])));
        store.close().unwrap();
        assert!(store.get(&[1]).is_err());

        set_boot(dir.path(), "another boot");
        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.expect("it was closed cleanly");
        drop(store);
        set_boot(dir.path(), "another boot");

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        assert!(usable.unwrap_err().to_string().contains("restarted"));
        assert_eq!(store.get(&[1]).unwrap(), None, "and it is empty");
    }

    #[test]
    fn a_store_that_somebody_is_about_to_let_go_of_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut std::iter::once(Ok((vec![1], vec![2])))).unwrap();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| SledKv::open(dir.path(), CACHE).unwrap());
            std::thread::sleep(4 * POLL_INTERVAL);
            drop(store);
            next.join().unwrap().1.unwrap();
        });
    }

    #[test]
    fn a_failed_or_damaged_or_never_filled_store_is_not_trusted() {
        let dir = tempfile::tempdir().unwrap();
        drop(SledKv::open(dir.path(), CACHE).unwrap());
        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        assert!(usable.is_err(), "it was never filled");

        store.replace(&mut (0..=255_u8).map(|key| Ok((vec![key], vec![key; 1000])))).unwrap();
        store.mark_for_rebuild();
        drop(store);

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        assert!(usable.is_err());
        store.replace(&mut (0..=255_u8).map(|key| Ok((vec![key], vec![key; 1000])))).unwrap();
        store.close().unwrap();

        for entry in fs::read_dir(dir.path().join("state-2")).unwrap() {
            let path = entry.unwrap().path();
            if path.is_file() {
                fs::write(path, b"not a database").unwrap();
            }
        }

        let (_, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        assert!(usable.is_err());
    }

    #[test]
    fn lookups_past_the_end_of_a_table_are_skipped_until_it_grows() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut [2, 7].map(|table| Ok((vec![table, 5], vec![1]))).into_iter()).unwrap();

        let is_range_empty = |store: &SledKv, from: &[u8], to: &[u8]| {
            store.with_opened(|opened| Ok(opened.ends.is_range_empty(from, to))).unwrap()
        };
        assert!(is_range_empty(&store, &[2, 6], &[3]) && is_range_empty(&store, &[3, 0], &[3, 9]));
        assert!(
            !is_range_empty(&store, &[2, 5], &[3]) && !is_range_empty(&store, &[2, 6], &[7, 6]),
            "there is something"
        );

        let rows = [(vec![2, 5], None), (vec![2, 8], Some(vec![2])), (vec![2, 9], None)];
        store.apply(&write_set(rows)).unwrap();
        store.flush().unwrap();

        let found = |store: &SledKv| [5, 8, 9].map(|key| store.get(&[2, key]).unwrap());
        assert_eq!(found(&store), [None, Some(vec![2]), None]);
        drop(store);

        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        assert_eq!(found(&store), [None, Some(vec![2]), None]);
        assert!(!is_range_empty(&store, &[2, 8], &[3]) && is_range_empty(&store, &[2, 9], &[3]));
    }

    #[test]
    fn the_progress_callback_runs_before_a_long_batch_is_applied_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        // A directory of this name makes writing the redo journal fail.
        fs::create_dir(dir.path().join("state-1/PARTS.tmp")).unwrap();
        let rows = write_set((0..2_000_u32).map(|key| (key.to_be_bytes().to_vec(), Some(vec![1]))));
        let mut progress = Vec::new();
        let there = || store.get(&0_u32.to_be_bytes()).unwrap().is_some();
        store.apply_in_parts(&rows, false, &mut |taken| progress.push((taken, there()))).unwrap();
        assert_eq!((progress, there()), (vec![(0, false)], true));
    }

    /// Leaves the store as a kill between two parts of a batch would.
    fn killed_between_parts(dir: &Path) -> WriteSet {
        let (store, _) = SledKv::open(dir, CACHE).unwrap();
        store.replace(&mut (0..2_000_u32).map(|key| Ok((key.to_be_bytes().to_vec(), vec![1])))).unwrap();
        let changed = |key: u32| (!key.is_multiple_of(3)).then(|| vec![2]);
        let writes = write_set((0..2_000_u32).map(|key| (key.to_be_bytes().to_vec(), changed(key))));
        redo_journal::put(&RealDisk, &dir.join("state-2"), &writes).unwrap();
        store.with_opened(|opened| take(opened, writes.iter().take(PART_ROWS))).unwrap();
        store.flush().unwrap();
        writes
    }

    #[test]
    fn a_short_batch_blocks_readers_only_on_a_nearly_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();

        for (value, is_nearly_full) in [(1, false), (2, true)] {
            let mut journaled = WriteSet::new();
            let mut read_journal = |_| journaled = redo_journal::find(&RealDisk, &store.path(1)).unwrap();
            store.apply_in_parts(&put(7, value), is_nearly_full, &mut read_journal).unwrap();

            assert_eq!(journaled, if is_nearly_full { WriteSet::new() } else { put(7, value) });
            assert_eq!(store.get(&[7]).unwrap(), Some(vec![value]));
        }
    }

    #[test]
    fn a_batch_that_a_kill_has_cut_in_two_is_whole_after_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let writes = killed_between_parts(dir.path());
        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.unwrap();
        for (key, value) in &writes {
            assert_eq!(store.get(key).unwrap(), *value);
        }
        store.apply(&writes.into_keys().map(|key| (key, Some(vec![3]))).collect()).unwrap();
        drop(store);
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        assert_eq!(store.get(&0_u32.to_be_bytes()).unwrap(), Some(vec![3]), "it is carried out once");
    }

    #[test]
    fn a_store_whose_log_has_lost_the_end_of_a_batch_is_not_trusted() {
        let rows = |value: u8| (0..2_000_u32).map(move |key| (key.to_be_bytes().to_vec(), vec![value; 32]));
        for is_rebuilt in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
            store.replace(&mut rows(if is_rebuilt { 0xAB } else { 1 }).map(Ok)).unwrap();
            if !is_rebuilt {
                store.apply(&write_set(rows(0xAB).map(|(key, value)| (key, Some(value))))).unwrap();
            }
            store.close().unwrap();

            let file = store.path(2).join("db");
            let mut bytes = fs::read(&file).unwrap();
            let last_row = bytes.windows(32).rposition(|value| value == [0xAB; 32]).unwrap();
            bytes[last_row] ^= 1;
            fs::write(&file, bytes).unwrap();

            let (_, usable) = SledKv::open(dir.path(), CACHE).unwrap();
            assert_eq!(usable.unwrap_err().to_string(), "its last batch is incomplete");
        }
    }

    #[test]
    fn a_store_that_lacks_a_part_is_not_trusted_if_that_part_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        killed_between_parts(dir.path());
        let path = dir.path().join("state-2/PARTS");
        let mut bytes = fs::read(&path).unwrap();
        bytes[1_000] ^= 1;
        fs::write(&path, bytes).unwrap();
        let (_, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        assert!(usable.unwrap_err().to_string().contains("damaged"));
    }

    const LENGTHS: [usize; 7] =
        [0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 2 * PIECE_BYTES, 3 * PIECE_BYTES + 5];

    /// No two of its pieces are equal.
    fn patterned((seed, length): (u8, usize)) -> Vec<u8> {
        (0..length).map(|at| seed.wrapping_add((at % 251) as u8)).collect()
    }

    #[test]
    fn long_rows_need_no_files_of_their_own_and_leave_no_pieces() {
        let dir = tempfile::tempdir().unwrap();
        let long = |seed: u8| patterned((seed, 16 << 10));
        let rows =
            |table: u8, count: u16| (0..count).map(move |row| [&[table][..], &row.to_be_bytes()].concat());
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut rows(1, 40).map(|key| Ok((key, long(1))))).unwrap();
        // One batch is applied at once, and one in parts.
        store.apply(&write_set(rows(2, 40).map(|key| (key, Some(long(2)))))).unwrap();
        store.apply(&write_set(rows(3, 600).map(|key| (key, Some(long(3)))))).unwrap();
        store.close().unwrap();
        assert_eq!(fs::read_dir(dir.path().join("state-2/blobs")).unwrap().count(), 0);

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.unwrap();
        for table in 1..=3 {
            assert_eq!(store.get(&[table, 0, 39]).unwrap(), Some(long(table)));
        }

        store.apply(&write_set(rows(1, 40).map(|key| (key, Some(vec![1]))))).unwrap();
        store.apply(&write_set(rows(2, 40).chain(rows(3, 600)).map(|key| (key, None)))).unwrap();
        assert_eq!(store.with(|db| db.get_gt([long_rows::PIECES]).map_err(sled_error)).unwrap(), None);
    }

    #[test]
    fn rows_that_an_earlier_release_stored_whole_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut std::iter::empty()).unwrap();
        for (key, length) in (0..).zip(LENGTHS) {
            store.with(|db| db.insert([1, key], patterned((key, length))).map_err(sled_error)).unwrap();
        }
        store.close().unwrap();
        let state = dir.path().join("STATE");
        let closed: StateFile = toml::from_str(&fs::read_to_string(&state).unwrap()).unwrap();
        fs::write(&state, toml::to_string(&StateFile { format: FORMAT_WITHOUT_PIECES, ..closed }).unwrap())
            .unwrap();

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.unwrap();
        for (key, length) in (0..).zip(LENGTHS) {
            assert_eq!(store.get(&[1, key]).unwrap(), Some(patterned((key, length))));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn it_behaves_as_its_twin_in_memory(
            batches in prop::collection::vec(
                prop::collection::btree_map(
                    prop::collection::vec(0_u8..4, 1..3),
                    prop::option::of((any::<u8>(), prop::sample::select(&LENGTHS[..]))),
                    0..6,
                ),
                1..12,
            ),
            from in prop::collection::vec(0_u8..5, 0..3),
            to in prop::collection::vec(0_u8..5, 0..3),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
            let twin = MemKv::new();
            for batch in batches {
                let writes = write_set(batch.into_iter().map(|(key, value)| (key, value.map(patterned))));
                store.apply(&writes).unwrap();
                twin.apply(&writes).unwrap();
            }
            let rows = |kv: &dyn Kv| {
                let mut rows = Vec::new();
                kv.scan(&from, &to, &mut |key, value| {
                    rows.push((key.to_vec(), value.to_vec()));
                    ControlFlow::Continue(())
                })
                .unwrap();
                rows
            };
            prop_assert_eq!(rows(&store), rows(&twin));
            let skip = |key: &[u8]| key.len() == 2 && key[1] == 3;
            prop_assert_eq!(store.last(&from, &to, &skip).unwrap(), twin.last(&from, &to, &skip).unwrap());
        }
    }
}
