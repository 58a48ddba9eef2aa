//! Write path: buffers writes in memory, appends them as records to open chunks, and commits them to their
//! files. A commit names only data that is on disk on every replica.
//!
//! ```text
//!            write()                cut: 1 MiB full,             dispatch: a chunk has space
//!                                   old, or flushed              and its window is open
//! program ───────────▶ unsent piece ────────────────▶ queued run ────────────────────────▶ sent record
//!                      (merged, overwritten           (never changes                           │
//!                       in place)                      again)  ▲                               │ acknowledged by all,
//!                                                              │ requeued: its chunk           │ synced on all
//!                                                              │ was abandoned                 ▼
//!                      dropped from memory ◀────────────── committed ◀──── commit in flight (one an inode)
//! ```
//!
//! [`core::Core`] decides (events in, [`Action`]s out, no runtime, no clock), and `driver::Writer` does the
//! I/O. The invariants:
//!
//! * Written data stays in memory until the master has committed it, or until an error is recorded in its
//!   place. A failed chunk or an outage costs time, never data.
//! * An inode's records are committed in the order in which they were cut, so a slow earlier write never
//!   overwrites a later one.
//! * A commit takes effect only when every replica has its records on disk (`commit/prepared.rs` prepares one
//!   earlier).
//! * Memory is bounded. The bound covers unsent data and every uncommitted run and record.

pub mod attrs;
mod backpressure;
pub mod chunk_pool;
mod close_policy;
pub mod commit;
pub mod core;
pub(crate) mod driver;
pub mod errors;
pub mod extents;
mod fan_out;
pub mod inode;
pub(crate) mod outage;
mod pacing;
mod pack;
mod running_clock;
pub(crate) mod snapshot;
mod takeover;
#[cfg(test)]
mod tests;

use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::encrypt::Encryption;
use crate::leases::Leases;
use dfs_proto::v1;
use dfs_proto::{ChunkId, FsResult, InodeNo, NodeId};
use std::time::Duration;

/// The lease that allows a write to be buffered.
#[derive(Clone, Copy)]
pub enum Under<'l> {
    /// A write lease on the written bytes that is not being returned.
    WriteLease(&'l Leases),
    /// Any lease, even one that is being returned. Used when the kernel writes back a shared mapping.
    AnyLease(&'l Leases),
    #[cfg(test)]
    Nothing,
}

/// Numbers the runs of an inode in the order in which they were cut, starting at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunNo(pub u64);

/// Which chunks an inode's bytes go into. Inodes with the same policy share a pool of chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PoolPolicy {
    /// The replication factor.
    pub replicas: u32,
    /// Payload bytes a chunk holds.
    pub chunk_size: u64,
    /// The minimum number of replicas. 0: the cluster's setting.
    pub min_replicas: u32,
    /// The storage class. 0: any disk.
    pub class: u64,
    /// The data must not spill over to another class.
    pub is_strict: bool,
}

/// A caller that waits for data to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Waiter {
    /// A flush, which reports errors to its caller.
    Flush(u64),
    /// The same, but waits only until the data is durable. The commit may be only prepared.
    Sync(u64),
    /// An asynchronous name change that is ordered after the data.
    Change(QueuePosition),
}

/// Identifies a commit in flight, to match it with its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommitId(pub u64);

/// The write path's settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Limit on buffered bytes.
    pub memory: u64,
    /// How long an append may stall before its chunk is abandoned.
    pub append_progress: Duration,
    /// How long data may stall before the callers that wait for it fail. Zero: forever.
    pub operation_timeout: Duration,
    /// The maximum age of uncommitted data before it is sent, synced and committed in the background.
    pub write_behind: Duration,
}

/// I/O that the state machine requests from the driver.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send an append to a replica of its chunk, in action order. The driver encrypts it and fills in the
    /// checksums.
    Append { address: String, request: v1::AppendRequest, encryption: Option<Encryption> },
    /// Send a commit to the master as `cred`; answer with [`core::Core::committed`]. `last_for`: name changes
    /// that wait for this commit and for no later one of the inode. `made`: the slices that are part of the
    /// file once it succeeds.
    Commit {
        ino: InodeNo,
        id: CommitId,
        cred: v1::Cred,
        commit: v1::Commit,
        last_for: Vec<QueuePosition>,
        made: Vec<v1::CommitSlice>,
    },
    /// Ask the master for chunks; answer with [`core::Core::allocated`]. `beside`: the daemons of the chunks
    /// that will be written at the same time.
    Alloc { policy: PoolPolicy, count: u32, beside: Vec<v1::Placement> },
    /// Request that the master seal a chunk; answer with [`core::Core::sealed`].
    Seal { chunk: ChunkId, failed: bool, suspects: Vec<NodeId> },
    /// Wake a waiter: its data is committed, or lost.
    Wake { ino: InodeNo, waiter: Waiter, result: FsResult<Option<v1::Attr>> },
    /// Offer a small committed record to the read cache.
    Keep { chunk: ChunkId, offset: u64, bytes: bytes::Bytes },
}
