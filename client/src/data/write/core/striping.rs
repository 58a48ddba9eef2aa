//! Striping: chooses the open chunk for each record, and opens as many as the backlog keeps busy.
//!
//! A file stays in one chunk while that takes its records. It then moves to a chunk that is nearly idle, so
//! that its stripes are long. One chunk beyond the stripes keeps small files from queueing behind streams.

use super::Core;
use crate::data::write::PoolPolicy;
use crate::data::write::chunk_pool::{KEEP_WHOLE, OPEN_MIN, OpenChunk, Pool, is_old};
use dfs_proto::ChunkId;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::v1::ChunkAccess;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// Data that has waited this long for a chunk is a backlog.
const BACKLOG_WAIT: Duration = Duration::from_millis(100);
/// The most stripes without a backlog, and with one before any rate is known.
const STRIPES_FEW: u64 = 2;
const STRIPES_FIRST: u64 = 8;
/// A chunk advances at the pace of its busiest replica. With one stripe for each disk, the others often idle.
const STRIPES_PER_DISK: u64 = 3;
const STRIPES_MAX: u64 = 256;
/// The buffer memory and the rate that each stripe needs. Behind a slow link, more stripes would only starve
/// each other until they time out.
const MEMORY_PER_STRIPE: u64 = 4 << 20;
const RATE_PER_STRIPE: u64 = 1 << 20;
/// A stripe that is this many times slower than the mean gets no long records.
const LAG_FACTOR: u64 = 3;
/// A pool that has stored nothing for this long makes no progress.
const PROGRESS_WAIT: Duration = Duration::from_secs(2);

/// The record that needs a chunk.
#[derive(Clone, Copy)]
pub(super) struct NextRecord {
    pub policy: PoolPolicy,
    pub len: usize,
    /// The chunk of the inode's previous record.
    pub last: Option<ChunkId>,
    pub written_at: Duration,
    /// Under backpressure: how many bytes may follow a chunk's oldest uncommitted record.
    pub backlog_max: Option<u64>,
}

impl NextRecord {
    pub fn is_backlog(&self, now: Duration) -> bool {
        now.saturating_sub(self.written_at) >= BACKLOG_WAIT && self.backlog_max.is_none()
    }
}

impl Core {
    /// Picks the chunk for a record. None: it must wait.
    pub(super) fn pick(&mut self, record: NextRecord, now: Duration) -> Option<ChunkId> {
        let NextRecord { policy, len, backlog_max, .. } = record;
        if self.pools.entry(policy).or_default().hold_until > now {
            return None;
        }
        self.prepare_open_chunks(record, now);

        let pool = &self.pools[&policy];
        let lag_rate = if len > KEEP_WHOLE { pool.lag_rate(&self.chunks) } else { 0 };
        let lags = |chunk: &OpenChunk| chunk.pace.is_slower_than(lag_rate, now);
        let has_room = |chunk: &OpenChunk| {
            chunk.has_window(len) && backlog_max.is_none_or(|backlog_max| chunk.may_follow(len, backlog_max))
        };
        let open = || pool.open_in(&self.chunks).filter(|chunk| !lags(chunk));

        let last = pool.open_in(&self.chunks).find(|chunk| Some(chunk.id()) == record.last);
        if let Some(last) = last {
            let leaves = backlog_max.is_none() && (last.is_saturated(len) || lags(last));
            if !leaves {
                return has_room(last).then(|| last.id());
            }

            let stripes = pool.open_in(&self.chunks).take(pool.stripes);
            let idle = stripes.filter(|chunk| chunk.is_nearly_idle() && has_room(chunk) && !lags(chunk));
            if let Some(chunk) = idle.min_by_key(|chunk| chunk.unsynced()) {
                return Some(chunk.id());
            }
            return self.open_up_to(record, |stripes| stripes, now);
        }

        // Small files stay together in the first chunk, to share its syncs and be read together.
        let usable = open().filter(|chunk| has_room(chunk));
        let usable = usable.min_by_key(|chunk| chunk.in_flight() / RECORD_MAX as u64).map(OpenChunk::id);
        if !open().all(|chunk| chunk.is_congested(len)) {
            return usable;
        }
        self.open_up_to(record, |stripes| OPEN_MIN.max(stripes + 1), now).or(usable)
    }

    /// Retires the chunks that the record shows to be full or old, and closes fan-outs that it exceeds.
    fn prepare_open_chunks(&mut self, NextRecord { policy, len, .. }: NextRecord, now: Duration) {
        let is_unfit = |id: &ChunkId| {
            self.chunks.get(id).is_none_or(|chunk| {
                let would_split = len <= KEEP_WHOLE
                    && chunk.room() < len as u64
                    && chunk.access.capacity >= 16 * KEEP_WHOLE as u64;
                would_split || is_old(chunk.opened_at, now)
            })
        };
        let unfit: Vec<ChunkId> = self.pools[&policy].open.iter().copied().filter(is_unfit).collect();
        for id in unfit {
            self.retire(id);
        }

        for id in &self.pools[&policy].open {
            if let Some(chunk) = self.chunks.get_mut(id)
                && let Some(burst) = &mut chunk.burst
            {
                burst.wanted(chunk.end + len as u64);
            }
        }
    }

    /// Adds the stripes that a record's wait justifies, and opens a chunk if fewer than `limit` of them are.
    fn open_up_to(
        &mut self,
        record: NextRecord,
        limit: impl Fn(usize) -> usize,
        now: Duration,
    ) -> Option<ChunkId> {
        let pool = self.pools.get_mut(&record.policy)?;
        let spares = pool.spares.iter().map(|spare| &spare.access);
        let disks = count_disks(pool.open_in(&self.chunks).map(|chunk| &chunk.access).chain(spares));
        let rate: u64 = pool.open_in(&self.chunks).filter_map(|chunk| chunk.pace.rate).sum();

        let replicas = u64::from(record.policy.replicas.max(1));
        let wide = if disks > replicas { disks * STRIPES_PER_DISK } else { disks };
        let stripes = if record.is_backlog(now) {
            wide.min(STRIPES_FIRST + rate / RATE_PER_STRIPE).min(self.settings.memory / MEMORY_PER_STRIPE)
        } else {
            STRIPES_FEW.min(disks / replicas)
        };
        let stripes = usize::try_from(stripes.clamp(1, STRIPES_MAX)).expect("at most STRIPES_MAX");
        pool.stripes = pool.stripes.max(stripes);

        if pool.open.len() >= limit(pool.stripes) {
            return None;
        }
        self.open_spare(record.policy, record.is_backlog(now), now)
    }
}

impl Pool {
    pub(super) fn open_in<'c>(
        &'c self,
        chunks: &'c HashMap<ChunkId, OpenChunk>,
    ) -> impl Iterator<Item = &'c OpenChunk> {
        self.open.iter().filter_map(|id| chunks.get(id))
    }

    /// Whether its stripes are storing data, but behind long queues.
    pub(super) fn is_congested(&self, chunks: &HashMap<ChunkId, OpenChunk>, now: Duration) -> bool {
        let slow = self.open_in(chunks).filter(|chunk| chunk.pace.is_slow(now)).count();
        slow > 1 && now.saturating_sub(self.stored_at) < PROGRESS_WAIT
    }

    /// The rate below which a chunk would set the pace of all. Some stripe is always faster.
    fn lag_rate(&self, chunks: &HashMap<ChunkId, OpenChunk>) -> u64 {
        let rates = || self.open_in(chunks).take(self.stripes).filter_map(|chunk| chunk.pace.rate);
        rates().sum::<u64>() / rates().count().max(1) as u64 / LAG_FACTOR
    }
}

/// The disks of the daemons that hold these chunks.
fn count_disks<'c>(chunks: impl Iterator<Item = &'c ChunkAccess>) -> u64 {
    let replicas = chunks.flat_map(|access| &access.replicas);
    let by_daemon: BTreeMap<u64, u64> =
        replicas.map(|replica| (replica.node, replica.disk_count())).collect();
    by_daemon.values().sum()
}
