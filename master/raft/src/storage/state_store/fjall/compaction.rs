//! Compaction: the library's leveled strategy, and a full compaction after a mass deletion.
//!
//! Views hold on to their files, so a compaction keeps only the newest entry of each key. One that runs out
//! of space is abandoned and repeated later.

use super::generation::Generation;
use super::index_loader::IndexLoader;
use super::scrub::Scrubber;
use super::tables::Tables;
use super::tree::{self, SPACE_CHECK_BYTES, io_error};
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel, is_full};
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Leveled, Verdict};
use lsm_tree::{AbstractTree, SeqNo, Table};
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Tables grow with the store, up to this factor, so that it has about this many. The library opens each at
/// startup, and compares all pairs after a compaction.
const TABLE_GROWTH_MAX: u64 = 16;
const TABLES_WANTED: u64 = 512;
/// With this many runs awaiting compaction, nothing else may delay it.
const UNCOMPACTED_URGENT: usize = 16;
/// A full compaction is due with this many tombstones, if they are at least one in this many entries.
const TOMBSTONES_MIN: u64 = 10_000;
const ENTRIES_PER_TOMBSTONE: u64 = 8;
/// What a compaction leaves free beyond the reserve. A table's index and filter are written at once.
const MARGIN_BYTES: u64 = 4 << 20;
/// An abandoned compaction waits for this multiple of the time that it took, and at least for the interval.
const RETRY_FACTOR: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Mutations may be refused until a leveled compaction succeeds.
const LEVELED_RETRY_MAX: Duration = Duration::from_secs(15);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Decides when a running compaction must give up.
pub struct Brake {
    disk_reserve: Arc<DiskReserve>,
    is_stopped: AtomicBool,
    /// The running compaction only reclaims space.
    is_optional: AtomicBool,
    is_urgent: AtomicBool,
}

impl Brake {
    pub fn new(disk_reserve: Arc<DiskReserve>) -> Self {
        Self { disk_reserve, is_stopped: false.into(), is_optional: false.into(), is_urgent: false.into() }
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    pub fn note_uncompacted(&self, runs: usize) {
        self.is_urgent.store(runs >= UNCOMPACTED_URGENT, Ordering::Relaxed);
    }

    /// An error from a filter is the only way to interrupt the library's compaction.
    pub fn as_filter(self: &Arc<Self>) -> Arc<dyn Factory> {
        Arc::new(BrakeFilter::new(self))
    }

    fn check(&self) -> io::Result<()> {
        let must_yield = self.is_optional.load(Ordering::Relaxed) && self.is_urgent.load(Ordering::Relaxed);
        if must_yield || self.is_stopped() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        self.disk_reserve.require(MARGIN_BYTES, SpaceLevel::Plenty)
    }
}

struct BrakeFilter {
    brake: AssertUnwindSafe<Arc<Brake>>,
    unchecked_bytes: u64,
}

impl BrakeFilter {
    fn new(brake: &Arc<Brake>) -> Self {
        Self { brake: AssertUnwindSafe(Arc::clone(brake)), unchecked_bytes: SPACE_CHECK_BYTES }
    }
}

impl Factory for BrakeFilter {
    fn name(&self) -> &'static str {
        "brake"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Self::new(&self.brake))
    }
}

impl CompactionFilter for BrakeFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.unchecked_bytes += (item.key().len() + item.value()?.len()) as u64;
        if self.unchecked_bytes >= SPACE_CHECK_BYTES {
            self.unchecked_bytes = 0;
            self.brake.check()?;
        }
        Ok(Verdict::Keep)
    }
}

/// The compaction thread, which also scrubs and loads the indexes.
pub fn run(generation: &Arc<Generation>) {
    let mut compactor = Compactor { generation, leveled_at: Instant::now(), full_at: Instant::now() };
    let mut scrubber = Scrubber::new();
    let mut index_loader = IndexLoader::new();
    while generation.check_running().is_ok() {
        index_loader.run_if_due(generation);
        scrubber.run_if_due(generation);
        match tree::catch_panic(|| compactor.step()) {
            Ok(pause) => generation.compaction_wanted.wait(pause),
            Err(error) => generation.fail(&error),
        }
    }
}

struct Compactor<'a> {
    generation: &'a Generation,
    /// When each kind of compaction may be tried again.
    leveled_at: Instant,
    full_at: Instant,
}

impl Compactor<'_> {
    /// Runs at most one compaction. Returns the pause before the next.
    fn step(&mut self) -> io::Result<Duration> {
        let generation = self.generation;
        generation.delete_unfinished_tables()?;
        let begun = Instant::now();
        if begun < self.leveled_at {
            return Ok(self.leveled_at - begun);
        }

        let compacted = self.compact();
        let was_optional = generation.brake.is_optional.swap(false, Ordering::Relaxed);
        let is_starved = !was_optional && compacted.as_ref().is_err_and(is_full);
        let was_starved = generation.is_starved.swap(is_starved, Ordering::Relaxed);
        if is_starved && !was_starved {
            tracing::warn!("no space to compact the state store: free space on its disk");
        }

        match compacted {
            Ok(false) => return Ok(IDLE_INTERVAL.min(generation.shared.limits.scrub_interval)),
            Ok(true) => generation.publish(None)?,
            Err(error) if tree::is_transient(&error) => {
                let pause = RETRY_INTERVAL.max(begun.elapsed() * RETRY_FACTOR);
                if was_optional {
                    self.full_at = Instant::now() + pause;
                } else {
                    self.leveled_at = Instant::now() + pause.min(LEVELED_RETRY_MAX);
                }
            }
            Err(error) => return Err(error),
        }
        Ok(Duration::ZERO)
    }

    /// Returns whether the tree has changed.
    fn compact(&self) -> io::Result<bool> {
        let Generation { tree, shared, brake, .. } = self.generation;
        let least = shared.limits.table_bytes;
        let table_bytes = (tree.disk_space() / TABLES_WANTED).clamp(least, least * TABLE_GROWTH_MAX);

        let before = tree.current_version().id();
        let strategy = Leveled::default().with_table_target_size(table_bytes);
        tree.compact(Arc::new(strategy), SeqNo::MAX).map_err(io_error)?;
        if tree.current_version().id() != before {
            return Ok(true);
        }

        // The strategy does nothing if every merge in its fullest level is too large.
        let is_stuck = tree.l0_run_count() >= UNCOMPACTED_URGENT;
        let fits = |bytes| shared.disk_reserve.require(bytes, SpaceLevel::Plenty).is_ok();
        let is_due = Instant::now() >= self.full_at
            && bytes_after_mass_deletion(&self.generation.layers().tables).is_some_and(fits);
        if !is_stuck && !is_due {
            return Ok(false);
        }

        brake.is_optional.store(!is_stuck, Ordering::Relaxed);
        tree.major_compact(table_bytes, SeqNo::MAX).map_err(io_error)?;
        Ok(true)
    }
}

/// About what a full compaction would write; None if there are too few tombstones to justify one.
fn bytes_after_mass_deletion(tables: &Tables) -> Option<u64> {
    let entries: u64 = tables.iter().map(|table| table.metadata.item_count).sum();
    let tombstones: u64 = tables.iter().map(Table::tombstone_count).sum();
    let are_many = tombstones >= TOMBSTONES_MIN.max(entries / ENTRIES_PER_TOMBSTONE);
    are_many.then(|| tables.disk_bytes().div_ceil(entries) * entries.saturating_sub(2 * tombstones))
}
