//! The Raft log: openraft's log storage traits, over a directory or over simulated storage.

pub mod disk;
mod journal;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod sim;
mod torn_tail;

use super::codec;
use super::types::{Entry, StorageError, StorageIOError, TypeConfig};
use crate::storage::identity::KnownLevel;
use crate::storage::log_record::{StoredId, StoredPayload};
use crate::storage::raft_meta::{LogId, Vote};
use disk::{DiskLog, Flushed, read_error, write_error};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogState, OptionalSend, RaftLogReader};
#[cfg(any(test, feature = "sim"))]
use sim::SimLog;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// The size limit of one message to a follower, which must fit into a gRPC message.
const READ_BYTES: usize = 2 << 20;

/// The log. Clones are handles to the same log.
#[derive(Clone)]
pub enum LogStore {
    Disk(DiskLog),
    #[cfg(any(test, feature = "sim"))]
    Sim(SimLog),
}

impl LogStore {
    /// The last purged and the last log id.
    ///
    /// # Errors
    /// When the log is closed.
    pub fn ends(&self) -> io::Result<(Option<LogId>, Option<LogId>)> {
        match self {
            Self::Disk(log) => log.ends(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => Ok(log.ends()),
        }
    }

    /// The offsets that the log's files span, in bytes since its creation. A simulated log has no files.
    ///
    /// # Errors
    /// When the log is closed.
    pub fn span(&self) -> io::Result<std::ops::Range<u64>> {
        match self {
            Self::Disk(log) => log.span(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => Ok(0..0),
        }
    }

    /// The last entry that is known to be committed; later ones may be, too.
    ///
    /// # Errors
    /// When the log is closed.
    pub fn committed(&self) -> io::Result<Option<LogId>> {
        match self {
            Self::Disk(log) => log.committed(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => Ok(log.committed()),
        }
    }

    /// See [`DiskLog::follow_level`].
    pub fn follow_level(&self, level: Arc<KnownLevel>) {
        match self {
            Self::Disk(log) => log.follow_level(level),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => {}
        }
    }

    /// Syncs what is left and releases the directory.
    pub fn close(&self) {
        match self {
            Self::Disk(log) => log.close(),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(_) => {}
        }
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let found = match self {
            Self::Disk(log) => log.read(from, to, max_bytes),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => Ok(log.read(from, to, max_bytes)),
        };
        found
            .and_then(|found| {
                found.into_iter().map(|(id, payload)| codec::entry(id, payload.kind, payload.data)).collect()
            })
            .map_err(|error| read_error(&error))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, to, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(from, to, READ_BYTES)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let (purged, last) = self.ends().map_err(|error| read_error(&error))?;
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let saved = match self {
            Self::Disk(log) => log.save_vote(*vote).await,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => log.save_vote(*vote).await,
        };
        saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        match self {
            Self::Disk(log) => {
                log.vote().map_err(|error| StorageIOError::read_vote(AnyError::new(&error)).into())
            }
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => Ok(log.vote()),
        }
    }

    // Saved for `replay`, which applies the entries up to it before openraft starts, so openraft need not
    // read it. A restarted master learns of the few later commits from the leader, or as the leader by
    // committing its first entry. It serves no requests until then.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        if let Some(committed) = committed {
            match self {
                Self::Disk(log) => log.save_committed(&committed),
                #[cfg(any(test, feature = "sim"))]
                Self::Sim(log) => log.save_committed(&committed),
            }
        }
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<(StoredId, StoredPayload)> = entries
            .into_iter()
            .map(|entry| {
                let (kind, data) = codec::payload_parts(&entry.payload);
                ((&entry.log_id).into(), StoredPayload { kind, data })
            })
            .collect();

        let done = Flushed::Raft(callback);
        let appended = match self {
            Self::Disk(log) => log.append(entries, done),
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => log.append(entries, done).await,
        };
        appended.map_err(|error| write_error(&error))
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        let truncated = match self {
            Self::Disk(log) => log.truncate(since.index).await,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => log.truncate(since.index).await,
        };
        truncated.map_err(|error| write_error(&error))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        let purged = match self {
            Self::Disk(log) => log.purge(&upto).await,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(log) => log.purge(&upto).await,
        };
        purged.map_err(|error| write_error(&error))
    }
}
