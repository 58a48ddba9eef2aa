//! The type configuration of openraft.

use crate::commands::Outcome;
use crate::storage::checkpoint::CheckpointData;
use crate::storage::raft_meta::{LogId, Vote};
use bytes::Bytes;
use openraft::BasicNode;

openraft::declare_raft_types!(
    /// This crate's Raft: an entry is an encoded batch, and its response is the outcomes of the batch's
    /// commands.
    pub TypeConfig:
        D = Payload,
        R = Answers,
        NodeId = u64,
        Node = BasicNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = CheckpointData,
        Responder = openraft::impls::OneshotResponder<TypeConfig>,
        AsyncRuntime = openraft::TokioRuntime,
);

/// An encoded `v1::Batch`.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(pub Bytes);

impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a batch of {} bytes", self.0.len())
    }
}

/// The outcomes of one entry's commands, in order; empty for entries without commands.
#[derive(Debug, Default)]
pub struct Answers(pub Vec<Outcome>);

pub type Raft = openraft::Raft<TypeConfig>;
pub type Entry = openraft::Entry<TypeConfig>;
pub type Metrics = openraft::RaftMetrics<u64, BasicNode>;
pub type StorageError = openraft::StorageError<u64>;
pub type StorageIOError = openraft::StorageIOError<u64>;

/// A master's vote and the last entry of its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    pub vote: Vote,
    pub last: Option<LogId>,
}
