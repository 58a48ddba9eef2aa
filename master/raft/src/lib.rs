//! Consensus: the replicated log and its application to the state store, built on openraft.
//!
//! The rest of the master uses [`Node`] to propose commands, to wait until reads are linearizable, and to
//! watch leadership. Commands are opaque here; `commands/` interprets them, and `storage/` keeps
//! their results.
//!
//! `log/` persists entries and votes. `state_machine.rs` applies entries to the local replica (`replica.rs`),
//! `checkpointer.rs` writes checkpoints, and `log_purger.rs` bounds the log as `retention.rs` allows.
//! `transport/` sends messages and `service/` receives them.
//! `startup.rs` and `replay.rs` reconcile the storage at a start. `voter/` and `membership/` change the group
//! and keep a master that has lost data out of quorums.
//!
//! What openraft calls a snapshot is a *checkpoint* in this crate.

#![expect(clippy::result_large_err, reason = "openraft's own errors")]

mod checkpointer;
mod codec;
pub mod commands;
#[cfg(fuzzing)]
pub mod fuzz;
mod leader_lease;
mod leadership;
pub mod log;
mod log_purger;
mod membership;
mod node;
mod proposer;
mod read_barrier;
pub mod replay;
pub mod replica;
mod retention;
mod service;
pub mod startup;
mod state_machine;
pub mod storage;
#[cfg(test)]
mod tests;
mod transport;
mod types;
mod voter;

use dfs_master_state as state;
use dfs_proto::token::ClusterKey;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use crate::storage::Storage;
pub use crate::storage::state_store::StateEngine;
pub use leader_lease::Standing;
pub use membership::reconfigure::ChangeError;
pub use node::Node;

/// The Raft configuration of one master.
#[derive(Clone)]
pub struct RaftConfig {
    /// This master's id, one of those in `peers`.
    pub id: u64,
    /// `host:port` under which the other masters and clients reach this one.
    pub address: String,
    /// The masters that the cluster begins with, this one included.
    pub peers: BTreeMap<u64, String>,
    /// This master joins an existing cluster, and never forms one.
    pub join: bool,
    /// Whether an empty data directory is enough to form a cluster. Otherwise it needs the founding marker.
    pub bootstrap: bool,
    /// The data directory.
    pub dir: PathBuf,
    /// The cluster id, derived from the cluster key.
    pub cluster_id: String,
    pub key: ClusterKey,
    /// Bytes that are kept free on the disk of the data directory (`storage/disk_reserve.rs`); 0: none.
    pub reserve_bytes: u64,
    /// Memory for the state store's cache.
    pub state_cache_bytes: u64,
    /// Not used with a simulated state store.
    pub state_engine: StateEngine,
    /// The number of applied entries between two checkpoints. A large state is written less often.
    pub snapshot_every_entries: u64,
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The bounds of the election timeout.
    pub election: (Duration, Duration),
    pub storage: Storage,
}

impl RaftConfig {
    /// The default times: a heartbeat each 100 ms, elections after 300 to 600 ms.
    pub const HEARTBEAT: Duration = Duration::from_millis(100);
    pub const ELECTION: (Duration, Duration) = (Duration::from_millis(300), Duration::from_millis(600));
}

/// This master does not lead, or stopped leading before the outcome was known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", if *.unknown {
    "the outcome is unknown: the leader has changed or lost its majority"
} else {
    "this master does not lead"
})]
pub struct NotLeader {
    /// The leader's `host:port`, if known.
    pub leader: Option<String>,
    /// The command may or may not be applied: the client must retry it with the same operation id.
    pub unknown: bool,
}

/// Who leads, as far as this master knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// This master leads, was confirmed by a majority, and has applied everything from before its term.
    pub leading: bool,
    pub term: u64,
    /// `host:port` of the leader.
    pub leader: Option<String>,
}

/// A master as the status shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub address: String,
    pub leader: bool,
    pub voter: bool,
    /// The last entry known to be in its log; 0 unless this master leads.
    pub matched: u64,
}

/// Raft statistics. Entry indexes are 0 where there is no entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub id: u64,
    pub term: u64,
    pub leader: Option<String>,
    pub last_log: u64,
    pub applied: u64,
    pub snapshot: u64,
    pub purged: u64,
    pub members: Vec<Member>,
}
