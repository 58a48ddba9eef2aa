//! Gives space back: sealed chunks that no file uses any more are dropped, and their replicas deleted.
//!
//! A chunk stays for a grace of a session's time to live after its last byte lost its last user, so that whoever looked
//! up its slices before can still read them, for `keep_deleted`, and while a backup holds it ([`retention`]).
//! First the drop is committed, only then a replica is deleted.
//! What is kept for a backup is repaired and moved off drained daemons like what files use ([`is_needed`]).
//! Who finds no room meanwhile is told to wait for that.

use super::jobs::Job;
use super::sealing;
use super::term::Term;
use crate::compact;
use crate::state::{self, restored, retention};
use dfs_proto::limits::{OPERATION_MS, RECORD_MAX};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkState, Timestamp, system, system_answer};
use dfs_proto::{ChunkId, FsResult, InodeNo, NodeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// How often idle chunks are looked for.
const TICK: Duration = Duration::from_secs(1);
/// Chunks dropped with one command.
const BATCH: usize = 256;
/// Chunks looked at in one go, and up to where orphans are counted.
const SURVEY_PAGE: usize = 1024;
const ORPHANS_MAX: usize = 100_000;
/// How long it may take after a chunk was dropped until its daemons have deleted it, and said so.
const SHOWN: Duration = Duration::from_secs(3);
/// How long whoever finds no room waits for some, and how many bytes help him at least.
const PATIENCE: Duration = Duration::from_millis(OPERATION_MS);
const WORTH: u64 = RECORD_MAX as u64;

/// Until when room may come that files have given up, in time since boot. Locked alone.
pub struct Coming(Mutex<Duration>);

impl Coming {
    /// What there is at an election is looked at soon.
    pub fn new(elected: Duration) -> Self {
        Self(Mutex::new(elected + SHOWN))
    }

    fn until(&self) -> MutexGuard<'_, Duration> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether whoever finds no room should wait.
    pub fn is_near(&self, now: Duration) -> bool {
        now < *self.until()
    }
}

/// Which idle chunks have been so for long enough.
#[derive(Default)]
struct Grace {
    /// Chunks that are idle since a time to come: a master whose clock was ahead said so, and the state's time does not run
    /// backwards. They have been idle at least since this master first saw them: in time since boot. Of this walk and the last.
    ahead: BTreeMap<ChunkId, Duration>,
    before: BTreeMap<ChunkId, Duration>,
}

impl Grace {
    /// A walk over all idle chunks begins.
    fn begin(&mut self) {
        self.before = std::mem::take(&mut self.ahead);
    }

    /// Whether a chunk has been idle for `grace`; `now`: by the clock, and since boot.
    fn is_over(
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
}

/// Drops idle chunks until the term ends.
pub async fn run(term: Arc<Term>) {
    let mut idle = Grace::default();
    loop {
        tokio::time::sleep(TICK).await;
        idle.begin();
        let empty = term.empty.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let (mut after, mut coming) = (ChunkId(0), 0);
        loop {
            let page = match state::idle_chunks(&*term.kv(), after, BATCH) {
                Ok(page) => page,
                Err(error) => {
                    super::store_failed("reading the idle chunks", &error);
                    break;
                }
            };
            let Some((last, _)) = page.last() else { break };
            after = *last;
            let full = page.len() == BATCH;
            let settings = &term.shared.settings;
            let grace = settings.session_ttl.max(settings.keep_deleted);
            let now = (term.shared.env.clock.system(), term.now());
            for (chunk, since) in &page {
                if coming < WORTH && idle.is_over(*chunk, *since, grace.saturating_sub(PATIENCE), now) {
                    coming += returned_by(&term, *chunk);
                }
            }
            if coming >= WORTH {
                *term.coming.until() = now.1 + SHOWN;
            }
            // No backup knows a byte of a chunk that never had one.
            let grace_of = |chunk: &ChunkId| if empty.contains(chunk) { settings.session_ttl } else { grace };
            let due =
                page.into_iter().filter(|(chunk, since)| idle.is_over(*chunk, *since, grace_of(chunk), now));
            let due: Vec<ChunkId> = due.map(|(chunk, _)| chunk).filter(|id| may_drop(&term, *id)).collect();
            // Nobody would remember what is left of a chunk that is dropped and does not fit into the queue: it stays idle.
            if !due.is_empty() && !term.jobs.is_behind() && drop_chunks(&term, &due).await.is_err() {
                return;
            }
            if !full {
                break;
            }
        }
    }
}

/// What dropping an idle chunk gives back on each of its daemons, in bytes.
fn returned_by(term: &Term, id: ChunkId) -> u64 {
    let chunk = sealing::read(term, id).filter(|_| may_drop(term, id));
    chunk.map_or(0, |chunk| chunk.committed)
}

fn may_drop(term: &Term, id: ChunkId) -> bool {
    !is_held(term, id) && !is_kept(term, id)
}

/// Whether a chunk is idle and a backup holds it.
pub fn is_held(term: &Term, id: ChunkId) -> bool {
    retention::is_held(&*term.kv(), id).unwrap_or_else(|error| {
        super::store_failed("reading the holds of backups", &error);
        true
    })
}

/// Whether a chunk is kept though no file uses it, because a newer backup than the one that was restored may need it.
pub fn is_kept(term: &Term, id: ChunkId) -> bool {
    let kv = term.kv();
    match state::cluster_row(&*kv).and_then(|cluster| Ok((cluster, state::chunk_state(&*kv, id)?))) {
        Ok((Some(cluster), Some(chunk))) => chunk.live == 0 && restored::may_have_more(&cluster, &chunk),
        Ok(_) => false,
        Err(error) => {
            super::store_failed("reading a chunk", &error);
            true
        }
    }
}

/// Whether a chunk's replicas are to be made up for and moved: a file has bytes of it, or it is kept for a backup.
///
/// Not one that [`is_kept`] for a newer backup than the one that was restored: its replicas may be longer than
/// this state knows. A copy would be too short, and closing them for it would cut them.
pub fn is_needed(term: &Term, chunk: &ChunkState) -> bool {
    let settings = &term.shared.settings;
    let keeps = || settings.keep_deleted > settings.session_ttl || is_held(term, ChunkId(chunk.chunk));
    let has_bytes = chunk.phase() == Phase::Sealed && chunk.committed > 0;
    let may_be_longer = || restored::was_open(chunk) && is_kept(term, ChunkId(chunk.chunk));
    chunk.live > 0 || (has_bytes && keeps() && !may_be_longer())
}

/// What may be deleted or compacted now.
pub async fn survey(term: &Term) -> FsResult<v1::GcReply> {
    let (kv, mut reply, mut after) = (term.kv(), v1::GcReply::default(), ChunkId(0));
    let failed = |error: std::io::Error| super::store_failed("looking for space to give back", &error);
    loop {
        let page = state::chunks(&*kv, after, SURVEY_PAGE).map_err(failed)?;
        for chunk in &page {
            add(&mut reply, chunk);
        }
        let Some(last) = page.last().filter(|_| page.len() == SURVEY_PAGE) else { break };
        after = ChunkId(last.chunk);
        tokio::task::yield_now().await;
    }
    reply.orphans = state::orphans(&*kv, InodeNo(0), ORPHANS_MAX).map_err(failed)?.len() as u64;
    Ok(reply)
}

/// Counts a chunk, with all its replicas.
fn add(reply: &mut v1::GcReply, chunk: &ChunkState) {
    let replicas = chunk.nodes.len() as u64;
    if chunk.phase() == Phase::Sealed && chunk.live == 0 {
        reply.dead_chunks += 1;
        reply.dead_bytes += chunk.committed * replicas;
    } else if compact::is_half_dead(chunk) {
        reply.half_dead_chunks += 1;
        reply.half_dead_bytes += compact::gain(chunk).get() * replicas;
        reply.copied_bytes += chunk.live * replicas;
    }
}

async fn drop_chunks(term: &Term, chunks: &[ChunkId]) -> Result<(), super::Gone> {
    let kv = term.kv();
    let mut replicas: Vec<(ChunkId, NodeId)> = Vec::new();
    for chunk in chunks {
        match state::chunk_state(&*kv, *chunk) {
            Ok(Some(state)) => replicas.extend(state.nodes.iter().map(|node| (*chunk, NodeId(*node)))),
            Ok(None) => {}
            Err(error) => {
                super::store_failed("reading a chunk", &error);
                return Ok(());
            }
        }
    }
    let drop = v1::DropChunks { chunks: chunks.iter().map(|chunk| chunk.get()).collect() };
    // The answer names those that were dropped: a chunk that got a user again in between stays.
    let dropped = match term.shared.system(system::Op::DropChunks(drop)).await? {
        Ok(system_answer::Body::Chunks(list)) => list.chunks,
        Ok(_) => Vec::new(),
        Err(error) => {
            tracing::warn!(%error, "idle chunks were not dropped");
            return Ok(());
        }
    };
    for chunk in &dropped {
        term.repairs.dropped(ChunkId(*chunk));
    }
    for (chunk, node) in replicas {
        if dropped.contains(&chunk.get()) {
            term.jobs.add(Job::Delete { node, chunk }, false);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_that_is_idle_since_a_time_to_come_is_dropped_after_the_grace_all_the_same() {
        let (mut idle, grace) = (Grace::default(), Duration::from_secs(20));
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
