//! The state store: the key-value store that holds the applied state. On disk it is a memtable in front of
//! sled.

pub(crate) mod cache_stats;
pub(crate) mod export;
mod layers;
pub(crate) mod memtable;
mod redo_journal;
pub(crate) mod sled_kv;

use super::checkpoint::{CheckpointData, RowIter};
use super::raft_meta::{self, AppliedRow, LogId, StoredMembership};
#[cfg(any(test, feature = "sim"))]
use super::sim::SimStorage;
use crate::cold_reads::Watched;
use crate::state::kv::{Each, Skip};
use crate::state::{Kv, WriteSet, keys};
use cache_stats::CacheHits;
use memtable::Memtable;
use prost::Message;
use std::io;
#[cfg(any(test, feature = "sim"))]
use std::ops::ControlFlow;
#[cfg(any(test, feature = "sim"))]
use std::sync::Arc;

/// The state store, on disk or simulated.
pub enum StateStore {
    Disk(Memtable),
    #[cfg(any(test, feature = "sim"))]
    Sim(Arc<SimStorage>),
}

/// The key under which the store records the last applied entry.
pub(crate) fn applied_key() -> Vec<u8> {
    vec![keys::tag::RAFT]
}

/// The last entry applied to a store, and the membership as of it.
///
/// # Errors
/// When it cannot be read, or is damaged.
pub fn applied_in(kv: &dyn Kv) -> io::Result<(Option<LogId>, StoredMembership)> {
    match kv.get(&applied_key())? {
        Some(bytes) => AppliedRow::read(&bytes).map(|row| (row.last(), row.membership())),
        None => Ok((None, StoredMembership::default())),
    }
}

impl StateStore {
    fn inner(&self) -> &dyn Kv {
        match self {
            Self::Disk(store) => store,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(storage) => &storage.kv,
        }
    }

    /// The last entry applied, and the membership as of it.
    ///
    /// # Errors
    /// When it cannot be read, or is damaged.
    pub fn applied(&self) -> io::Result<(Option<LogId>, StoredMembership)> {
        applied_in(self.inner())
    }

    /// Replaces the state with a checkpoint's. None: the empty state from before the first entry.
    ///
    /// # Errors
    /// When the snapshot is damaged or the store cannot be written; a restart then finds the old state, or
    /// none.
    pub fn replace(&self, snapshot: Option<&CheckpointData>) -> io::Result<()> {
        let mut rows: Box<dyn Iterator<Item = io::Result<_>>> = match snapshot {
            None => Box::new(std::iter::empty()),
            Some(data) => {
                let reader = data.open()?;
                let last = reader.header.last();
                let members = reader.header.membership();
                let row = raft_meta::applied_row(last.as_ref(), &members).encode_to_vec();
                Box::new(std::iter::once(Ok((applied_key(), row))).chain(RowIter::from(reader)))
            }
        };

        match self {
            Self::Disk(store) => store.replace(&mut rows),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(storage) => {
                let mut writes = WriteSet::new();
                storage.kv.scan(&[], &keys::everything().1, &mut |key, _| {
                    writes.insert(key.into(), None);
                    ControlFlow::Continue(())
                })?;
                for row in rows {
                    let (key, value) = row?;
                    writes.insert(key.into(), Some(value));
                }
                storage.kv.apply(&writes)
            }
        }
    }

    /// Closes the store so that the next start can use it.
    ///
    /// # Errors
    /// When it cannot be synced; the next start builds it again then.
    pub fn close(&self) -> io::Result<()> {
        match self {
            Self::Disk(store) => store.close(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => Ok(()),
        }
    }

    /// Whether the next write must wait for a flush.
    pub(crate) fn needs_backpressure(&self) -> bool {
        match self {
            Self::Disk(store) => store.needs_backpressure(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => false,
        }
    }

    /// The cache hits of the store on disk; zero for a simulated one.
    pub fn cache_hits(&self) -> CacheHits {
        match self {
            Self::Disk(store) => store.cache_hits(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => CacheHits::default(),
        }
    }

    pub(crate) fn mark_for_rebuild(&self) {
        match self {
            Self::Disk(store) => store.mark_for_rebuild(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => {}
        }
    }
}

impl Kv for StateStore {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Watched(self.inner()).get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        Watched(self.inner()).scan(from, to, each)
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        Watched(self.inner()).last(from, to, skip)
    }
    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.inner().apply(writes)
    }
    fn absorb(&self, writes: WriteSet) -> io::Result<()> {
        self.inner().absorb(writes)
    }
    fn flush(&self) -> io::Result<()> {
        self.inner().flush()
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        Watched(self.inner()).freeze(look);
    }
}
