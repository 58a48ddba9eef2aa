//! Open chunks that this session appends to, and the pools of preallocated chunks that supply them. No I/O.

use super::PoolPolicy;
use super::backpressure::Full;
use super::fan_out::{FAN_OUT_BYTES, FanOut, ReplicaProgress};
use super::pacing::Pace;
use dfs_proto::encryption::{RECORD_PLAINTEXT, plain_len, stored_len};
use dfs_proto::limits::TOKEN_TTL_MS;
use dfs_proto::v1::{AppendReply, ChunkAccess, Replica};
use dfs_proto::{ChunkId, Epoch, FsError, InodeNo};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Bytes of one chunk that may be sent and not acknowledged: enough to keep three disks busy, few enough that
/// a small file does not wait long behind a large one.
pub const WINDOW_BYTES: u64 = 8 << 20;
/// Records of one chunk that may be sent and not acknowledged.
pub const WINDOW_RECORDS: usize = 1024;
/// Records of all chunks together that may be sent and not acknowledged.
pub const WINDOW_ALL: usize = 4096;
/// Chunks that a pool may append to at the same time, however few stripes it has.
pub const OPEN_MIN: usize = 3;
/// Another chunk is opened when all have this many bytes in flight.
const CONGESTED_BYTES: u64 = 4 << 20;
/// Limit on unsettled chunks. It bounds the bookkeeping when chunks are tiny.
pub const CHUNKS_MAX: usize = 8192;
/// Limit on seal requests in flight.
pub const SEALS_MAX: usize = 4096;
/// A record up to this length is not split to fill the end of a chunk.
pub const KEEP_WHOLE: usize = 64 << 10;
/// The assumed minimum sync rate of a disk, in bytes per second. It extends the time-out of a sync.
const SYNC_RATE: u64 = 8 << 20;

/// A chunk that has uncommitted records or can take more records.
#[derive(Debug)]
pub struct OpenChunk {
    pub access: ChunkAccess,
    pub policy: PoolPolicy,
    /// Where the next record goes; all below is sent.
    pub end: u64,
    /// Every replica has it up to here.
    pub acked: u64,
    /// Every replica has it on disk up to here.
    pub synced: u64,
    /// A sync up to here was requested from the daemons.
    pub sync_sent: u64,
    /// A sync up to here is needed.
    pub want_sync: u64,
    /// Ends of the records sent and not acknowledged, in order.
    pub unacked: VecDeque<u64>,
    /// The inode of each uncommitted record, by the record's end offset.
    pub records: BTreeMap<u64, InodeNo>,
    /// The chunk takes no more records, because it is full or its token is getting old.
    pub retired: bool,
    pub opened_at: Duration,
    /// When the last acknowledgement came, or the first append after everything was acknowledged went out.
    pub progress_at: Duration,
    /// Set if the current or last appends use client fan-out. None: the first replica forwards them.
    pub burst: Option<FanOut>,
    /// The id of the first request that was sent in the current mode.
    pub since: u64,
    pub pace: Pace,
}

impl OpenChunk {
    #[must_use]
    pub fn new(spare: Spare, policy: PoolPolicy, pace: Pace, now: Duration) -> Self {
        Self {
            access: spare.access,
            policy,
            end: 0,
            acked: 0,
            synced: 0,
            sync_sent: 0,
            want_sync: 0,
            unacked: VecDeque::new(),
            records: BTreeMap::new(),
            retired: false,
            opened_at: spare.since,
            progress_at: now,
            burst: None,
            since: 0,
            pace,
        }
    }

    #[must_use]
    pub fn id(&self) -> ChunkId {
        ChunkId(self.access.chunk)
    }

    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch(self.access.epoch)
    }

    /// The replicas from which a reply is outstanding.
    #[must_use]
    pub fn owing(&self) -> Vec<&Replica> {
        let replicas = &self.access.replicas;
        match &self.burst {
            _ if !self.is_waiting() => Vec::new(),
            Some(burst) => burst.behind(replicas, self.end, self.sync_sent),
            // The first replica replies for the whole chain.
            None => replicas.first().into_iter().collect(),
        }
    }

    /// The file bytes that still fit.
    #[must_use]
    pub fn room(&self) -> u64 {
        let free = self.access.capacity - self.end;
        if self.is_encrypted() { plain_len(free) } else { free }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.access.key.is_some()
    }

    /// The most file bytes in the next record.
    pub(super) fn record_limit(&self) -> u64 {
        if self.is_encrypted() { self.room().min(RECORD_PLAINTEXT) } else { self.room() }
    }

    /// The chunk's length after a record with this many file bytes.
    pub(super) fn end_after(&self, len: u64) -> u64 {
        self.end + if self.is_encrypted() { stored_len(len) } else { len }
    }

    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.end - self.acked
    }

    #[must_use]
    pub fn unsynced(&self) -> u64 {
        self.end - self.synced
    }

    /// Whether a record must wait for a sync that is on its way. Short ones never do.
    fn exceeds_budget(&self, len: usize) -> bool {
        let awaits_sync = self.want_sync.max(self.sync_sent) > self.synced;
        len > KEEP_WHOLE && self.unsynced() >= self.pace.budget && awaits_sync
    }

    /// Whether the writer is ahead of the replicas' links or disks.
    #[must_use]
    pub fn is_saturated(&self, len: usize) -> bool {
        self.in_flight() >= WINDOW_BYTES || self.exceeds_budget(len)
    }

    /// Whether another file's record would queue behind much data.
    #[must_use]
    pub fn is_congested(&self, len: usize) -> bool {
        self.in_flight() > CONGESTED_BYTES || self.exceeds_budget(len)
    }

    /// Whether it would take a long stripe.
    #[must_use]
    pub fn is_nearly_idle(&self) -> bool {
        self.in_flight() < CONGESTED_BYTES / 2 && self.unsynced() <= self.pace.budget / 2
    }

    /// Whether a record of this many bytes may be sent now.
    #[must_use]
    pub fn has_window(&self, len: usize) -> bool {
        let burst = self.burst.as_ref().filter(|_| self.is_waiting());
        !self.is_saturated(len)
            && self.unacked.len() < WINDOW_RECORDS
            && burst.is_none_or(|burst| burst.reaches(self.end + len as u64))
    }

    /// Call this when a request is sent. If no reply is outstanding, the replication mode may change.
    pub fn begin(&mut self, request: u64, now: Duration) {
        if !self.is_waiting() {
            self.progress_at = now;
            self.burst = None;
            self.since = request;
        }
    }

    /// Uses fan-out for the appends since [`Self::begin`] if they are small and nothing else is outstanding.
    pub fn burst_if_small(&mut self, unsent: u64) {
        let is_only_pending = self.in_flight() == unsent && self.sync_sent <= self.synced;
        // The sync also covers earlier unsynced data, so count that too.
        if is_only_pending && self.end - self.synced <= FAN_OUT_BYTES && self.access.replicas.len() > 1 {
            self.burst = Some(FanOut::new(self.access.replicas.len(), self.acked, self.synced));
        }
    }

    /// Handles one replica's reply and returns the progress of all replicas. None: the reply adds no
    /// progress.
    pub fn answered(&mut self, from: &str, reply: &AppendReply) -> Option<ReplicaProgress> {
        if reply.id < self.since {
            // A late reply, which belongs to the previous replication mode.
            return None;
        }
        let Some(burst) = &mut self.burst else { return Some(ReplicaProgress::from(reply)) };
        let nth = self.access.replicas.iter().position(|replica| replica.address == from)?;
        burst.answered(nth, reply)
    }

    /// Whether a reply is outstanding.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.acked < self.end || self.synced < self.sync_sent
    }

    /// Whether it can be sealed: it is retired, all records are committed, and no reply is outstanding.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.retired && self.records.is_empty() && !self.is_waiting()
    }

    /// How long the chunk may stall. A sync gets extra time in proportion to the data that it covers.
    #[must_use]
    pub fn patience(&self, append_progress: Duration, failures: u32) -> Duration {
        // After consecutive failures the cluster is slow rather than broken. Shorter time-outs would only add
        // load.
        let base = append_progress * (1 << failures.min(2));
        if self.sync_sent <= self.synced {
            return base;
        }
        base * 2 + Duration::from_millis((self.sync_sent - self.synced) * 1000 / SYNC_RATE)
    }
}

/// A preallocated chunk.
#[derive(Debug)]
pub struct Spare {
    pub access: ChunkAccess,
    pub since: Duration,
}

/// Whether a token is too old to start new appends with.
#[must_use]
pub fn is_old(since: Duration, now: Duration) -> bool {
    now.saturating_sub(since) > Duration::from_millis(TOKEN_TTL_MS / 2)
}

/// The chunks of one policy.
#[derive(Debug, Default)]
pub struct Pool {
    pub open: Vec<ChunkId>,
    /// How many of the open chunks, the first ones, one file may fill.
    pub stripes: usize,
    /// The budget of the chunk whose speed was measured last.
    pub last_budget: Option<u64>,
    pub spares: VecDeque<Spare>,
    /// An allocation is in flight.
    pub allocating: bool,
    /// Bytes in queued runs.
    pub queued: u64,
    /// Chunks abandoned since the last successful commit.
    pub failures: u32,
    /// Allocations refused in a row.
    pub refusals: u32,
    /// Back-off: no record is sent and no chunk is requested before this time.
    pub hold_until: Duration,
    /// Why the last chunk or allocation failed.
    pub error: Option<FsError>,
    /// When data was last synced on all replicas of a chunk.
    pub stored_at: Duration,
    /// When a reply last showed plenty of free space on all replicas. None: one of them was low on space.
    pub roomy_at: Option<Duration>,
    /// Set after a daemon ran out of space: how many bytes may follow a chunk's oldest uncommitted record.
    pub tight: Option<u64>,
    /// When a daemon first had no space in a class, since the last commit or refusal of the leader.
    pub class_full_at: Option<Duration>,
    /// Set while the masters report that every daemon is full.
    pub full: Option<Full>,
}

impl Pool {
    /// Takes a chunk out of the open ones. A backlog is needed to replace its stripe.
    pub fn close(&mut self, id: ChunkId) {
        let Some(at) = self.open.iter().position(|open| *open == id) else { return };
        self.open.remove(at);
        self.stripes -= usize::from(at < self.stripes);
    }

    /// How many chunks to request: enough for the queue and the stripes, plus one spare.
    #[must_use]
    pub fn wanted(&self, policy: PoolPolicy, most: u32) -> u32 {
        let unopened = self.stripes.saturating_sub(self.open.len()) as u64;
        let needed = self.queued.div_ceil(policy.chunk_size.max(1)).max(unopened) + 1;
        u32::try_from(needed).unwrap_or(u32::MAX).clamp(2, most)
    }

    /// Whether there are too few preallocated chunks.
    #[must_use]
    pub fn is_short(&self, policy: PoolPolicy) -> bool {
        let spares = self.spares.len() as u64;
        spares == 0 || (self.queued > spares.saturating_mul(policy.chunk_size) && spares < 64)
    }

    /// Exponential back-off on consecutive failures, up to a second. The first failure causes no delay.
    pub fn back_off(&mut self, now: Duration, error: FsError) {
        self.error = Some(error);
        let in_a_row = self.failures + self.refusals;
        if in_a_row > 1 {
            let wait = Duration::from_millis(50) * (1 << (in_a_row - 2).min(5));
            self.hold_until = now + wait.min(Duration::from_secs(1));
        }
    }
}
