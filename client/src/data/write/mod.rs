//! Write path: buffers writes in memory, appends them as records to open chunks, and commits them to their files. A
//! commit names only data that is on disk on every replica.
//!
//! ```text
//!            write()                cut: 1 MiB full,             dispatch: a chunk has room
//!                                   old, or flushed              and its window is open
//! program ───────────▶ unsent piece ────────────────▶ queued run ────────────────────────▶ sent record
//!                      (merged, overwritten           (never changes                           │
//!                       in place)                      again)  ▲                               │ acknowledged by all,
//!                                                              │ requeued: its chunk           │ synced on all
//!                                                              │ was given up                  ▼
//!                      dropped from memory ◀────────────── committed ◀──── commit in flight (one an inode)
//! ```
//!
//! [`core::Core`] decides (events in, [`Action`]s out, no runtime, no clock), and `driver::Writer` does the I/O.
//! The invariants:
//!
//! * Written data stays in memory until the master has committed it, or until an error is recorded in its place. A
//!   failed chunk costs time, never data.
//! * An inode's records are committed in the order in which they were cut, so a slow earlier write never overwrites
//!   a later one.
//! * A commit takes effect only when every replica has its records on disk (`commit/prepared.rs` prepares one
//!   earlier).
//! * Memory is bounded. The bound covers unsent data and every uncommitted run and record.

pub mod attrs;
mod backpressure;
pub mod chunk;
mod close_policy;
pub mod commit;
pub mod core;
mod dispatch;
pub(crate) mod driver;
pub mod errors;
pub mod extents;
mod fan_out;
pub mod inode;
mod pack;
mod running_clock;
#[cfg(test)]
mod tests;

use crate::async_meta::ordered_queue::QueuePosition;
use crate::leases::Leases;
use dfs_proto::v1;
use dfs_proto::{ChunkId, FsResult, InodeNo, NodeId};
use std::time::Duration;

/// The lease that allows a write to be buffered.
#[derive(Clone, Copy)]
pub enum Under<'l> {
    /// A write lease that is not being given up.
    WriteLease(&'l Leases),
    /// Any lease, also one that is being given up: for what the kernel writes back of a shared mapping.
    AnyLease(&'l Leases),
    #[cfg(test)]
    Nothing,
}

/// Numbers the runs of an inode in the order in which they were cut. 0 stands before the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunNo(pub u64);

/// Which chunks an inode's bytes go into.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Policy {
    /// Replicas a chunk shall have.
    pub replicas: u32,
    /// Payload bytes a chunk holds.
    pub chunk_size: u64,
}

/// A [`Policy`] with its write quorum. Inodes with the same one share a pool of chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub struct PoolPolicy {
    /// Replicas a chunk shall have.
    pub replicas: u32,
    /// Payload bytes a chunk holds.
    pub chunk_size: u64,
    /// Replicas a chunk must have; 0: as the cluster's settings say.
    pub min_replicas: u32,
}

impl From<Policy> for PoolPolicy {
    fn from(Policy { replicas, chunk_size }: Policy) -> Self {
        Self { replicas, chunk_size, min_replicas: 0 }
    }
}

/// A caller that waits for data to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Waiter {
    /// A flush, which tells its caller of errors.
    Flush(u64),
    /// The same, for who only wants to know that the bytes are durable: the masters may still have to make the commit.
    Sync(u64),
    /// A change of names that a program was told of, and that comes after the bytes.
    Change(QueuePosition),
}

/// One commit in flight: its answer names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommitId(pub u64);

/// The write side's settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Bytes that may wait in memory.
    pub memory: u64,
    /// How long an append may make no progress before its chunk is given up.
    pub append_progress: Duration,
    /// How long bytes may make no progress before they are dropped and the error is kept. Zero: for ever.
    pub operation_timeout: Duration,
    /// How old uncommitted bytes grow before they are sent, synced and committed without being asked.
    pub write_behind: Duration,
}

/// I/O that the state machine requests from the driver.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send an append to a replica of its chunk, in this order. The checksums are still to be filled in.
    Append { address: String, request: v1::AppendRequest },
    /// Ask the master to commit, on somebody's behalf; answer with [`core::Core::committed`]. `last_for`: changes that come after it, and for
    /// which nothing else of the inode is to be committed. `made`: the slices that are part of the file when it is answered.
    Commit {
        ino: InodeNo,
        id: CommitId,
        cred: v1::Cred,
        commit: v1::Commit,
        last_for: Vec<QueuePosition>,
        made: Vec<v1::CommitSlice>,
    },
    /// Ask the master for chunks; answer with [`core::Core::allocated`].
    Alloc { policy: PoolPolicy, count: u32 },
    /// Tell the master that nothing more is appended to a chunk; answer with [`core::Core::sealed`].
    Seal { chunk: ChunkId, failed: bool, suspects: Vec<NodeId> },
    /// What somebody waits for is committed, or lost.
    Wake { ino: InodeNo, waiter: Waiter, result: FsResult<Option<v1::Attr>> },
    /// Small committed bytes, worth keeping for reads.
    Keep { chunk: ChunkId, offset: u64, bytes: bytes::Bytes },
}
