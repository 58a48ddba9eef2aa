//! One open tree with its write buffers: the state that readers, the writer and the two threads share.

use super::buffer::Buffer;
use super::compaction::Brake;
use super::gaps::{Gap, Gaps};
use super::tables::Tables;
use super::tree;
use crate::state::WriteSet;
use crate::storage::disk_reserve::DiskReserve;
use crate::storage::state_store::cache_stats::Watch;
use lsm_tree::{AbstractTree, AnyTree, Cache, SequenceNumberCounter, Table, TableId};
use parking_lot::{Condvar, Mutex, RwLock};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io, thread};

/// How often a caller checks whether the flush or compaction that it waits for is done.
pub const WAIT_STEP: Duration = Duration::from_millis(2);

/// What tests scale down.
#[derive(Clone, Copy)]
pub struct Limits {
    /// A write buffer is flushed when it takes this much memory.
    pub buffer_bytes: u64,
    /// The size of a compacted table in a small store.
    pub table_bytes: u64,
    /// How often one table is verified.
    pub scrub_interval: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { buffer_bytes: 64 << 20, table_bytes: 8 << 20, scrub_interval: Duration::from_secs(600) }
    }
}

/// What outlives a generation.
pub struct Shared {
    pub cache: Arc<Cache>,
    pub disk_reserve: Arc<DiskReserve>,
    pub limits: Limits,
    pub reads: Watch,
}

/// Where the rows are, the newest first.
#[derive(Clone)]
pub struct Layers {
    pub active: Arc<Buffer>,
    /// The buffer that is being flushed.
    pub sealed: Option<Arc<Buffer>>,
    pub tables: Arc<Tables>,
    pub gaps: Arc<Gaps>,
    /// Counts the flushes.
    epoch: u64,
}

/// Wakes a thread, now or when it next waits.
#[derive(Default)]
pub struct Signal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    pub fn set(&self) {
        *self.is_set.lock() = true;
        self.changed.notify_one();
    }

    pub fn wait(&self, timeout: Duration) {
        let mut is_set = self.is_set.lock();
        self.changed.wait_while_for(&mut is_set, |is_set| !*is_set, timeout);
        *is_set = false;
    }
}

/// The locks are taken in the order of their fields. Only the first two are held during I/O.
pub struct Generation {
    pub dir: PathBuf,
    pub shared: Arc<Shared>,
    pub tree: AnyTree,
    pub sequence: SequenceNumberCounter,
    pub brake: Arc<Brake>,
    pub flushing: Mutex<()>,
    /// The tables that a view may refer to. Held from reading the tree's tables until they are published.
    published: Mutex<BTreeSet<TableId>>,
    /// Held while a batch is added, so that it goes into one buffer.
    writing: Mutex<()>,
    layers: RwLock<Arc<Layers>>,
    pub flush_wanted: Signal,
    pub compaction_wanted: Signal,
    /// The last compaction had no space.
    pub is_starved: AtomicBool,
    /// Why writes are refused.
    failure: OnceLock<String>,
}

pub fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the state store is closed")
}

impl Generation {
    pub fn open(dir: PathBuf, shared: Arc<Shared>) -> io::Result<Self> {
        let brake = Arc::new(Brake::new(Arc::clone(&shared.disk_reserve)));
        let (tree, sequence) = tree::open(&dir, Arc::clone(&shared.cache), brake.as_filter())?;
        let tables = Arc::new(Tables::of(&tree)?);
        let published = tables.iter().map(Table::id).collect();
        let layers = Layers { active: Arc::default(), sealed: None, tables, gaps: Arc::default(), epoch: 0 };

        Ok(Self {
            dir,
            shared,
            tree,
            sequence,
            brake,
            flushing: Mutex::default(),
            published: Mutex::new(published),
            writing: Mutex::default(),
            layers: RwLock::new(Arc::new(layers)),
            flush_wanted: Signal::default(),
            compaction_wanted: Signal::default(),
            is_starved: AtomicBool::new(false),
            failure: OnceLock::new(),
        })
    }

    pub fn layers(&self) -> Arc<Layers> {
        Arc::clone(&self.layers.read())
    }

    fn update<T>(&self, change: impl FnOnce(&mut Layers) -> T) -> T {
        change(Arc::make_mut(&mut self.layers.write()))
    }

    /// The size at which a buffer is flushed. It shrinks with the free space, so that the buffer still fits.
    pub fn flush_threshold(&self) -> u64 {
        let most = self.shared.limits.buffer_bytes;
        (self.shared.disk_reserve.spare.load(Ordering::Relaxed) / 2).clamp(most / 64, most)
    }

    pub fn needs_backpressure(&self) -> bool {
        self.layers.read().active.bytes() >= self.shared.limits.buffer_bytes / 2 * 3
    }

    /// Waits for a flush, but not for free space: openraft purges the log, which frees some, on the task that
    /// applies entries. The master then accepts no more of them (`ReplicaState::is_store_overfull`).
    pub fn write(&self, writes: &WriteSet) -> io::Result<()> {
        self.check_running()?;
        while self.needs_backpressure() && !self.shared.disk_reserve.is_store_waiting() {
            thread::sleep(WAIT_STEP);
            self.check_running()?;
        }

        let _writing = self.writing.lock();
        let layers = self.layers();
        layers.active.add(writes);
        if layers.sealed.is_none() && layers.active.bytes() >= self.flush_threshold() {
            self.flush_wanted.set();
        }
        Ok(())
    }

    /// Starts a new buffer, unless the active one is empty. No buffer may be sealed yet.
    pub fn seal(&self) {
        let _writing = self.writing.lock();
        self.update(|layers| {
            debug_assert!(layers.sealed.is_none());
            layers.sealed = (layers.active.bytes() > 0).then(|| std::mem::take(&mut layers.active));
        });
    }

    /// Shows readers the tree's current tables. `flushed` is the sealed buffer, if they now have its rows.
    ///
    /// A compaction may publish a flush's table first. The sealed buffer then still hides that table's rows,
    /// so the gaps remain valid.
    pub fn publish(&self, flushed: Option<&Buffer>) -> io::Result<()> {
        let mut published = self.published.lock();
        let tables = Arc::new(Tables::of(&self.tree)?);
        published.extend(tables.iter().map(Table::id));
        self.brake.note_uncompacted(tables.uncompacted);

        // A gap that is recorded meanwhile is lost, and found again by the next scan.
        let gaps = flushed.map(|buffer| Arc::new(self.layers().gaps.after_flush(buffer)));
        let replaced = self.update(|layers| {
            if let Some(gaps) = gaps {
                layers.gaps = gaps;
                layers.sealed = None;
                layers.epoch += 1;
            }
            std::mem::replace(&mut layers.tables, tables)
        });

        drop(published);
        release(replaced);
        Ok(())
    }

    /// Records a gap that was found in `seen`, unless a flush may have filled it since.
    pub fn record_gap(&self, seen: &Layers, gap: Gap) {
        self.update(|layers| {
            if layers.epoch == seen.epoch {
                layers.gaps = Arc::new(layers.gaps.with(gap));
            }
        });
    }

    /// Deletes the files of failed flushes and compactions, which the library keeps until the next start. No
    /// compaction may be running.
    pub fn delete_unfinished_tables(&self) -> io::Result<()> {
        let _flushing = self.flushing.lock();
        let mut published = self.published.lock();
        let version = self.tree.current_version();
        if tree::verify_manifest(&self.dir)? != version.id() {
            return Err(io::Error::other("the manifest was replaced, but could not be synced"));
        }
        published.extend(version.iter_tables().map(Table::id));

        let mut present = BTreeSet::new();
        for entry in fs::read_dir(self.dir.join(lsm_tree::file::TABLES_FOLDER))? {
            let entry = entry?;
            let Ok(id) = entry.file_name().to_string_lossy().parse() else { continue };
            if published.contains(&id) {
                present.insert(id);
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        *published = present;
        Ok(())
    }

    pub fn note_read_error(&self, error: &io::Error) {
        // The files of a replaced generation are gone.
        if tree::is_damage(error) && !self.brake.is_stopped() {
            self.fail(error);
        }
    }

    /// Refuses all further writes.
    pub fn fail(&self, error: &io::Error) {
        self.failure.get_or_init(|| {
            tracing::error!(%error, "the state store has failed: this master stops at the next change");
            if tree::is_damage(error) {
                tree::mark_suspect(&self.dir);
            }
            error.to_string()
        });
    }

    pub fn check_intact(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |cause| Err(io::Error::other(cause.clone())))
    }

    pub fn check_running(&self) -> io::Result<()> {
        if self.brake.is_stopped() { Err(closed()) } else { self.check_intact() }
    }
}

/// Drops a reference after the short-lived views have dropped theirs, so that no request has to free a buffer
/// or delete files.
pub fn release<T>(shared: Arc<T>) {
    const WAITS_MAX: usize = 10;
    for _ in (0..WAITS_MAX).take_while(|_| Arc::strong_count(&shared) > 1) {
        thread::sleep(WAIT_STEP);
    }
    drop(shared);
}
