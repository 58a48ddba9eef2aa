//! openraft's log storage traits for the log.

use super::record::Record;
use super::{LogStore, StoredPayload};
use crate::codec;
use crate::storage::raft_meta::{LogId, Vote};
use crate::types::{Entry, StorageError, StorageIOError, TypeConfig};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogState, OptionalSend, RaftLogReader};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

/// The size limit of one message to a follower, which must fit into a gRPC message.
const READ_BYTES: usize = 2 << 20;

fn read_error(error: &io::Error) -> StorageError {
    StorageIOError::read_logs(AnyError::new(error)).into()
}

fn write_error(error: &io::Error) -> StorageError {
    StorageIOError::write_logs(AnyError::new(error)).into()
}

impl LogStore {
    fn entries(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let found = self.read(range, max_bytes).map_err(|error| read_error(&error))?;
        let entries = found.into_iter().map(|(id, payload)| codec::entry(id, payload.kind, payload.data));
        entries.collect::<io::Result<_>>().map_err(|error| read_error(&error))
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
        self.entries(from..to, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> Result<Vec<Entry>, StorageError> {
        self.entries(from..to, READ_BYTES)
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
        let saved = self.store(vec![Record::Vote(*vote)]).await;
        saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let state = self.state().map_err(|error| StorageIOError::read_vote(AnyError::new(&error)))?;
        Ok(state.vote)
    }

    // Saved for `replay`, which applies the entries up to it before openraft starts, so openraft need not
    // read it. A restarted master learns of the few later commits from the leader, or as the leader by
    // committing its first entry. It serves no requests until then.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        if committed.is_some() {
            *self.0.committed.lock() = committed;
        }
        Ok(())
    }

    // openraft 0.9 does nothing else until the callback, so waiting here costs no concurrency.
    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let stored = |entry: Entry| {
            let (kind, data) = codec::payload_parts(&entry.payload);
            (entry.log_id, StoredPayload { kind, data })
        };
        let entries = entries.into_iter().map(stored).collect();

        callback.log_io_completed(self.append_entries(entries).await);
        Ok(())
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        self.truncate_from(since.index).await.map_err(|error| write_error(&error))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        self.purge_upto(upto).await.map_err(|error| write_error(&error))
    }
}
