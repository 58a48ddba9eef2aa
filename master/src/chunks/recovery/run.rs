//! The space recovery job: surveys the dead bytes while daemons are low on space, marks chunks as urgent, and
//! tells writers to wait for them.

use super::plan::{self, GAIN_MIN, Room, Rooms, Source, Stall, Urgent};
use crate::chunks::dead_bytes::plan::{dead_at_most, needs_count, needs_seal};
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::{Candidate, Health, min_free_space};
use crate::chunks::space::{is_freed_in_time, ledger};
use crate::chunks::{compact, dead_bytes, replicas};
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::state;
use crate::state::retention::{self, Holder};
use dfs_proto::limits::HEARTBEAT_MS;
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ByteLen, ChunkId, NodeId};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Chunks read at once.
const PAGE: usize = 512;
/// The most chunks that a survey keeps.
const SOURCES_MAX: usize = 2048;
/// The pause between two surveys unless writes wait, and as a multiple of a survey's duration.
const SURVEY_REST: Duration = Duration::from_secs(5);
const SURVEY_REST_FACTOR: u32 = 10;
/// How long daemons take to delete a dropped chunk and report the space.
const REPORT_DELAY: Duration = Duration::from_millis(2 * HEARTBEAT_MS);
/// How long an urgent chunk may fail to be compacted, and how long it is then left alone.
const PATIENCE: Duration = Duration::from_secs(20);
const BACKOFF: Duration = Duration::from_secs(120);

const CHOSEN: Total = Total("chosen_chunks");

#[derive(Default)]
struct Survey {
    /// Those with the largest dead share first.
    sources: Vec<Source>,
    /// For each daemon, the bytes of unused chunks that will be dropped.
    idle_bytes: BTreeMap<NodeId, u64>,
    /// The most that seals and counts may still find.
    uncounted_bytes: u64,
    ended: Duration,
    took: Duration,
}

impl Survey {
    fn keep_best(&mut self) {
        self.sources.sort_by_key(|source| source.live * 1024 / (source.live + source.dead));
        self.sources.truncate(SOURCES_MAX);
    }
}

pub struct SpaceRecovery {
    manager: Arc<ChunkManager>,
    survey: Survey,
    /// The chunks that could not be compacted, with the end of their backoff.
    failed: BTreeMap<ChunkId, Duration>,
    /// The last chunk that left the urgent ones had failed. Writers must not count on the others.
    is_failing: bool,
    stall: Stall,
}

impl PeriodicJob for SpaceRecovery {
    const NAME: &'static str = "space-recovery";
    const ACTIVITY: &'static str = "choosing chunks to compact for space";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("urgent_chunks", &self.manager, |manager| manager.rewrites.urgent().0.len() as u64)
            .total(CHOSEN)
    }

    async fn pass(&mut self) -> LeaderResult {
        let manager = Arc::clone(&self.manager);
        let mut rooms = rooms(&manager);
        let pending_bytes = self.follow_urgent(&mut rooms)?;
        let writes_wait = manager.waiting_writes.are_waiting(manager.now());
        let is_stalled = self.stall.is_too_long(writes_wait && pending_bytes == 0, manager.now());
        if rooms.values().all(|room| room.free >= room.goal.max(manager.leader.chunk_size)) {
            self.survey = Survey::default();
            return Ok(());
        }

        let rest = if writes_wait { Duration::ZERO } else { SURVEY_REST };
        if manager.now() >= self.survey.ended + rest.max(self.survey.took * SURVEY_REST_FACTOR) {
            self.survey = self.take_survey(&rooms).await?;
        }
        for (node, room) in &mut rooms {
            room.coming += self.survey.idle_bytes.get(node).unwrap_or(&0);
        }

        // If automatic backups hold space, writers wait anyway, and must make those give way.
        let helpful = self.survey.sources.iter().filter(|source| source.is_on_low_daemon(&rooms));
        let found_bytes: u64 = helpful.map(|source| source.dead).sum();
        let can_free = pending_bytes + found_bytes + self.survey.uncounted_bytes >= GAIN_MIN;
        let is_delayed = !is_freed_in_time(&manager) || manager.space.reclaimable().bytes >= GAIN_MIN;
        if can_free && !is_delayed && !is_stalled && !self.is_failing {
            manager.space.note_freeing(manager.now());
        }

        for source in plan::select(&self.survey.sources, &rooms, writes_wait) {
            let id = source.chunk;
            self.survey.sources.retain(|other| other.chunk != id);
            manager.rewrites.urgent().add(source, manager.now());
            if manager.uses_forms() {
                manager.conversions.queue().reexamine(id);
            }
            manager.rewrites.wake_compactor.notify_one();
            CHOSEN.add(1);
        }
        Ok(())
    }
}

impl SpaceRecovery {
    pub fn new(manager: Arc<ChunkManager>) -> Self {
        Self {
            manager,
            survey: Survey::default(),
            failed: BTreeMap::new(),
            is_failing: false,
            stall: Stall::default(),
        }
    }

    /// Forgets the urgent chunks that are done or stuck, and charges the others. Returns what these will
    /// free.
    fn follow_urgent(&mut self, rooms: &mut Rooms) -> io::Result<u64> {
        let manager = &*self.manager;
        let kv = manager.kv();
        let now = manager.now();
        self.failed.retain(|_, until| now < *until);
        self.is_failing &= !self.failed.is_empty();

        let mut pending_bytes = 0;
        let all = manager.rewrites.urgent().0.clone();
        for (id, urgent) in all {
            let Urgent { ref source, mut since, mut dropped_at, .. } = urgent;
            let mut coming = source.live + source.dead;
            let stays = match state::chunk_state(&*kv, id)? {
                None => {
                    self.is_failing = false;
                    now < *dropped_at.get_or_insert(now) + REPORT_DELAY
                }
                Some(chunk) if chunk.is_idle() => will_be_dropped(manager, id)?,
                Some(_) => {
                    coming = source.dead;
                    if !urgent.was_tried() && manager.rewrites.busy_chunks() > 0 {
                        since = now;
                    }
                    let is_stuck = now >= since + PATIENCE && !manager.rewrites.is_busy(id);
                    if is_stuck {
                        record_error(format_args!("freeing the space of chunk {id}"), "it was not compacted");
                        self.failed.insert(id, now + BACKOFF);
                        self.is_failing = true;
                    }
                    !is_stuck
                }
            };

            let mut current = manager.rewrites.urgent();
            if let Some(entry) = current.0.get_mut(&id).filter(|_| stays) {
                entry.since = since;
                entry.dropped_at = dropped_at;
                source.charge(rooms, coming);
                pending_bytes += coming;
            } else {
                current.0.remove(&id);
            }
        }
        Ok(pending_bytes)
    }

    async fn take_survey(&self, rooms: &Rooms) -> io::Result<Survey> {
        let manager = &*self.manager;
        let kv = manager.kv();
        let began = manager.now();
        let urgent = manager.rewrites.urgent().ids();
        let current_key = manager.current_key();
        let counts = dead_bytes::counts_dead_bytes();
        let held_below = ledger::held_below(&*kv)?;

        let mut survey = Survey::default();
        let mut after = ChunkId(0);
        loop {
            let page = state::chunks(&*kv, after, PAGE)?;
            for chunk in page.iter().filter(|chunk| !chunk.is_fragment() && !chunk.form().tier_only) {
                let id = ChunkId(chunk.chunk);
                // An explicit backup would keep the old chunk. Re-encryption turns fragments into replicas.
                let copy_frees_nothing =
                    chunk.chunk < held_below || (chunk.form.is_some() && chunk.data_key < current_key);
                if urgent.contains(&id) {
                    continue;
                }

                if chunk.is_idle() {
                    let idle = source_of(manager, chunk);
                    let bytes = if will_be_dropped(manager, id)? { idle.dead } else { 0 };
                    for node in idle.holders {
                        *survey.idle_bytes.entry(node).or_default() += bytes;
                    }
                } else if !copy_frees_nothing && !self.failed.contains_key(&id) {
                    let is_uncounted = needs_seal(chunk, true, counts) || (counts && needs_count(chunk));
                    if is_uncounted && source_of(manager, chunk).is_on_low_daemon(rooms) {
                        survey.uncounted_bytes += dead_at_most(chunk);
                    }
                    survey.sources.extend(worthwhile_source(manager, chunk).filter(|one| one.can_fit(rooms)));
                }
            }
            survey.keep_best();

            let Some(last) = page.get(PAGE - 1) else { break };
            after = ChunkId(last.chunk);
            tokio::task::yield_now().await;
        }

        survey.ended = manager.now();
        survey.took = survey.ended.saturating_sub(began);
        Ok(survey)
    }
}

/// Whether nothing keeps an idle chunk but time and automatic backups, which give way.
fn will_be_dropped(manager: &ChunkManager, id: ChunkId) -> io::Result<bool> {
    Ok(retention::holder(&*manager.kv(), id)? != Some(Holder::Explicit) && !replicas::is_kept(manager, id))
}

fn worthwhile_source(manager: &ChunkManager, chunk: &ChunkState) -> Option<Source> {
    let pays_off = if !is_freed_in_time(manager) {
        compact::plan::is_sparse(chunk)
    } else {
        chunk.phase() == Phase::Sealed && ledger::is_worthwhile(chunk.live, compact::plan::gain(chunk).get())
    };
    pays_off.then(|| source_of(manager, chunk))
}

fn source_of(manager: &ChunkManager, chunk: &ChunkState) -> Source {
    let id = ChunkId(chunk.chunk);
    let fragments = chunk.form().fragments(id).filter_map(|id| replicas::read(manager, id));
    let holders = fragments.flat_map(|fragment| fragment.nodes).chain(chunk.nodes.iter().copied());
    let shares = u64::from(chunk.form().data.max(1));
    Source {
        chunk: id,
        holders: holders.map(NodeId).collect(),
        live: chunk.live.div_ceil(shares),
        dead: compact::plan::gain(chunk).get() / shares,
    }
}

/// The space of the daemons that are neither dead nor draining.
fn rooms(manager: &ChunkManager) -> Rooms {
    let room = |daemon: &Candidate| {
        let room = manager.nodes.read_heartbeat(daemon.node, |beat| Room {
            is_open: daemon.is_open(),
            free: daemon.free.get(),
            goal: plan::goal(beat.used_bytes, beat.free_bytes),
            headroom: beat.headroom_bytes,
            rescue: beat.rescue_bytes,
            ..Room::default()
        });
        Some((daemon.node, room?))
    };
    let daemons = manager.nodes.candidates_for(min_free_space(ByteLen(manager.leader.chunk_size)));
    daemons
        .iter()
        .filter(|daemon| daemon.health != Health::Dead && !daemon.draining)
        .filter_map(room)
        .collect()
}
