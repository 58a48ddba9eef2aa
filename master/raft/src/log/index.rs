//! The log in memory: its state, where each entry is stored, and the payloads of the latest entries. It has
//! only what is durable. No I/O.

use super::file::{Location, LogFile};
use super::record::{LogState, Record, RecordError, StoredPayload};
use crate::storage::raft_meta::LogId;
use openraft::LogIdOptionExt;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Memory for the payloads of the latest entries, which replication and the state machine read.
const CACHE_BYTES: usize = 32 << 20;

/// An entry's payload, or where to read it.
pub(super) enum Found {
    Cached(StoredPayload),
    Stored(Location),
}

#[derive(Default)]
pub(super) struct Index {
    pub state: LogState,
    /// The position after the last record.
    end: u64,
    /// The files that are needed, each with the log's last entry at the time of its creation.
    files: VecDeque<(Arc<LogFile>, Option<LogId>)>,
    /// The files that have only purged entries, oldest first.
    pub purged_files: VecDeque<Arc<LogFile>>,
    /// Consecutive entries, up to the last.
    entries: VecDeque<(LogId, Location)>,
    /// The payloads of the last entries, and the total length of their records.
    cache: VecDeque<StoredPayload>,
    cached_bytes: usize,
}

impl Index {
    /// Adds the next record. The first one of each file, and no other, has the state.
    pub fn add(&mut self, record: Record, location: Location) -> Result<(), RecordError> {
        if matches!(record, Record::State(_)) != (location.offset == 0) {
            return Err(RecordError::OutOfOrder);
        }
        self.state = match record {
            Record::State(state) if self.files.is_empty() => state,
            _ => self.state.after(&record)?,
        };
        self.end = location.end().position();

        match record {
            Record::State(state) => self.files.push_back((location.file, state.last)),
            Record::Entry(id, payload) => self.push(id, payload, location),
            Record::Truncate(_) => self.truncate(),
            Record::Purge(upto) => self.purge(upto),
            Record::Vote(_) | Record::Commit(_) => {}
        }
        self.release_files();
        Ok(())
    }

    fn push(&mut self, id: LogId, payload: StoredPayload, location: Location) {
        self.cached_bytes += location.length;
        self.cache.push_back(payload);
        self.entries.push_back((id, location));

        while self.cached_bytes > CACHE_BYTES {
            self.evict();
        }
    }

    /// Drops the oldest cached payload.
    fn evict(&mut self) {
        self.cached_bytes -= self.entries[self.entries.len() - self.cache.len()].1.length;
        self.cache.pop_front();
    }

    fn truncate(&mut self) {
        let end = self.state.last.next_index();
        while let Some((_, location)) = self.entries.pop_back_if(|(id, _)| id.index >= end) {
            if self.cache.pop_back().is_some() {
                self.cached_bytes -= location.length;
            }
        }
    }

    fn purge(&mut self, upto: LogId) {
        while self.entries.front().is_some_and(|(id, _)| *id <= upto || id.index <= upto.index) {
            if self.cache.len() == self.entries.len() {
                self.evict();
            }
            self.entries.pop_front();
        }
    }

    fn release_files(&mut self) {
        let Some(purged) = self.state.purged else { return };
        while self.files.get(1).is_some_and(|(_, last_before)| *last_before <= Some(purged)) {
            self.purged_files.extend(self.files.pop_front().map(|(file, _)| file));
        }
    }

    /// Whether it has all entries that are not purged, although earlier files were removed.
    pub fn is_complete(&self) -> bool {
        let LogState { last, purged, .. } = self.state;
        let first = self.entries.front().map_or(last.next_index(), |(id, _)| id.index);
        first == purged.next_index()
    }

    /// The positions that the needed files span.
    pub fn span(&self) -> Range<u64> {
        self.files.front().map_or(self.end, |(file, _)| file.start)..self.end
    }

    /// Where an index lies in `entries`, or the nearer end.
    fn slot_of(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |(id, _)| id.index);
        usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX).min(self.entries.len())
    }

    pub fn id_of(&self, index: u64) -> Option<LogId> {
        self.entries.get(self.slot_of(index)).map(|(id, _)| *id).filter(|id| id.index == index)
    }

    /// The entries in a range, until their records total `max_bytes`.
    pub fn find(&self, range: Range<u64>, max_bytes: usize) -> Vec<(LogId, Found)> {
        let first_cached = self.entries.len() - self.cache.len();
        let mut found = Vec::new();
        let mut bytes = 0;

        for slot in self.slot_of(range.start)..self.slot_of(range.end) {
            let (id, location) = &self.entries[slot];
            let payload = match slot.checked_sub(first_cached) {
                Some(cached) => Found::Cached(self.cache[cached].clone()),
                None => Found::Stored(location.clone()),
            };
            found.push((*id, payload));

            bytes += location.length;
            if bytes >= max_bytes {
                break;
            }
        }
        found
    }
}
