//! Everything that changes the cache directory: loading, appending and evicting. All calls block.
//!
//! Nothing is synced. After a crash a record is whole, or fails its checksums and is fetched again.

use super::directory::Directory;
use super::error::CacheError;
use super::format::{DATA, ENTRY_LEN, Entry, INDEX, Key, SegmentName, checksums_len, is_same_cluster};
use super::index::Index;
use super::metrics::{Metrics, count};
use super::store::Store;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// A segment is closed at this fraction of either limit, or at `SEGMENT_MAX`.
const SEGMENTS: u64 = 64;
const SEGMENT_MAX: u64 = 1 << 30;
/// Blocks that are kept free for the rounding of a new segment's files, and for the directories.
const SPARE_BLOCKS: u64 = 8;
/// A cached prefix up to this length is written again, so that a later read finds its data in one record.
const OVERLAP_MAX: usize = 32 << 10;

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) bytes: u64,
    /// Bounds the memory of the index.
    pub(super) records: usize,
}

/// Why data is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// A program has read it. The replacement policy may refuse it.
    Read,
    Warming,
}

/// The segment that takes new records.
struct Active {
    name: SegmentName,
    data: File,
    index: File,
    len: u64,
    records: u64,
}

pub(super) struct Writer {
    pub(super) store: Arc<Store>,
    metrics: Arc<Metrics>,
    limits: Limits,
    scope: u64,
    next_number: u64,
    active: Option<Active>,
}

impl Writer {
    /// Reads the index files, and evicts the oldest segments beyond the limits.
    pub(super) fn load(
        directory: Directory,
        scope: u64,
        limits: Limits,
        metrics: Arc<Metrics>,
    ) -> Result<Self, CacheError> {
        let names = directory.segments()?;
        let store = Arc::new(Store { directory, index: Mutex::new(Index::new()) });
        let mut writer = Self { store, metrics, limits, scope, next_number: 0, active: None };

        for name in names {
            let is_duplicate = name.number < writer.next_number;
            writer.next_number = name.number + 1;
            if is_duplicate {
                writer.store.directory.remove(name)?;
            } else if let Err(error) = writer.load_segment(name) {
                if error.is_shortage() {
                    return Err(error);
                }
                writer.metrics.report(&error);
                writer.evict(name)?;
            }
            writer.evict_for(0, 0)?;
        }
        Ok(writer)
    }

    fn load_segment(&self, name: SegmentName) -> Result<(), CacheError> {
        let Store { directory, index } = &*self.store;
        let entries = directory.open_file(name, INDEX)?;
        let space = directory.space_of([&directory.open_file(name, DATA)?, &entries])?;
        index.lock().set_space(name, space);
        // Another cluster's data only takes space until it is evicted.
        if name.scope != self.scope {
            return Ok(());
        }

        let entry_count = (entries.metadata()?.len() / ENTRY_LEN as u64).min(self.records_per_segment());
        let mut entries = BufReader::with_capacity(64 << 10, entries);
        let mut bytes = [0; ENTRY_LEN];
        for _ in 0..entry_count {
            entries.read_exact(&mut bytes)?;
            match Entry::decode(&bytes) {
                Some(entry) => index.lock().insert(name, entry),
                None => self.metrics.report(&CacheError::Corrupt),
            }
        }
        Ok(())
    }

    const fn records_per_segment(&self) -> u64 {
        (self.limits.records as u64).div_ceil(SEGMENTS)
    }

    /// Stores data, unless the cache has it or refuses it.
    pub(super) fn write(
        &mut self,
        key: Key,
        data: &[u8],
        is_encrypted: bool,
        cause: Cause,
    ) -> Result<(), CacheError> {
        let cached = self.store.index.lock().stretch(key, &(key.offset..key.offset + data.len() as u64));
        let (key, data) = match (cached.end - key.offset) as usize {
            prefix if prefix == data.len() => return Ok(()),
            prefix if prefix > OVERLAP_MAX => (key.at(cached.end), &data[prefix..]),
            _ => (key, data),
        };

        let space =
            (checksums_len(data.len()) + data.len()) as u64 + SPARE_BLOCKS * self.store.directory.block;
        let is_refused = cause == Cause::Read && !self.store.index.lock().admits(key);
        if is_refused && !self.has_room(space)? {
            return Ok(());
        }

        self.make_room(space)?;
        let mut active = match self.active.take().filter(|active| active.name.is_encrypted == is_encrypted) {
            Some(active) => active,
            None => self.create_segment(is_encrypted)?,
        };

        if let Err(error) = self.append(&mut active, key, data) {
            if active.records == 0 || matches!(error, CacheError::Removed) {
                self.evict(active.name)?;
            }
            return Err(error);
        }
        count(&self.metrics.written_bytes, data.len());

        let is_full = active.len >= (self.limits.bytes / SEGMENTS).min(SEGMENT_MAX)
            || active.records >= self.records_per_segment();
        self.active = (!is_full).then_some(active);
        Ok(())
    }

    fn create_segment(&mut self, is_encrypted: bool) -> io::Result<Active> {
        let name = SegmentName { number: self.next_number, scope: self.scope, is_encrypted };
        self.next_number += 1;

        let directory = &self.store.directory;
        let data = directory.create_file(name, DATA)?;
        let index =
            directory.create_file(name, INDEX).or_else(|error| directory.remove(name).and(Err(error)))?;
        Ok(Active { name, data, index, len: 0, records: 0 })
    }

    fn append(&self, active: &mut Active, key: Key, data: &[u8]) -> Result<(), CacheError> {
        let checksums = key.checksums(data);
        let entry = Entry { key, position: active.len as u32, len: data.len() as u32 };
        let written = extend(&active.data, active.len, &[&checksums, data])
            .and_then(|()| extend(&active.index, active.records * ENTRY_LEN as u64, &[&entry.encode()]));

        // A failed write may have taken space too.
        let space = self.store.directory.space_of([&active.data, &active.index])?;
        let mut index = self.store.index.lock();
        index.set_space(active.name, space);
        written?;

        index.insert(active.name, entry);
        active.len += (checksums.len() + data.len()) as u64;
        active.records += 1;
        Ok(())
    }

    /// Whether a record can be stored without an eviction.
    fn has_room(&self, space: u64) -> Result<bool, CacheError> {
        Ok(self.fits(space, 1) && self.store.directory.has_room(space)?)
    }

    /// Whether the limits allow so many more bytes and records.
    fn fits(&self, space: u64, records: usize) -> bool {
        let index = self.store.index.lock();
        index.used() + space <= self.limits.bytes && index.record_count() + records <= self.limits.records
    }

    fn make_room(&mut self, space: u64) -> Result<(), CacheError> {
        self.evict_for(space, 1)?;

        // Some file systems free space late, so this gives up only as much as it needs.
        let target = self.store.index.lock().used().saturating_sub(2 * space);
        while !self.store.directory.has_room(space)? {
            if self.store.index.lock().used() <= target {
                return Err(CacheError::Full);
            }
            self.evict_least_used()?;
        }
        Ok(())
    }

    /// Evicts until the limits allow so many more bytes and records.
    fn evict_for(&mut self, space: u64, records: usize) -> Result<(), CacheError> {
        while !self.fits(space, records) {
            self.evict_least_used()?;
        }
        Ok(())
    }

    fn evict_least_used(&mut self) -> Result<(), CacheError> {
        let victim = self.store.index.lock().segments().next().ok_or(CacheError::Full)?;
        self.evict(victim)
    }

    /// A segment that cannot be removed still counts, so the cache stops growing.
    fn evict(&mut self, name: SegmentName) -> Result<(), CacheError> {
        self.active.take_if(|active| active.name == name);
        self.store.directory.remove(name)?;
        self.store.index.lock().remove_segment(name);
        count(&self.metrics.evictions, 1);
        Ok(())
    }

    /// Removes what was cached before this cluster's encryption was switched on.
    pub(super) fn evict_plaintext(&mut self) -> Result<(), CacheError> {
        let is_plaintext = |name: &SegmentName| is_same_cluster(name.scope, self.scope) && !name.is_encrypted;
        let names: Vec<_> = self.store.index.lock().segments().filter(is_plaintext).collect();
        names.into_iter().try_for_each(|name| self.evict(name))
    }
}

/// Sets the length first: for a write beyond the end, XFS allocates far more than was written.
fn extend(file: &File, mut position: u64, parts: &[&[u8]]) -> io::Result<()> {
    file.set_len(position + parts.iter().map(|part| part.len() as u64).sum::<u64>())?;
    for part in parts {
        file.write_all_at(part, position)?;
        position += part.len() as u64;
    }
    Ok(())
}
