//! The state store: the key-value store that holds the applied state. On disk it is a memtable in front of
//! sled, or the fjall engine.

pub mod cache_stats;
pub mod export;
mod fjall;
mod layers;
mod long_rows;
pub(crate) mod memtable;
pub mod opening;
mod redo_journal;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod sim;
#[cfg(any(test, feature = "sim"))]
mod sim_rows;
pub(crate) mod sled_kv;
pub(crate) mod sled_trust;

use super::checkpoint::{CheckpointData, RowIter};
use super::raft_meta::{self, AppliedRow, LogId, StoredMembership};
use crate::state::kv::{Each, EachKey, Skip};
use crate::state::{Kv, WriteSet, keys};
use crate::storage::cold_reads::Watched;
use cache_stats::CacheHits;
use fjall::FjallKv;
use memtable::Memtable;
use prost::Message;
use serde::Deserialize;
#[cfg(any(test, feature = "sim"))]
use sim::SimStore;
use std::io;
#[cfg(any(test, feature = "sim"))]
use std::ops::ControlFlow;
use std::sync::Arc;

/// The storage engine of a master's state store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StateEngine {
    #[default]
    Sled,
    /// A log-structured merge tree, for large namespaces.
    Fjall,
}

impl StateEngine {
    /// As in the settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sled => "sled",
            Self::Fjall => "fjall",
        }
    }
}

/// The state store, on disk or simulated.
pub enum StateStore {
    Disk(Memtable),
    Fjall(FjallKv),
    #[cfg(any(test, feature = "sim"))]
    Sim(Arc<SimStore>),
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
            Self::Fjall(store) => store,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(storage) => &storage.kv,
        }
    }

    /// A simulated store stands for the engine whose durability it has.
    pub fn engine(&self) -> StateEngine {
        if self.is_durable() { StateEngine::Fjall } else { StateEngine::Sled }
    }

    /// False: it is simulated, and so may be the disk.
    pub(crate) fn is_real(&self) -> bool {
        matches!(self, Self::Disk(_) | Self::Fjall(_))
    }

    /// Whether what [`Kv::flush`] has written survives a power loss.
    pub fn is_durable(&self) -> bool {
        match self {
            Self::Disk(_) => false,
            Self::Fjall(_) => true,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(storage) => storage.is_durable(),
        }
    }

    /// A consistent view that delays no writer, however long it lives. Only an open fjall store has one.
    pub fn view(&self) -> Option<Arc<dyn Kv>> {
        let Self::Fjall(store) = self else { return None };
        Some(Arc::new(store.view().ok()?))
    }

    /// The size of a fjall store's tables; zero for any other store.
    pub fn disk_bytes(&self) -> u64 {
        if let Self::Fjall(store) = self { store.disk_bytes() } else { 0 }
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
            Self::Fjall(store) => store.replace(&mut rows),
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
            Self::Fjall(store) => store.close(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => Ok(()),
        }
    }

    /// Whether the next write must wait for a flush.
    pub(crate) fn needs_backpressure(&self) -> bool {
        match self {
            Self::Disk(store) => store.needs_backpressure(),
            Self::Fjall(store) => store.needs_backpressure(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => false,
        }
    }

    /// The cache hits of the store on disk; zero for a simulated one.
    pub fn cache_hits(&self) -> CacheHits {
        match self {
            Self::Disk(store) => store.cache_hits(),
            Self::Fjall(store) => store.cache_hits(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => CacheHits::default(),
        }
    }

    pub(crate) fn mark_for_rebuild(&self) {
        // A fjall store may be the only copy. It records damage to its files by itself.
        if let Self::Disk(store) = self {
            store.mark_for_rebuild();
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
    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        Watched(self.inner()).scan_keys(from, to, each)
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
        match self {
            Self::Disk(store) => store.flush(),
            Self::Fjall(store) => store.flush(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(store) => store.flush(),
        }
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        Watched(self.inner()).freeze(look);
    }
}
