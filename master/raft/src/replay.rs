//! Log replay at startup: applies the entries that the state store lacks, a few at a time.
//!
//! After a power loss these are all entries since the last checkpoint. openraft would read them into memory
//! at once when it learns the commit index. So they are applied before openraft starts, up to the commit
//! index that the log has recorded.

use super::log::LogStore;
use super::replica::ReplicaState;
use super::state_machine::StateMachine;
use crate::storage::raft_meta::LogId;
use dfs_proto::v1;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftLogReader};
use prost::Message;
use std::io;
use std::sync::Arc;

/// A replay of at least this many entries is logged.
const MANY: u64 = 10_000;

/// Applies all entries up to and including `end`.
///
/// # Errors
/// When an entry is missing or damaged, or the state store cannot be written.
pub async fn replay(mut log: LogStore, shared: &Arc<ReplicaState>, end: Option<LogId>) -> io::Result<()> {
    let next = || shared.applied().0.map_or(0, |applied| applied.index + 1);
    let Some(end) = end.map(|end| end.index).filter(|end| *end >= next()) else { return Ok(()) };
    if end - next() >= MANY {
        tracing::info!(from = next(), to = end, "replaying the Raft log into the state store");
    }

    let mut machine = StateMachine(Arc::clone(shared));
    while next() <= end {
        let from = next();
        // As many as a message to a follower holds.
        let entries = log.limited_get_log_entries(from, end + 1).await.map_err(io::Error::other)?;
        if entries.first().is_none_or(|entry| entry.log_id.index != from) {
            return Err(io::Error::other(format!("the log has no entry {from}")));
        }
        machine.apply(entries).await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Whether a command matches among the entries that the log has beyond the applied state.
///
/// # Errors
/// When an entry is damaged.
pub async fn any_unapplied(
    mut log: LogStore,
    shared: &ReplicaState,
    matches: impl Fn(&v1::Command) -> bool,
) -> io::Result<bool> {
    let mut next = shared.applied().0.map_or(0, |applied| applied.index + 1);
    let end = log.ends().map_err(io::Error::other)?.1.map_or(0, |last| last.index + 1);
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await.map_err(io::Error::other)?;
        next = entries.last().map_or(end, |entry| entry.log_id.index + 1);
        for entry in entries {
            if let EntryPayload::Normal(batch) = entry.payload
                && v1::Batch::decode(batch.0)?.commands.iter().any(&matches)
            {
                return Ok(true);
            }
        }
    }

    Ok(false)
}
