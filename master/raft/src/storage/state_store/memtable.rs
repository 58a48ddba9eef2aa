//! The memtable: buffers applied rows in memory and writes them to sled, many entries at a time.
//!
//! For each batch sled seals a buffer, writes it and waits twice for its own threads, which costs more than
//! all other work for an entry. Buffering is as safe as sled itself. The log holds every entry, and the
//! applied index is in the same batch as the rows. A kill leaves sled at an earlier entry, from which the log
//! is replayed.
//!
//! Batches are large because many rows, such as stored results and orphans, are gone before they reach sled.
//! A batch goes in by parts, because sled blocks its readers meanwhile; key order leaves each page in one
//! piece on disk. The memtable is flushed before a checkpoint is put in place, so the log is never purged
//! beyond what sled has.

use super::cache_stats::CacheHits;
use super::layers::{self, Layers, MANY_ROWS, row_bytes, row_count};
use super::sled_kv::SledKv;
use crate::state::kv::{Each, EachKey, Over, Skip};
use crate::state::{Kv, WriteSet};
use crate::storage::disk_reserve::{DiskReserve, is_full};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The size in bytes that triggers a flush while the disk has space. The larger it is, the more rows are
/// replaced or removed before sled sees them: stored responses, which are kept until the client has them, and
/// other short-lived rows.
const FULL_BYTES: u64 = 12 << 20;

/// The same when the disk is full.
const LEAST_BYTES: u64 = 64 << 10;

/// How many bytes the tables may hold while the disk has no space for them. The more they hold, the more
/// space a flush needs.
const HELD_BYTES: u64 = 8 << 20;

/// The flush threshold is at most the disk's spare bytes divided by this. A batch may reach 1.5 times the
/// threshold, and each byte takes up to ten on disk, in the redo journal and in sled.
const OF_SPARE: u64 = 16;

/// Rows this long count twice in the preallocation. sled rewrites them as it consolidates and splits their
/// pages, and the allowance for each row covers that only for short ones.
const LONG_ROW_BYTES: u64 = 1 << 10;

/// The longest time that a row stays only in memory while the disk has space. It bounds the replay after a
/// kill.
const LONGEST: Duration = Duration::from_secs(5);

/// Between two parts of a batch the writer pauses for as long as the last one took, but no longer than this.
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

/// How often a flush checks whether the earlier readers have ended.
const READER_POLL: Duration = Duration::from_millis(1);

/// How long to wait for sled to take a part before checking whether it has failed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The on-disk state store: a table in memory, and a thread that writes it to sled.
pub struct Memtable {
    inner: Arc<MemtableCore>,
    writer: Option<JoinHandle<()>>,
}

struct MemtableCore {
    store: SledKv,
    tables: RwLock<Tables>,
    /// Held while rows are flushed from the tables to the store.
    writing: Mutex<()>,
    /// How many bytes of the current flush the store has taken; None: no flush is running.
    flush_progress: Mutex<Option<u64>>,
    /// Notified when the store has taken a part.
    taken: Condvar,
    /// While the store waits for free space, unflushed rows stay in memory. The log has them too.
    disk_reserve: Arc<DiskReserve>,
    /// Why the store has failed. All further writes are then refused.
    failure: OnceLock<String>,
    stop: AtomicBool,
}

/// The backpressure limit: how many bytes may be applied after a flush began before the caller must wait.
/// `full` is the flush threshold. The limit is a twelfth of it during sled's first part, plus three bytes for
/// every four that sled has taken. The rest is for writes between two flushes, so that no caller waits longer
/// than one part takes.
fn backpressure_limit(full: u64, flush_progress: Option<u64>) -> u64 {
    let most = full / 2 * 3;
    flush_progress.map_or(most, |taken| most.min(full / 12 + taken / 4 * 3))
}

#[derive(Default)]
struct Tables {
    layers: Arc<Layers>,
    /// The sizes of the active and of the flushing rows.
    bytes: u64,
    flushing_bytes: u64,
    /// At least the part of each that is in long rows.
    long_bytes: u64,
    flushing_long_bytes: u64,
}

impl Tables {
    fn layers_mut(&mut self) -> &mut Layers {
        Arc::make_mut(&mut self.layers)
    }
}

impl Memtable {
    /// Puts a memtable in front of a store. `disk_reserve` is the disk's reserve.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn new(store: SledKv, disk_reserve: Arc<DiskReserve>) -> io::Result<Self> {
        let inner = Arc::new(MemtableCore {
            store,
            tables: RwLock::default(),
            writing: Mutex::new(()),
            flush_progress: Mutex::new(None),
            taken: Condvar::new(),
            disk_reserve,
            failure: OnceLock::new(),
            stop: AtomicBool::new(false),
        });

        let writer = {
            let inner = Arc::clone(&inner);
            thread::Builder::new()
                .name("state-writer".to_owned())
                .spawn(move || inner.write_until_stopped())?
        };
        Ok(Self { inner, writer: Some(writer) })
    }

    /// Replaces all rows; see [`SledKv::replace`].
    ///
    /// # Errors
    /// When a row cannot be read or written; then the old rows remain.
    pub fn replace(&self, rows: &mut dyn Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>) -> io::Result<()> {
        let _guard = self.inner.writing.lock();
        self.inner.check()?;
        // Readers go on seeing the old rows, all of them, until the new ones are there.
        self.inner.store.replace(rows)?;
        *self.inner.tables.write() = Tables::default();
        Ok(())
    }

    /// Whether the next write must wait for a flush.
    #[must_use]
    pub fn needs_backpressure(&self) -> bool {
        self.inner.needs_backpressure(*self.inner.flush_progress())
    }

    fn wait_for_capacity(&self) -> io::Result<()> {
        let mut flush_progress = self.inner.flush_progress();
        while self.inner.needs_backpressure(*flush_progress) {
            self.inner.check()?;
            if self.inner.stop.load(Ordering::Acquire) {
                return Err(io::Error::new(io::ErrorKind::NotConnected, "the state store is closed"));
            }

            if flush_progress.is_none() {
                // The disk may have less spare space than at the last write.
                self.wake_writer();
            }
            self.inner.taken.wait_for(&mut flush_progress, POLL_INTERVAL);
        }

        Ok(())
    }

    /// Adds rows once there is room for them. Returns the size of the active rows.
    fn insert(&self, rows: WriteSet) -> io::Result<u64> {
        let sizes = rows.iter().map(|(key, value)| row_bytes(key.len(), value));
        let added: u64 = sizes.clone().sum();
        let long_bytes: u64 = sizes.filter(|bytes| *bytes >= LONG_ROW_BYTES).sum();
        self.wait_for_capacity()?;

        let mut tables = self.inner.tables.write();
        let dropped = tables.layers_mut().push(rows);
        tables.bytes = tables.bytes + added - dropped;
        tables.long_bytes = (tables.long_bytes + long_bytes).min(tables.bytes);
        Ok(tables.bytes)
    }

    /// Wakes the writer.
    fn wake_writer(&self) {
        if let Some(writer) = &self.writer {
            writer.thread().unpark();
        }
    }

    /// The cache hits among the lookups that missed the memtable.
    pub fn cache_hits(&self) -> CacheHits {
        self.inner.store.cache_hits()
    }

    /// Makes the next start build the store again; see [`SledKv::mark_for_rebuild`].
    pub fn mark_for_rebuild(&self) {
        self.inner.store.mark_for_rebuild();
    }

    /// Writes what is left and closes the store; see [`SledKv::close`].
    ///
    /// # Errors
    /// When that fails; the store is closed all the same.
    pub fn close(&self) -> io::Result<()> {
        self.inner.stop.store(true, Ordering::Release);
        // Rows that the disk has no space for are replayed from the log at the next start.
        let written = self.inner.flush_if_space();
        if let Err(error) = &written {
            tracing::error!(%error, "cannot flush the memtable to the state store");
            // Closing the store would mark it clean.
            self.mark_for_rebuild();
            return written;
        }
        self.inner.store.close()
    }
}

impl Drop for Memtable {
    fn drop(&mut self) {
        self.inner.stop.store(true, Ordering::Release);
        if let Some(writer) = self.writer.take() {
            writer.thread().unpark();
            if writer.join().is_err() {
                tracing::error!("the writer of the state store has panicked");
            }
        }
    }
}

impl MemtableCore {
    fn write_until_stopped(&self) {
        while !self.stop.load(Ordering::Acquire) {
            // Retry sooner while rows wait for free space, because mutations are refused until they are
            // flushed.
            thread::park_timeout(if self.disk_reserve.is_store_waiting() { POLL_INTERVAL } else { LONGEST });
            if let Err(error) = self.flush_if_space() {
                tracing::error!(%error, "cannot write the state store");
                return;
            }
        }
    }

    /// Preallocates space in the store for the rows in the tables.
    ///
    /// # Errors
    /// `StorageFull` when there is none; whatever else goes wrong shows when it is written.
    fn hold(&self) -> io::Result<()> {
        let taken = self.flush_progress().unwrap_or(0);
        let (rows, bytes, long_bytes) = {
            let tables = self.tables.read();
            let left = tables.flushing_bytes.saturating_sub(taken);
            let rows_left = row_count(&tables.layers.flushing) * left / tables.flushing_bytes.max(1);
            let long_bytes = tables.long_bytes + tables.flushing_long_bytes.min(left);
            (row_count(&tables.layers.active) + rows_left, tables.bytes + left, long_bytes)
        };

        match self.store.hold(&self.disk_reserve, rows, bytes + long_bytes) {
            Err(error) if is_full(&error) => {
                if self.disk_reserve.set_store_waiting(true) {
                    tracing::warn!(%error, "the state store waits for free disk space");
                }
                Err(error)
            }
            Err(_) => Ok(()),
            Ok(()) => {
                if self.disk_reserve.set_store_waiting(false) {
                    tracing::info!("the state store has free disk space again");
                }
                Ok(())
            }
        }
    }

    /// Flushes the rows applied before the call, or leaves them in memory if the disk has no space.
    fn flush_if_space(&self) -> io::Result<()> {
        self.write_out().or_else(|error| {
            self.check()?;
            if is_full(&error) { Ok(()) } else { Err(error) }
        })
    }

    /// Flushes the rows applied before the call to the store.
    ///
    /// # Errors
    /// `StorageFull` when there is no space: nothing has changed then, and it may be tried again. After any
    /// other one nothing more is taken.
    fn write_out(&self) -> io::Result<()> {
        let _guard = self.writing.lock();
        self.check()?;
        self.hold()?;

        let Some((flushing, bytes)) = self.begin_flush() else { return Ok(()) };
        let rows = flushing.len() as u64;
        self.publish_progress(Some(0));
        // sled may panic. Whatever goes wrong, `flushing` stays where readers see it.
        let fails = FailOnDrop(&self.failure);
        let mut begun = Instant::now();

        let is_nearly_full = self.full() < FULL_BYTES;
        let applied = self.store.apply_in_parts(&flushing, is_nearly_full, &mut |taken| {
            let flush_progress = Some(bytes * taken as u64 / rows);
            self.publish_progress(flush_progress);
            // sled may have released the preallocated blocks, because it truncates unused space at the end of
            // its file. (`close` sets `stop` before it waits for this batch, and only then waits for the
            // store.)
            while taken < flushing.len() && !self.stop.load(Ordering::Acquire) && self.hold().is_err() {
                thread::sleep(POLL_INTERVAL);
            }

            // Leave the processor to requests between two parts, unless they are waiting for this flush.
            if taken < flushing.len() && !self.needs_backpressure(flush_progress) {
                thread::sleep(begun.elapsed().min(LONGEST_PAUSE));
            }
            begun = Instant::now();
        });
        applied.inspect_err(|error| drop(self.failure.set(error.to_string())))?;

        std::mem::forget(fails);
        {
            let mut tables = self.tables.write();
            tables.layers_mut().flushing.clear();
            tables.flushing_bytes = 0;
        }
        self.publish_progress(None);
        Ok(())
    }

    /// Makes the active rows the flushing ones, and returns them with their size. None: there are none.
    fn begin_flush(&self) -> Option<(Arc<WriteSet>, u64)> {
        let mut tables = self.tables.write();
        if tables.layers.active.is_empty() {
            return None;
        }

        let bytes = std::mem::take(&mut tables.bytes);
        let Layers { active, mut epoch, .. } = std::mem::take(tables.layers_mut());
        tables.layers_mut().flushing.clone_from(&active);
        tables.flushing_bytes = bytes;
        tables.flushing_long_bytes = std::mem::take(&mut tables.long_bytes);
        drop(tables);

        let flushing = layers::merged(&active);
        self.tables.write().layers_mut().flushing = vec![Arc::clone(&flushing)];

        // Earlier readers may lack some of these rows, and must not find them in the store.
        while Arc::get_mut(&mut epoch).is_none() {
            thread::sleep(READER_POLL);
        }
        Some((flushing, bytes))
    }

    fn flush_progress(&self) -> MutexGuard<'_, Option<u64>> {
        self.flush_progress.lock()
    }

    fn publish_progress(&self, flush_progress: Option<u64>) {
        *self.flush_progress() = flush_progress;
        self.taken.notify_all();
    }

    /// The flush threshold in bytes.
    fn full(&self) -> u64 {
        (self.disk_reserve.spare.load(Ordering::Relaxed) / OF_SPARE).clamp(LEAST_BYTES, FULL_BYTES)
    }

    fn needs_backpressure(&self, flush_progress: Option<u64>) -> bool {
        let bytes = self.tables.read().bytes;
        let most = backpressure_limit(self.full(), flush_progress);
        bytes >= if self.disk_reserve.is_store_waiting() { most.max(HELD_BYTES) } else { most }
    }

    fn check(&self) -> io::Result<()> {
        if let Some(cause) = self.failure.get() {
            return Err(io::Error::other(format!("the state store could not be written: {cause}")));
        }
        Ok(())
    }

    fn with_frozen<T>(&self, read: impl FnOnce(&Frozen<'_>) -> T) -> T {
        let layers = Arc::clone(&self.tables.read().layers);
        let newest_first = layers.newest_first();
        read(&Frozen { inner: self, layers: &newest_first })
    }
}

/// A consistent view: while it lasts, the store takes only rows that its layers have. (Installing a checkpoint
/// replaces all rows without waiting, but this master is not the leader then and serves no reads.)
struct Frozen<'a> {
    inner: &'a MemtableCore,
    layers: &'a [&'a WriteSet],
}

impl Frozen<'_> {
    fn read<T>(&self, read: impl FnOnce(Over<'_>) -> io::Result<T>) -> io::Result<T> {
        let result = read(Over { layers: self.layers, base: &self.inner.store });
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::InvalidData
            && self.inner.failure.set(error.to_string()).is_ok()
        {
            tracing::error!(
                %error,
                "this master stops at the next change; the next start rebuilds the state store"
            );
        }
        result
    }
}

impl Kv for Frozen<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.read(|rows| rows.get(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.read(|rows| rows.scan(from, to, each))
    }

    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        self.read(|rows| rows.scan_keys(from, to, each))
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.read(|rows| rows.last(from, to, skip))
    }

    fn apply(&self, _writes: &WriteSet) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "what is frozen does not change"))
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn freeze(&self, with_frozen: &mut dyn FnMut(&dyn Kv)) {
        with_frozen(self);
    }
}

struct FailOnDrop<'f>(&'f OnceLock<String>);

impl Drop for FailOnDrop<'_> {
    fn drop(&mut self) {
        self.0.get_or_init(|| "its writer has panicked".to_owned());
    }
}

impl Kv for Memtable {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.inner.with_frozen(|rows| rows.get(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.inner.with_frozen(|rows| rows.scan(from, to, each))
    }

    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        self.inner.with_frozen(|rows| rows.scan_keys(from, to, each))
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.inner.with_frozen(|rows| rows.last(from, to, skip))
    }

    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.absorb(writes.clone())
    }

    fn absorb(&self, writes: WriteSet) -> io::Result<()> {
        self.inner.check()?;
        if writes.len() >= MANY_ROWS {
            self.inner.flush_if_space()?;
            self.insert(writes)?;
            self.wake_writer();
            return Ok(());
        }

        let bytes = self.insert(writes)?;
        let waited = self.inner.disk_reserve.is_store_waiting();
        let hurries = match self.inner.hold() {
            Ok(()) => bytes >= self.inner.full(),
            // Mutations are refused until the writer has flushed this, so it must not sleep for its full
            // interval.
            Err(_) => !waited,
        };

        if hurries {
            self.wake_writer();
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        self.inner.write_out()?;
        self.inner.store.flush()
    }

    fn freeze(&self, with_frozen: &mut dyn FnMut(&dyn Kv)) {
        self.inner.with_frozen(|rows| with_frozen(rows));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::kv::at_one_moment;
    use crate::state::{MemKv, write_set};
    use crate::storage::disk_reserve::SpaceLevel;
    use proptest::prelude::*;
    use std::ops::ControlFlow;
    use std::sync::atomic::AtomicU64;

    const CACHE: u64 = 8 << 20;

    fn open(dir: &std::path::Path) -> Memtable {
        Memtable::new(SledKv::open(dir, CACHE).unwrap().0, Arc::new(DiskReserve::unlimited())).unwrap()
    }

    /// Opens a memtable on a disk whose free bytes are `free`.
    fn open_with(dir: &std::path::Path, free: &Arc<AtomicU64>) -> Memtable {
        let left = Arc::clone(free);
        let disk_reserve =
            DiskReserve::over(dir, 4 << 20, Box::new(move || Ok(left.load(Ordering::Relaxed))));
        Memtable::new(SledKv::open(dir, CACHE).unwrap().0, Arc::new(disk_reserve)).unwrap()
    }

    /// sled's own threads may have the files open for a moment after it was dropped.
    fn wait_for_sled(dir: &std::path::Path) {
        let file = std::fs::File::open(dir.join("state-2/db")).unwrap();
        let begun = Instant::now();
        while file.try_lock().is_err() {
            assert!(begun.elapsed() < Duration::from_secs(30), "sled does not let go of its files");
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn a_scan_of_keys_leaves_the_rest_of_long_rows_on_disk() {
        use crate::storage::state_store::StateStore;
        use crate::storage::state_store::cache_stats::read_calls;

        const ROWS: u8 = 200;

        let dir = tempfile::tempdir().unwrap();
        let (store, _) = SledKv::open(dir.path(), CACHE).unwrap();
        store.replace(&mut (0..ROWS).map(|key| Ok((vec![7, key], vec![key; 16 << 10])))).unwrap();
        store.close().unwrap();

        let store = StateStore::Disk(open(dir.path()));
        let mut keys = 0;
        let mut count = |_: &[u8]| {
            keys += 1;
            ControlFlow::Continue(())
        };
        let start = read_calls().unwrap();
        store.scan_keys(&[7], &[8], &mut count).unwrap();
        at_one_moment(&store, |kv| kv.scan_keys(&[7], &[8], &mut count)).unwrap();
        let middle = read_calls().unwrap();
        store.scan(&[7], &[8], &mut |_, _| ControlFlow::Continue(())).unwrap();

        let for_keys = middle - start;
        let for_values = read_calls().unwrap() - middle;
        assert_eq!(keys, 2 * u32::from(ROWS));
        assert!(
            for_keys < for_values,
            "{for_keys} read calls for the keys, {for_values} more for the values"
        );
    }

    #[test]
    fn a_flush_of_long_rows_writes_only_to_preallocated_blocks() {
        use std::os::unix::fs::MetadataExt;

        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(1 << 30));
        let kv = open_with(dir.path(), &free);
        let file = || std::fs::metadata(dir.path().join("state-1/db")).unwrap();

        for (round, length) in [(0, 16 << 10), (1, 8 << 10), (0, 5 << 10), (2, 3 << 10)] {
            let no_flush = kv.inner.writing.lock();
            kv.apply(&write_set((0..200_u8).map(|key| (vec![7, key, round], Some(vec![key; length])))))
                .unwrap();
            let preallocated = file().blocks() * 512;
            free.store(0, Ordering::Relaxed);
            drop(no_flush);

            kv.flush().unwrap();
            assert!(file().len() <= preallocated, "{} bytes of {preallocated}", file().len());
            free.store(1 << 30, Ordering::Relaxed);
            kv.inner.disk_reserve.look();
        }
        assert_eq!(std::fs::read_dir(dir.path().join("state-1/blobs")).unwrap().count(), 0);
        kv.close().unwrap();
    }

    #[test]
    fn rows_that_change_together_are_seen_together() {
        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        let write = |value: u32| {
            let value = value.to_le_bytes().to_vec();
            kv.apply(&write_set([(vec![1], Some(value.clone())), (vec![2], Some(value))])).unwrap();
        };
        write(0);

        thread::scope(|scope| {
            let writer = scope.spawn(|| (1..20_000).for_each(write));
            while !writer.is_finished() {
                let both = at_one_moment(&kv, |kv| [1, 2].map(|key| kv.get(&[key]).unwrap()));
                assert_eq!(both[0], both[1]);
            }
        });
        kv.close().unwrap();
    }

    #[test]
    fn a_slow_reader_delays_only_the_flush_and_keeps_its_view() {
        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        thread::scope(|scope| {
            at_one_moment(&kv, |view| {
                kv.absorb(write_set([(vec![1], Some(vec![1]))])).unwrap();
                let flush = scope.spawn(|| kv.flush().unwrap());
                thread::sleep(Duration::from_millis(200));

                assert!(!flush.is_finished());
                assert_eq!(kv.get(&[1]).unwrap(), Some(vec![1]));
                assert_eq!(view.get(&[1]).unwrap(), None);
            });
        });
        assert_eq!(kv.inner.store.get(&[1]).unwrap(), Some(vec![1]));
    }

    #[test]
    fn a_writer_that_outpaces_the_store_waits_for_it_part_by_part() {
        const BATCH: u64 = 100;
        const BATCHES: u64 = 4 * FULL_BYTES / (BATCH * 1000);

        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        let mut waited = 0;
        for batch in 0..BATCHES {
            let key = |row: u64| (batch * BATCH + row).to_be_bytes().to_vec();
            waited += usize::from(kv.needs_backpressure());
            kv.apply(&write_set((0..BATCH).map(|row| (key(row), Some(vec![1; 1000]))))).unwrap();
            let bytes = kv.inner.tables.read().bytes;
            assert!(bytes < 2 * FULL_BYTES, "{bytes} wait");
        }

        assert!(waited > 1, "it was never crowded");
        let mut seen = 0;
        kv.scan(&[0], &[1], &mut |_, _| {
            seen += 1;
            ControlFlow::Continue(())
        })
        .unwrap();
        assert_eq!(seen, BATCHES * BATCH);

        kv.close().unwrap();
        assert!(!kv.needs_backpressure());
    }

    #[test]
    fn a_batch_of_very_many_rows_becomes_the_table_and_is_seen_as_any_other() {
        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        let key = |row: usize| row.to_be_bytes().to_vec();
        kv.apply(&write_set([(key(1), Some(vec![1])), (key(MANY_ROWS), Some(vec![1]))])).unwrap();
        kv.apply(&write_set((0..MANY_ROWS).map(|row| (key(row), (row != 5).then(|| vec![2]))))).unwrap();
        // The batch was not inserted row by row: the earlier rows are no longer in the table.
        assert!(
            !layers::merged(&kv.inner.tables.read().layers.active).contains_key(key(MANY_ROWS).as_slice())
        );
        kv.apply(&write_set([(key(2), Some(vec![3]))])).unwrap();
        let seen = [1, 2, 3, 5, MANY_ROWS].map(|row| kv.get(&key(row)).unwrap());
        assert_eq!(seen, [Some(vec![2]), Some(vec![3]), Some(vec![2]), None, Some(vec![1])]);
        kv.close().unwrap();
    }

    #[test]
    fn a_disk_that_is_nearly_full_gets_short_batches() {
        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        let write = |row: u64| {
            kv.apply(&write_set([(row.to_be_bytes().to_vec(), Some(vec![1; 1000]))])).unwrap();
        };
        (0..1000).for_each(write);
        kv.inner.disk_reserve.spare.store(0, Ordering::Relaxed);
        assert!(kv.needs_backpressure());
        // This write waits for the writer, which must wake before its interval ends.
        let begun = Instant::now();
        write(1000);
        assert!(begun.elapsed() < LONGEST / 2);
        assert!(kv.inner.tables.read().bytes < LEAST_BYTES);
    }

    #[test]
    fn what_a_full_disk_does_not_take_waits_and_is_seen_and_the_store_can_be_closed() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(1 << 40));
        let kv = open_with(dir.path(), &free);
        kv.replace(&mut std::iter::empty()).unwrap();

        let write = |key: u8, bytes| kv.apply(&write_set([(vec![key], Some(vec![key; bytes]))])).unwrap();
        write(1, 1);
        kv.flush().unwrap();
        free.store(0, Ordering::Relaxed);

        // More than the store has blocks for.
        write(2, 4 << 20);
        assert!(is_full(&kv.flush().unwrap_err()));
        write(3, 1);
        assert_eq!(kv.get(&[2]).unwrap().map(|value| value.len()), Some(4 << 20));

        // Free space exceeds the reserve but is too little for the rows: mutations stay refused until they
        // are flushed.
        free.store(6 << 20, Ordering::Relaxed);
        assert_eq!(kv.inner.disk_reserve.look(), SpaceLevel::Short);

        free.store(1 << 40, Ordering::Relaxed);
        kv.flush().unwrap();
        assert_eq!(kv.inner.disk_reserve.look(), SpaceLevel::Plenty);
        free.store(0, Ordering::Relaxed);
        write(4, 32 << 20);
        kv.close().unwrap();
        drop(kv);
        wait_for_sled(dir.path());

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.unwrap();
        let there = [1, 2, 3, 4].map(|key| store.get(&[key]).unwrap().is_some());
        assert_eq!(there, [true, true, true, false], "the log has the last one");
    }

    #[test]
    fn rows_that_wait_for_space_are_flushed_soon_after_there_is_some() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(0));
        let kv = open_with(dir.path(), &free);
        // More than the store has blocks for.
        kv.apply(&write_set([(vec![1], Some(vec![1; 4 << 20]))])).unwrap();
        assert!(kv.inner.disk_reserve.is_store_waiting());
        free.store(1 << 40, Ordering::Relaxed);
        let begun = Instant::now();
        while kv.inner.disk_reserve.is_store_waiting() {
            assert!(begun.elapsed() < LONGEST / 2, "the writer sleeps while changes are refused");
            thread::sleep(Duration::from_millis(1));
        }
        kv.close().unwrap();
    }

    fn rows(kv: &dyn Kv, from: u8, to: u8) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        kv.scan(&[from], &[to], &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
        rows
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        /// Readers see the newest version of every row, whichever table or store holds it.
        #[test]
        fn readers_see_what_was_applied_wherever_it_is(
            batches in prop::collection::vec(
                (prop::collection::btree_map(0_u8..24, prop::option::of(any::<u8>()), 1..6), 0_u8..4), 1..40),
            from in 0_u8..25, to in 0_u8..25,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let kv = open(dir.path());
            let twin = MemKv::new();
            for (batch, event) in batches {
                let batch = batch.into_iter().map(|(key, value)| (vec![key], value.map(|value| vec![value])));
                let writes = write_set(batch);
                match event {
                    0 => kv.inner.write_out().unwrap(),
                    1 => {
                        // As while the writer is at work.
                        kv.inner.write_out().unwrap();
                        let mut tables = kv.inner.tables.write();
                        tables.layers_mut().flushing = vec![Arc::new(writes.clone())];
                        twin.apply(&writes).unwrap();
                        drop(tables);
                        for key in 0..24 {
                            prop_assert_eq!(kv.get(&[key]).unwrap(), twin.get(&[key]).unwrap());
                        }
                        prop_assert_eq!(rows(&kv, from, to), rows(&twin, from, to));
                        let flushing = layers::merged(&kv.inner.tables.read().layers.flushing);
                        kv.inner.store.apply(&flushing).unwrap();
                        kv.inner.tables.write().layers_mut().flushing.clear();
                    }
                    _ => {}
                }
                kv.apply(&writes).unwrap();
                twin.apply(&writes).unwrap();
                prop_assert_eq!(rows(&kv, from, to), rows(&twin, from, to));
                prop_assert_eq!(
                    kv.last(&[from], &[to], &|_| false).unwrap(),
                    twin.last(&[from], &[to], &|_| false).unwrap()
                );
            }
        }
    }

    #[test]
    fn a_clean_stop_keeps_everything_and_a_kill_a_prefix_of_the_batches() {
        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        // As startup does with a store that is not usable yet.
        kv.replace(&mut std::iter::empty()).unwrap();

        for number in 0..3_000_u32 {
            let key = number.to_be_bytes().to_vec();
            let last = (vec![254], Some(key.clone()));
            kv.apply(&write_set([(key, Some(vec![1])), last])).unwrap();
        }

        kv.close().unwrap();
        assert_eq!(kv.get(&[254]).unwrap_err().kind(), io::ErrorKind::NotConnected);
        drop(kv);
        wait_for_sled(dir.path());

        let kv = open(dir.path());
        assert_eq!(kv.get(&[254]).unwrap(), Some(2_999_u32.to_be_bytes().to_vec()));
        for number in 3_000..6_000_u32 {
            let key = number.to_be_bytes().to_vec();
            let last = (vec![254], Some(key.clone()));
            kv.apply(&write_set([(key, Some(vec![1])), last])).unwrap();
        }

        // Drop the store without closing it: rows that are only in memory are lost.
        drop(kv);
        wait_for_sled(dir.path());

        let (store, usable) = SledKv::open(dir.path(), CACHE).unwrap();
        usable.unwrap();
        let last = store.get(&[254]).unwrap().unwrap();
        let last = u32::from_be_bytes(last.try_into().unwrap());
        for number in 0..6_000_u32 {
            let there = store.get(&number.to_be_bytes()).unwrap().is_some();
            assert_eq!(there, number <= last, "{number} with {last} as the last");
        }
    }

    #[test]
    fn a_store_that_fails_takes_nothing_more_and_says_why() {
        let dir = tempfile::tempdir().unwrap();
        let kv = open(dir.path());
        kv.apply(&write_set([(vec![1], Some(vec![1]))])).unwrap();
        kv.inner.store.close().unwrap();
        assert!(kv.flush().unwrap_err().to_string().contains("closed"));
        let refusal = kv.apply(&WriteSet::new()).unwrap_err().to_string();
        assert_eq!(refusal, "the state store could not be written: the state store is closed");
        assert!(kv.close().is_err());
    }
}
