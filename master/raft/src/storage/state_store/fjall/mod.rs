//! The fjall engine: fjall's log-structured merge tree (`lsm-tree`), with the Raft log as its only journal.
//!
//! ```text
//!   apply ──► active buffer ──► sealed buffer ──flush──► a new run of tables ──compaction──► levels
//!             └────── lost in a crash ──────┘            └───────── synced, with checksums ─────────┘
//! ```
//!
//! A buffer holds whole entries with their applied index, so after any crash the tables are the state as of
//! one entry. A generation is loaded into `state-fjall-N.tmp` and renamed once it is synced. The highest N is
//! the store. fjall's own database layer is not used: any write error is final there, it truncates a damaged
//! journal without an error, and an open snapshot keeps every later memtable.

mod buffer;
mod compaction;
mod cursor;
mod flush;
mod gaps;
mod generation;
mod index_loader;
mod scrub;
mod tables;
#[cfg(test)]
mod tests;
mod tree;
mod view;

use super::cache_stats::{CacheHits, Watch};
use crate::state::kv::{Each, Skip};
use crate::state::{Kv, WriteSet};
use crate::storage::disk_reserve::DiskReserve;
use dfs_env::Disk;
use dfs_env::disk::RealDisk;
use generation::{Generation, Limits, Shared, closed};
use parking_lot::{Mutex, RwLock};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::{fs, io};
use tree::SortedRows;
pub use tree::is_damage;
use view::View;

/// It begins as the names of sled's directories do. So a release without this engine deletes the directory
/// when it rebuilds its store, and leaves nothing stale for a later upgrade.
pub const PREFIX: &str = "state-fjall-";
/// Where a store is kept that nothing local can replace.
const OLD: &str = "state.old";

/// A [`Kv`] in a data directory.
pub struct FjallKv {
    dir: PathBuf,
    shared: Arc<Shared>,
    /// The current generation's threads; None once closed. Locked before `current`, for a whole replacement.
    threads: Mutex<Option<Vec<JoinHandle<()>>>>,
    current: RwLock<Option<Arc<Generation>>>,
}

/// The number of the newest complete generation in a data directory.
pub fn newest_generation(dir: &Path) -> io::Result<Option<u64>> {
    let mut newest = None;
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        newest = newest.max(name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok()));
    }
    Ok(newest)
}

impl FjallKv {
    /// A store that refuses all calls until [`FjallKv::open`] or [`FjallKv::replace`] succeeds.
    pub fn new(dir: &Path, cache_bytes: u64, disk_reserve: Arc<DiskReserve>) -> Self {
        Self::with_limits(dir, cache_bytes, disk_reserve, Limits::default())
    }

    fn with_limits(dir: &Path, cache_bytes: u64, disk_reserve: Arc<DiskReserve>, limits: Limits) -> Self {
        let cache = Arc::new(lsm_tree::Cache::with_capacity_bytes(cache_bytes));
        let shared = Arc::new(Shared { cache, disk_reserve, limits, reads: Watch::default() });
        Self {
            dir: dir.to_owned(),
            shared,
            threads: Mutex::new(Some(Vec::new())),
            current: RwLock::new(None),
        }
    }

    /// Opens a generation, and deletes the others.
    ///
    /// # Errors
    /// `InvalidData` when its files are damaged. They are kept.
    pub fn open(&self, number: u64) -> io::Result<()> {
        self.switch_to(self.path(number), self.threads.lock().as_mut().ok_or_else(closed)?)
    }

    /// Replaces all rows, durably. Until then readers, and a restart, find the old ones.
    ///
    /// # Errors
    /// When a row cannot be read or written.
    pub fn replace(&self, rows: &mut SortedRows<'_>) -> io::Result<()> {
        let mut threads = self.threads.lock();
        let threads = threads.as_mut().ok_or_else(closed)?;
        let newest = newest_generation(&self.dir)?.unwrap_or(0);
        self.delete_all_but(&self.path(newest))?;

        let place = self.path(newest + 1);
        let draft = place.with_extension("tmp");
        tree::catch_panic(|| tree::create(&draft, rows, &self.shared.disk_reserve))
            .inspect_err(|_| drop(fs::remove_dir_all(&draft)))?;
        fs::rename(&draft, &place)?;
        self.switch_to(place, threads)
    }

    /// Moves the files aside. The store refuses all calls until it is replaced.
    ///
    /// # Errors
    /// When they cannot be moved.
    pub fn put_aside(&self) -> io::Result<()> {
        self.shut_down();
        *self.threads.lock() = Some(Vec::new());
        let Some(number) = newest_generation(&self.dir)? else { return Ok(()) };

        let old = self.dir.join(OLD);
        if old.try_exists()? {
            fs::remove_dir_all(&old)?;
        }
        fs::rename(self.path(number), old)?;
        tracing::warn!(
            "the state store is moved to {OLD}: delete that if another master has the state, and otherwise \
             restore a backup"
        );
        RealDisk.sync_dir(&self.dir)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{number}"))
    }

    fn switch_to(&self, path: PathBuf, threads: &mut Vec<JoinHandle<()>>) -> io::Result<()> {
        RealDisk.sync_dir(&self.dir)?;
        let generation = Arc::new(tree::catch_panic(|| Generation::open(path, Arc::clone(&self.shared)))?);
        let old = self.current.write().replace(Arc::clone(&generation));
        if let Some(old) = old {
            stop(&old, std::mem::take(threads));
        }

        let spawn = |name: &str, run: fn(&Arc<Generation>)| {
            let generation = Arc::clone(&generation);
            thread::Builder::new().name(name.to_owned()).spawn(move || run(&generation))
        };
        threads.push(spawn("state-writer", flush::run)?);
        threads.push(spawn("state-compactor", compaction::run)?);
        self.delete_all_but(&generation.dir)
    }

    fn delete_all_but(&self, kept: &Path) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(PREFIX) && entry.path() != kept {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }

    fn current(&self) -> io::Result<Arc<Generation>> {
        self.current.read().clone().ok_or_else(closed)
    }

    /// The rows as they are now. Its reads may fail once they were replaced.
    ///
    /// # Errors
    /// When the store is closed.
    pub fn view(&self) -> io::Result<View> {
        self.current().map(View::of)
    }

    pub fn disk_bytes(&self) -> u64 {
        self.current().map_or(0, |generation| generation.layers().tables.disk_bytes())
    }

    /// Whether the next write must wait for a flush.
    pub fn needs_backpressure(&self) -> bool {
        self.current().is_ok_and(|generation| generation.needs_backpressure())
    }

    /// The cache hits among the sampled reads of the tables.
    pub fn cache_hits(&self) -> CacheHits {
        self.shared.reads.hits()
    }

    /// Flushes if the disk has space, and closes the store.
    ///
    /// # Errors
    /// When the flush fails otherwise. The next start replays the log in any case.
    pub fn close(&self) -> io::Result<()> {
        let Some(generation) = self.shut_down() else { return Ok(()) };
        flush::flush(&generation)
            .or_else(|error| if tree::is_transient(&error) { Ok(()) } else { Err(error) })
    }

    fn shut_down(&self) -> Option<Arc<Generation>> {
        let threads = self.threads.lock().take()?;
        let generation = self.current.write().take()?;
        stop(&generation, threads);
        Some(generation)
    }
}

fn stop(generation: &Generation, threads: Vec<JoinHandle<()>>) {
    generation.brake.stop();
    generation.flush_wanted.set();
    generation.compaction_wanted.set();
    for thread in threads {
        if thread.join().is_err() {
            tracing::error!("a thread of the state store has panicked");
        }
    }
}

impl Drop for FjallKv {
    fn drop(&mut self) {
        self.shut_down();
    }
}

impl Kv for FjallKv {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.view()?.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.view()?.scan(from, to, each)
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.view()?.last(from, to, skip)
    }

    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.current()?.write(writes)
    }

    fn flush(&self) -> io::Result<()> {
        // A replacement must not delete the directory meanwhile.
        let _threads = self.threads.lock();
        flush::flush(&self.current()?)
    }

    /// Writes go on meanwhile, unseen.
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        match self.view() {
            Ok(view) => look(&view),
            // Each read reports that the store is closed.
            Err(_) => look(self),
        }
    }
}
