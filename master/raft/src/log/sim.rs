//! The simulated Raft log: the calls of the disk log, over simulated storage.

use super::disk::Flushed;
use crate::storage::log_record::{StoredId, StoredPayload};
use crate::storage::raft_meta::{LogId, Vote};
use crate::storage::sim::SimStorage;
use raft_log::Callback;
use std::io;
use std::sync::Arc;

/// The log in [`SimStorage`]; the same calls as `DiskLog` has.
#[derive(Clone)]
pub struct SimLog(Arc<SimStorage>);

impl SimLog {
    /// Opens the log as after a restart: unsynced entries are lost.
    pub fn open(storage: Arc<SimStorage>) -> Self {
        {
            let mut log = storage.log();
            let synced = log.synced;
            log.entries.split_off(&synced);
            log.to_note = None;
        }
        Self(storage)
    }

    pub fn ends(&self) -> (Option<LogId>, Option<LogId>) {
        let log = self.0.log();
        let purged: Option<LogId> = log.purged.as_ref().map(Into::into);
        (purged, log.entries.values().next_back().map(|(id, _)| id.into()).or(purged))
    }

    pub fn vote(&self) -> Option<Vote> {
        self.0.log().vote
    }

    pub fn committed(&self) -> Option<LogId> {
        self.0.log().committed.as_ref().map(Into::into)
    }

    pub fn save_committed(&self, committed: &LogId) {
        self.0.log().to_note = Some(committed.into());
    }

    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.0.sync().await?;
        self.0.log().vote = Some(vote);
        Ok(())
    }

    pub async fn truncate(&self, index: u64) -> io::Result<()> {
        self.0.sync().await?;
        let mut log = self.0.log();
        log.entries.split_off(&index);
        log.synced = log.synced.min(index);
        Ok(())
    }

    pub async fn purge(&self, upto: &LogId) -> io::Result<()> {
        self.0.sync().await?;
        let mut log = self.0.log();
        if log.purged.is_none_or(|purged| purged.2 < upto.index) {
            log.entries = log.entries.split_off(&(upto.index + 1));
            log.purged = Some(upto.into());
            log.synced = log.synced.max(upto.index + 1);
        }
        Ok(())
    }

    pub async fn append(&self, entries: Vec<(StoredId, StoredPayload)>, done: Flushed) -> io::Result<()> {
        let end = entries.last().map(|(id, _)| id.2 + 1);
        self.0.log().entries.extend(entries.into_iter().map(|(id, payload)| (id.2, (id, payload))));
        let result = self.0.sync().await;
        if result.is_ok() {
            let mut log = self.0.log();
            log.synced = end.unwrap_or(log.synced);
            log.committed = log.committed.max(log.to_note);
        }
        done.send(result);
        Ok(())
    }

    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> Vec<(LogId, StoredPayload)> {
        let mut found = Vec::new();
        let mut bytes = 0;
        if from >= to {
            return found;
        }
        for (id, payload) in self.0.log().entries.range(from..to).map(|(_, entry)| entry) {
            bytes += payload.data.len();
            found.push((id.into(), payload.clone()));
            if bytes >= max_bytes {
                break;
            }
        }
        found
    }
}
