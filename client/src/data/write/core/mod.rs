//! Write-back state machine: events in, [`Action`]s out, no I/O.
//!
//! | file | transitions |
//! |---|---|
//! | `buffer.rs` | take in and drop data and attribute changes |
//! | `flush.rs`, `sync.rs`, `timers.rs` | start write-back for a flush, for a sync, or by age |
//! | `dispatch.rs` | send records to chunks; allocate, seal and abandon chunks |
//! | `striping.rs` | choose the chunk for a record |
//! | `commits.rs` | commit synced records |
//! | `resend.rs`, `rewrite.rs` | queue data again after a failure, or after a lost lease |
//! | `failures.rs`, `timeouts.rs` | report dropped data; end waits for data that stays buffered |

mod buffer;
mod commits;
mod dispatch;
mod failures;
mod flush;
mod queries;
mod resend;
pub(super) mod rewrite;
mod striping;
mod sync;
mod timeouts;
mod timers;
#[cfg(test)]
mod validate;

use self::sync::Confirmations;
use super::attrs::AttrSet;
use super::chunk_pool::{OpenChunk, Pool};
use super::close_policy::RecentHealth;
use super::inode::Inode;
use super::{Action, PoolPolicy, Settings};
use crate::failures::FailureLog;
use dfs_proto::v1::{AppendRequest, Timestamp};
use dfs_proto::{ChunkId, InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

/// How an inode's uncommitted changes affect its attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dirty {
    /// Where the last dirty byte ends: the file is at least this long.
    pub end: u64,
    /// The dirty data is small and covers the file from offset 0 to `end` without a gap.
    pub whole: bool,
    /// When it was last written, in the master's time.
    pub mtime: Timestamp,
    /// Buffered attribute changes, and their ctime.
    pub set: Option<(AttrSet, Timestamp)>,
}

/// The state machine of the write path. It has one owner. Each event is a method, and its effects collect in
/// `actions`.
#[derive(Debug)]
pub struct Core {
    pub(super) settings: Settings,
    pub(super) default_policy: PoolPolicy,
    /// Policies that differ from the default. The cache is bounded, and an evicted inode uses the default.
    pub(super) policies: lru::LruCache<InodeNo, PoolPolicy>,
    /// Inodes with uncommitted changes or unreported errors. Ordered, so that a test run is reproducible from
    /// its seed.
    pub(super) inodes: BTreeMap<InodeNo, Inode>,
    pub(super) chunks: HashMap<ChunkId, OpenChunk>,
    pub(super) pools: BTreeMap<PoolPolicy, Pool>,
    /// Inodes with queued runs. They send one record each, round robin.
    pub(super) send_queue: VecDeque<InodeNo>,
    /// Inodes whose write-back is not urgent. They are synced and committed as one batch: when a caller
    /// syncs, when the batch is full, or at the next tick.
    batch: BTreeSet<InodeNo>,
    /// Inodes that may use a prepared commit as soon as their data is sent.
    pub(super) prepare_candidates: Vec<InodeNo>,
    /// Counts the prepared commits that the masters have logged.
    pub(super) prepared_commit_count: u64,
    confirmations: Confirmations,
    /// Chunks that need a sync that has not been requested yet.
    pub(super) sync_wanted: BTreeSet<ChunkId>,
    /// When a daemon, by its address, last sent a reply or a keep-alive.
    pub(super) heard_at: HashMap<String, Duration>,
    /// No fan-out starts before this time.
    pub(super) fan_out_from: Duration,
    /// Whether any chunk so far was encrypted.
    pub(super) encrypts: bool,
    /// Records that are sent and not acknowledged.
    pub(super) unacked: usize,
    /// Seal requests in flight.
    pub(super) seals: usize,
    pub(super) health: RecentHealth,
    pub(super) failures: FailureLog,
    /// Inodes whose buffered data has outlived a lease, and with it the lease's quota credit.
    pub(super) recovered: BTreeSet<InodeNo>,
    /// Bytes in memory: unsent, queued, sent, committing.
    pub(super) used: u64,
    /// Bytes written since the last write-back of all inodes.
    bytes_since_write_back: u64,
    next_id: u64,
    /// Counts the writes and attribute changes, for the inodes' stamps.
    change_count: u64,
    /// The current session.
    pub(super) session: SessionId,
    pub(super) actions: Vec<Action>,
}

impl Core {
    #[must_use]
    pub fn new(settings: Settings, default_policy: PoolPolicy) -> Self {
        Self {
            settings,
            default_policy,
            policies: lru::LruCache::new(std::num::NonZeroUsize::MIN.saturating_add(65_535)),
            inodes: BTreeMap::new(),
            chunks: HashMap::new(),
            pools: BTreeMap::new(),
            send_queue: VecDeque::new(),
            batch: BTreeSet::new(),
            prepare_candidates: Vec::new(),
            prepared_commit_count: 0,
            confirmations: Confirmations::default(),
            sync_wanted: BTreeSet::new(),
            heard_at: HashMap::new(),
            fan_out_from: Duration::ZERO,
            encrypts: false,
            unacked: 0,
            seals: 0,
            health: RecentHealth::default(),
            failures: FailureLog::default(),
            recovered: BTreeSet::new(),
            used: 0,
            bytes_since_write_back: 0,
            next_id: 0,
            change_count: 0,
            session: SessionId(0),
            actions: Vec::new(),
        }
    }

    /// Takes the pending actions, in order.
    pub fn drain_actions(&mut self) -> Vec<Action> {
        let mut actions = Vec::with_capacity(self.actions.len());
        let chunks = &self.chunks;
        let in_fan_out = |chunk: u64| chunks.get(&ChunkId(chunk)).is_some_and(|chunk| chunk.burst.is_some());
        for action in self.actions.drain(..) {
            match action {
                Action::Append { address, mut request, encryption } if in_fan_out(request.chunk) => {
                    let others = std::mem::take(&mut request.forward);
                    let other_nodes = std::mem::take(&mut request.forward_nodes);
                    let to = |(address, node)| Action::Append {
                        address,
                        request: AppendRequest { node, ..request.clone() },
                        encryption: encryption.clone(),
                    };
                    actions.push(to((address, request.node)));
                    actions.extend(others.into_iter().zip(other_nodes).map(to));
                }
                other => actions.push(other),
            }
        }

        actions
    }

    /// The cluster's policy, for inodes that have none.
    pub fn set_default_policy(&mut self, policy: PoolPolicy) {
        self.default_policy = policy;
    }

    /// An inode's own policy, for what is written from now on.
    pub fn set_policy(&mut self, ino: InodeNo, policy: PoolPolicy) {
        if policy == self.default_policy {
            self.policies.pop(&ino);
        } else {
            self.policies.put(ino, policy);
        }
    }

    pub(super) fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn inode(&mut self, ino: InodeNo, now: Duration) -> &mut Inode {
        let policy = self.policies.get(&ino).copied().unwrap_or(self.default_policy);
        self.inodes.entry(ino).or_insert_with(|| Inode::new(policy, now))
    }

    pub(super) fn forget_if_done(&mut self, ino: InodeNo) {
        if self.inodes.get(&ino).is_some_and(Inode::is_forgettable) {
            self.inodes.remove(&ino);
            self.recovered.remove(&ino);
        }
    }
}
