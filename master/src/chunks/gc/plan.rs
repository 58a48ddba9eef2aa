//! Garbage collection policy: when an idle chunk's grace period is over, and how much space can be reclaimed.

use crate::chunks::compact;
use dfs_proto::ChunkId;
use dfs_proto::limits::TOKEN_TTL_MS;
use dfs_proto::v1::{self, ChunkState, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

/// The grace period of a chunk whose space is needed. A slower reader fetches the layout again.
const URGENT_GRACE: Duration = Duration::from_secs(1);

/// How long idle chunks are kept.
pub(super) struct Delays {
    pub session_ttl: Duration,
    pub keep_deleted: Duration,
    /// Chunks that never held a byte. No backup refers to them, so `keep_deleted` does not apply.
    pub empty_chunks: BTreeSet<ChunkId>,
    pub urgent_chunks: BTreeSet<ChunkId>,
    pub writes_wait: bool,
}

impl Delays {
    fn usual(&self) -> Duration {
        self.session_ttl.max(self.keep_deleted)
    }

    fn of(&self, chunk: ChunkId) -> Duration {
        if self.empty_chunks.contains(&chunk) {
            return self.session_ttl;
        }
        if self.writes_wait || self.urgent_chunks.contains(&chunk) {
            return URGENT_GRACE.max(self.keep_deleted);
        }
        self.usual()
    }
}

/// Tracks which idle chunks are past their grace period.
#[derive(Default)]
pub(super) struct Grace {
    /// Chunks whose idle timestamp is in the future: a master with a fast clock set it, and the state's time
    /// never runs backwards. They count as idle since this master first saw them, in time since boot. One map
    /// is for this scan, one for the previous.
    ahead: BTreeMap<ChunkId, Duration>,
    before: BTreeMap<ChunkId, Duration>,
}

impl Grace {
    /// Starts a scan of all idle chunks.
    pub fn begin(&mut self) {
        self.before = std::mem::take(&mut self.ahead);
    }

    /// Whether a chunk has been idle for `grace`. The current time is given as wall-clock time and as time
    /// since boot.
    pub fn is_over(
        &mut self,
        chunk: ChunkId,
        since: Timestamp,
        grace: Duration,
        (clock, boot): (SystemTime, Duration),
    ) -> bool {
        if since.key() <= Timestamp::from_system(clock).key() {
            return since.key() < Timestamp::from_system(clock - grace).key();
        }
        let seen = self.before.get(&chunk).copied().unwrap_or(boot);
        self.ahead.insert(chunk, seen);
        seen + grace < boot
    }

    /// The chunks to drop from a page of idle ones. One that fences an old key outlives its access tokens.
    pub fn select_due(
        &mut self,
        page: &[(ChunkId, Timestamp)],
        delays: &Delays,
        now: (SystemTime, Duration),
        fences_old_key: impl Fn(ChunkId) -> bool,
        may_drop: impl Fn(ChunkId) -> bool,
    ) -> Vec<ChunkId> {
        let token_ttl = Duration::from_millis(TOKEN_TTL_MS);
        let mut due = Vec::new();
        for &(chunk, since) in page {
            if !self.is_over(chunk, since, delays.of(chunk), now) {
                continue;
            }
            let is_still_fencing = fences_old_key(chunk) && !self.is_over(chunk, since, token_ttl, now);
            if !is_still_fencing && may_drop(chunk) {
                due.push(chunk);
            }
        }
        due
    }
}

/// Counts a chunk, with all its replicas.
pub(super) fn add(reply: &mut v1::GcReply, chunk: &ChunkState) {
    if chunk.is_idle() {
        reply.dead_chunks += 1;
        reply.dead_bytes += chunk.local_bytes(chunk.committed);
    } else if compact::plan::is_sparse(chunk) {
        reply.half_dead_chunks += 1;
        reply.half_dead_bytes += chunk.local_bytes(compact::plan::gain(chunk).get());
        reply.copied_bytes += chunk.local_bytes(chunk.live);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::chunk_state::Phase;

    #[test]
    fn each_reason_to_keep_an_idle_chunk_is_honoured() {
        let all @ [plain, empty, fencing, held] = [1, 2, 3, 4].map(ChunkId);
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let page = all.map(|chunk| (chunk, Timestamp::from_system(start)));
        let delays = Delays {
            session_ttl: Duration::from_millis(20),
            keep_deleted: Duration::from_millis(50),
            empty_chunks: [empty, fencing].into(),
            urgent_chunks: BTreeSet::new(),
            writes_wait: false,
        };
        let due_after = |ms| {
            let now = (start + Duration::from_millis(ms), Duration::ZERO);
            Grace::default().select_due(&page, &delays, now, |id| id == fencing, |id| id != held)
        };

        assert!(due_after(20).is_empty());
        assert_eq!(due_after(21), [empty]);
        assert_eq!(due_after(51), [plain, empty]);
        assert_eq!(due_after(TOKEN_TTL_MS + 1), [plain, empty, fencing]);
    }

    #[test]
    fn waiting_writes_shorten_the_grace_period_but_not_the_retention() {
        let delays = |keep_deleted_s| Delays {
            session_ttl: Duration::from_secs(20),
            keep_deleted: Duration::from_secs(keep_deleted_s),
            empty_chunks: BTreeSet::new(),
            urgent_chunks: BTreeSet::new(),
            writes_wait: true,
        };
        assert_eq!([0, 30].map(|kept| delays(kept).of(ChunkId(1)).as_secs()), [1, 30]);
    }

    #[test]
    fn a_chunk_that_is_idle_since_a_time_to_come_is_dropped_after_the_grace_all_the_same() {
        let mut idle = Grace::default();
        let grace = Duration::from_secs(20);
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let mut is_over = |chunk: u64, since: SystemTime, seconds: u64| {
            let passed = Duration::from_secs(seconds);
            idle.begin();
            idle.is_over(ChunkId(chunk), Timestamp::from_system(since), grace, (start + passed, passed))
        };
        assert_eq!([10, 20, 21].map(|now| is_over(1, start, now)), [false, false, true]);
        let next_year = start + Duration::from_secs(365 * 86_400);
        assert_eq!([100, 110, 120, 121].map(|now| is_over(2, next_year, now)), [false, false, false, true]);
        assert!(!is_over(3, next_year, 200), "it was not seen before");
    }

    #[test]
    fn what_is_dead_counts_with_all_replicas_and_what_is_open_not_at_all() {
        let mut reply = v1::GcReply::default();
        let chunk = |live, phase: Phase| ChunkState {
            committed: 100,
            live,
            phase: phase.into(),
            nodes: vec![1, 2, 3],
            ..ChunkState::default()
        };

        for (live, phase) in [(0, Phase::Sealed), (10, Phase::Sealed), (50, Phase::Sealed), (0, Phase::Open)]
        {
            add(&mut reply, &chunk(live, phase));
        }

        let expected = v1::GcReply {
            dead_chunks: 1,
            dead_bytes: 300,
            half_dead_chunks: 1,
            half_dead_bytes: 270,
            copied_bytes: 30,
            orphans: 0,
        };
        assert_eq!(reply, expected);
    }
}
