//! Compaction policy: which sealed chunks are compacted, when, onto which daemons, and from which pieces.
//!
//! A chunk is *sparse* when less than half of it is live. Its live extents are copied into a new chunk,
//! together with those of as many other sparse chunks as fit. A chunk that is still losing bytes waits for a
//! while, because data deleted meanwhile need not be copied.
//!
//! `run.rs` carries out the decisions.

use crate::chunks::placement::{Candidate, Health, Holder, Placement};
use dfs_proto::limits::{COMPACT_PATIENCE, COMPACT_RESTS_DOUBLED, GATHER_PIECES_MAX, GATHER_SOURCES_MAX};
use dfs_proto::v1::Form;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ByteRange, ChunkState, ExtentRow, GatherPiece, Move};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use std::time::Duration;

/// The most queued chunks. The chunk scanner finds the overflow again.
const WAITING_MAX: usize = 1 << 18;

/// Whether a chunk is sparse: it is sealed and less than half live. A chunk without live bytes is dropped
/// instead.
#[must_use]
pub fn is_sparse(chunk: &ChunkState) -> bool {
    chunk.phase() == Phase::Sealed && chunk.live > 0 && chunk.live.saturating_mul(2) < chunk.committed
}

/// Whether a chunk is sparse, or has live data that is not under the current data key. The converter compacts
/// chunks that have a form.
#[must_use]
pub fn needs_rewrite(chunk: &ChunkState, current_key: u32) -> bool {
    (is_sparse(chunk) && chunk.form.is_none())
        || (chunk.phase() == Phase::Sealed && chunk.live > 0 && chunk.data_key < current_key)
}

/// Bytes that compacting a chunk frees on each replica.
#[must_use]
pub fn gain(chunk: &ChunkState) -> ByteLen {
    ByteLen(chunk.committed.saturating_sub(chunk.live))
}

/// The state of a queued chunk.
#[derive(Clone, Copy, Debug)]
struct Seen {
    live: u64,
    gain: ByteLen,
    /// When it was first found, and when its live bytes last changed.
    since: Duration,
    changed_at: Duration,
    /// The end of its backoff after a failed compaction.
    backoff_until: Duration,
    /// How often its compaction failed, and whether it may have caused a failure.
    failures: u32,
    suspect: bool,
    form: Option<Form>,
}

/// The sparse chunks that the chunk scanner has found.
#[derive(Default, Debug)]
pub struct Waiting(BTreeMap<ChunkId, Seen>);

impl Waiting {
    /// Queues, updates or removes a chunk according to its current state. `now`: time since boot.
    pub fn note(&mut self, chunk: &ChunkState, current_key: u32, now: Duration) {
        let id = ChunkId(chunk.chunk);
        if !needs_rewrite(chunk, current_key) {
            self.0.remove(&id);
            return;
        }
        if self.0.len() >= WAITING_MAX && !self.0.contains_key(&id) {
            return;
        }

        let fresh = Seen {
            live: chunk.live,
            gain: gain(chunk),
            since: now,
            changed_at: now,
            backoff_until: Duration::ZERO,
            failures: 0,
            suspect: false,
            form: chunk.form,
        };

        let seen = self.0.entry(id).or_insert(fresh);
        if seen.live != chunk.live {
            seen.live = chunk.live;
            seen.gain = gain(chunk);
            seen.changed_at = now;
        }
    }

    /// Removes a chunk that was compacted or dropped.
    pub fn forget(&mut self, chunk: ChunkId) {
        self.0.remove(&chunk);
    }

    /// Backs off for `rest` after a failed compaction, doubling with each further failure. `suspect`: the
    /// chunk may lack bytes.
    pub fn back_off(&mut self, chunk: ChunkId, now: Duration, rest: Duration, suspect: bool) {
        if let Some(seen) = self.0.get_mut(&chunk) {
            seen.backoff_until = now + rest * (1 << seen.failures.min(COMPACT_RESTS_DOUBLED));
            seen.failures = seen.failures.saturating_add(1);
            seen.suspect |= suspect;
        }
    }

    /// Whether the chunk may have caused a failed compaction. It is then compacted alone, after the others.
    #[must_use]
    pub fn is_suspect(&self, chunk: ChunkId) -> bool {
        self.0.get(&chunk).is_some_and(|seen| seen.suspect)
    }

    #[must_use]
    pub fn form(&self, chunk: ChunkId) -> Option<Form> {
        self.0.get(&chunk)?.form
    }

    /// The number of queued chunks, and the bytes that compacting them would free, counting one replica of
    /// each.
    #[must_use]
    pub fn total(&self) -> (u64, u64) {
        (self.0.len() as u64, self.0.values().map(|seen| seen.gain.get()).sum())
    }

    /// The chunks that are due: those that never failed first, then by most space freed. A chunk is due when
    /// it has lost no bytes for `after`. One that keeps losing bytes is due after [`COMPACT_PATIENCE`] times
    /// as long.
    pub fn due(&self, now: Duration, after: Duration) -> impl Iterator<Item = ChunkId> + use<> {
        let is_ripe = |seen: &Seen| {
            let waited = seen.changed_at + after <= now || seen.since + after * COMPACT_PATIENCE <= now;
            waited && seen.backoff_until <= now
        };

        // A compaction takes few of them, so they are not all sorted.
        let ripe = self.0.iter().filter(|(_, seen)| is_ripe(seen));
        let mut due: BinaryHeap<_> =
            ripe.map(|(id, seen)| (seen.failures == 0, seen.gain, Reverse(*id))).collect();
        std::iter::from_fn(move || due.pop().map(|(.., Reverse(id))| id))
    }
}

/// The maximum length of a new chunk: `replicas` daemons must have space for it, plus a margin, before the
/// old chunks are dropped.
fn max_target_length(candidates: &[Candidate], replicas: u32) -> ByteLen {
    let mut free: Vec<u64> =
        candidates.iter().filter(|one| one.is_open()).map(|one| one.free.get()).collect();
    free.sort_unstable_by_key(|free| Reverse(*free));
    free.truncate(usize::try_from(replicas.max(1)).unwrap_or(usize::MAX));
    free.last().map_or(ByteLen(0), |free| ByteLen(free - free / 16))
}

/// Whether the disks have room for more re-encrypted data of a form, as replicas. `waiting`: the bytes that
/// already wait to return to that form.
#[must_use]
pub fn has_room_to_expand(form: Form, waiting: ByteLen, chunk_size: ByteLen, daemons: &[Candidate]) -> bool {
    /// The chunks that may wait for their form.
    const WAITING_CHUNKS: u64 = 4;
    /// A daemon has room if it is at most this full, in thousandths, or has space for this many chunks.
    const FILL_MAX: u64 = 850;
    const FREE_CHUNKS: u64 = 256;

    let open = || daemons.iter().filter(|one| one.is_open());
    let count = open().count() as u64;
    let fills: u64 = open().map(Candidate::fill).sum();
    let free: u64 = open().map(|one| one.free.get()).sum();
    if fills <= FILL_MAX * count || free >= FREE_CHUNKS * chunk_size.get() * count {
        return waiting.get() < WAITING_CHUNKS * chunk_size.get();
    }

    // Local data must go on: under an old key it is neither compacted nor uploaded.
    waiting.get() == 0 && !form.tier_only
}

/// Selects the sources of one compaction: the first chunk that there is free space to copy, and others with
/// the same replication factor, key and class that fit with it into `capacity` and into that space. `copied`: bytes
/// that running compactions will take of the space. If no chunk fits beside those, all wait. If none fits at
/// all, the space is ignored: the attempt then fails and they back off.
#[must_use]
pub fn select_sources(
    mut chunks: Vec<ChunkState>,
    mut capacity: ByteLen,
    candidates: &[Candidate],
    copied: ByteLen,
) -> Vec<ChunkState> {
    let max_target_length =
        chunks.first().map_or(ByteLen(0), |first| max_target_length(candidates, first.wanted_replicas));
    let max_target_length = ByteLen(max_target_length.get().saturating_sub(copied.get()));
    if chunks.iter().any(|chunk| chunk.live <= max_target_length.get()) {
        chunks.retain(|chunk| chunk.live <= max_target_length.get());
        capacity = capacity.min(max_target_length);
    } else if copied.get() > 0 {
        return Vec::new();
    }

    let mut chosen: Vec<ChunkState> = Vec::new();
    let mut sum = 0;
    for chunk in chunks {
        let alike = chosen.first().is_none_or(|first| {
            (first.wanted_replicas, first.data_key, first.form, first.class)
                == (chunk.wanted_replicas, chunk.data_key, chunk.form, chunk.class)
        });
        let fits = chosen.is_empty() || sum + chunk.live <= capacity.get();
        if alike && fits && chosen.len() < GATHER_SOURCES_MAX {
            sum += chunk.live;
            chosen.push(chunk);
        }
    }

    chosen
}

/// Chooses the daemons for the new chunk. Holders of the first source are preferred, because they copy
/// locally; if they are too few, placement decides. `good`: the most good replicas that any source has. None:
/// the result would have fewer replicas than that, or fewer than the replication factor although enough
/// daemons are available.
#[must_use]
pub fn targets(
    first: &ChunkState,
    holders: &[Holder],
    good: usize,
    candidates: &[Candidate],
    placement: &dyn Placement,
    length: ByteLen,
    random: &mut dyn FnMut() -> u64,
) -> Option<Vec<NodeId>> {
    let wanted = usize::try_from(first.wanted_replicas.max(1)).unwrap_or(usize::MAX);
    let open: Vec<Candidate> =
        candidates.iter().filter(|one| one.is_open() && one.free.get() >= length.get()).cloned().collect();
    let trusted =
        |holder: &&Holder| open.iter().any(|one| one.node == holder.node && one.health == Health::Up);
    let mut nodes: Vec<NodeId> = holders.iter().filter(trusted).map(|holder| holder.node).collect();
    if nodes.len() < wanted {
        nodes = placement.place(&open, &[], wanted, length, random).ok()?;
    }
    nodes.truncate(wanted);
    (nodes.len() >= wanted.min(open.len()) && nodes.len() >= good.min(wanted) && !nodes.is_empty())
        .then_some(nodes)
}

/// The pieces of the new chunk, and the extents that move into it.
#[derive(Default, Debug)]
pub struct Recipe {
    pub pieces: Vec<GatherPiece>,
    pub moves: Vec<Move>,
    pub length: u64,
}

impl Recipe {
    /// Adds parts of an extent of the source with index `source`. False: the recipe is full.
    pub fn add(
        &mut self,
        source: u32,
        chunk: ChunkId,
        (at, extent): (ByteOffset, &ExtentRow),
        parts: &[Range<u64>],
        limit: ByteLen,
    ) -> bool {
        let sum: u64 = parts.iter().map(|part| part.end - part.start).sum();
        let fits = self.length == 0 || self.length + sum <= limit.get();
        if !fits || self.pieces.len() + parts.len() > GATHER_PIECES_MAX {
            return false;
        }

        for &Range { start, end } in parts {
            self.pieces.push(GatherPiece {
                source,
                offset: at.get() + start,
                length: end - start,
                ino: extent.first_ino,
                file_offset: extent.first_offset + (start - parts[0].start),
            });
            self.moves.push(Move {
                chunk: chunk.get(),
                extent: at.get(),
                length: extent.length,
                to_offset: self.length,
                part: (sum < extent.length).then_some(ByteRange { start, end }),
            });
            self.length += end - start;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::{Domain, Spread};

    fn chunk(id: u64, live: u64, committed: u64) -> ChunkState {
        let phase = Phase::Sealed.into();
        ChunkState { chunk: id, live, committed, phase, wanted_replicas: 3, ..ChunkState::default() }
    }

    fn ids(ids: &[u64]) -> Vec<ChunkId> {
        ids.iter().copied().map(ChunkId).collect()
    }

    const AFTER: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(1000 + seconds)
    }

    fn due(waiting: &Waiting, seconds: u64) -> Vec<ChunkId> {
        waiting.due(at(seconds), AFTER).collect()
    }

    #[test]
    fn less_than_half_live_and_sealed() {
        assert!(is_sparse(&chunk(1, 49, 100)) && !is_sparse(&chunk(1, 50, 100)));
        assert!(!is_sparse(&chunk(1, 0, 100)), "it is dropped");
        let open = ChunkState { phase: Phase::Open.into(), ..chunk(1, 10, 100) };
        assert!(!is_sparse(&open));
    }

    #[test]
    fn a_chunk_that_is_losing_bytes_waits_but_not_for_ever() {
        let mut waiting = Waiting::default();
        waiting.note(&chunk(1, 40, 100), 0, at(0));
        waiting.note(&chunk(2, 10, 100), 0, at(0));
        assert_eq!((due(&waiting, 9), waiting.total()), (vec![], (2, 150)));

        waiting.note(&chunk(1, 30, 100), 0, at(9));
        waiting.note(&chunk(2, 10, 100), 0, at(9));
        assert_eq!(due(&waiting, 10), ids(&[2]));
        assert_eq!(due(&waiting, 19), ids(&[2, 1]), "the one first that gives back more");
        for second in 10..60 {
            waiting.note(&chunk(1, 100 - second, 1000), 0, at(second));
        }

        assert_eq!(due(&waiting, 59), ids(&[2]));
        assert_eq!(due(&waiting, 60), ids(&[1, 2]));
        waiting.back_off(ChunkId(1), at(60), AFTER, true);
        assert!(waiting.is_suspect(ChunkId(1)) && !waiting.is_suspect(ChunkId(2)));
        assert_eq!((due(&waiting, 60), due(&waiting, 70)), (ids(&[2]), ids(&[2, 1])));

        waiting.back_off(ChunkId(1), at(70), AFTER, false);
        assert_eq!((due(&waiting, 80), due(&waiting, 90)), (ids(&[2]), ids(&[2, 1])));
        // A chunk that needs no compaction any more leaves the queue.
        waiting.note(&chunk(2, 0, 100), 0, at(70));
        waiting.forget(ChunkId(1));
        assert_eq!(waiting.total(), (0, 0));
    }

    #[test]
    fn chunks_that_fit_into_one_and_want_the_same_are_taken_together() {
        let other = ChunkState { wanted_replicas: 2, ..chunk(3, 10, 100) };
        let all = vec![chunk(1, 40, 100), chunk(2, 30, 100), other, chunk(4, 40, 100), chunk(5, 20, 100)];
        let beside = |free, copied| {
            let nodes = [1, 2, 3, 4].map(|id| Candidate { free: ByteLen(free), ..node(id) });
            let chosen = select_sources(all.clone(), ByteLen(100), &nodes, ByteLen(copied));
            chosen.iter().map(|chunk| chunk.chunk).collect::<Vec<u64>>()
        };

        let choose = |free| beside(free, 0);
        assert_eq!(choose(1 << 30), [1, 2, 5]);
        assert_eq!(choose(80), [1, 2], "the daemons are nearly full");
        assert_eq!(choose(35), [2], "one of them frees space for others");
        assert_eq!(choose(5), [1, 2, 5]);
        assert_eq!(beside(1 << 30, 100), [1, 2, 5]);
        assert_eq!(beside(80, 40), [2], "the others take what they were promised");
        assert!(beside(80, 70).is_empty(), "there may be space when these are done");

        let one = select_sources(vec![chunk(1, 400, 1000)], ByteLen(100), &[node(1)], ByteLen(0));
        assert_eq!(one.len(), 1, "it may be a larger one");
    }

    #[test]
    fn a_new_chunk_is_no_longer_than_as_many_daemons_take_as_it_has_replicas() {
        let with = |id, free| Candidate { free: ByteLen(free), ..node(id) };
        let mut nodes = vec![with(1, 160), with(2, 16), with(3, 320)];
        assert_eq!(
            [1, 2, 3, 4].map(|replicas| max_target_length(&nodes, replicas).get()),
            [300, 150, 15, 15]
        );
        nodes[2].draining = true;
        assert_eq!(max_target_length(&nodes, 1), ByteLen(150));
        assert_eq!(max_target_length(&[], 3), ByteLen(0));
    }

    #[test]
    fn tiered_data_is_re_encrypted_on_large_disks_that_are_mostly_full() {
        let tiered = Form { tier: 1, tier_only: true, ..Form::default() };
        let has_room = |form, waiting, free, total| {
            let daemons =
                [1, 2].map(|id| Candidate { free: ByteLen(free), total: ByteLen(total), ..node(id) });
            has_room_to_expand(form, ByteLen(waiting), ByteLen(10), &daemons)
        };

        assert!(has_room(tiered, 39, 150, 1000) && !has_room(tiered, 40, 150, 1000));
        assert!(!has_room(tiered, 0, 140, 1000));
        assert!(has_room(tiered, 0, 2560, 100_000) && !has_room(tiered, 0, 2559, 100_000));

        let local = Form { tier_only: false, ..tiered };
        assert!(has_room(local, 0, 140, 1000) && !has_room(local, 1, 140, 1000));
    }

    fn node(node: u64) -> Candidate {
        Candidate {
            penalty: 0,
            node: NodeId(node),
            domain: Domain { host: format!("host{node}"), rack: String::new() },
            free: ByteLen(1 << 30),
            total: ByteLen(2 << 30),
            health: Health::Up,
            draining: false,
        }
    }

    fn holder(node: u64) -> Holder {
        Holder {
            node: NodeId(node),
            domain: Domain { host: format!("host{node}"), rack: String::new() },
            health: Health::Up,
            draining: false,
            in_maintenance: false,
            reported: true,
            fill: 500,
        }
    }

    #[test]
    fn the_new_chunk_is_made_where_its_bytes_are_and_never_of_fewer_replicas_than_there_were() {
        let first = chunk(1, 10, 100);
        let holders = [holder(2), holder(3), holder(4)];
        let choose = |candidates: &[Candidate], good| {
            let mut random = || 1 << 63;
            targets(&first, &holders, good, candidates, &Spread, ByteLen(10), &mut random)
        };
        let mut nodes: Vec<Candidate> = (1..=4).map(node).collect();
        assert_eq!(choose(&nodes, 3), Some(vec![NodeId(2), NodeId(3), NodeId(4)]));

        nodes[1].draining = true;
        let mut elsewhere = choose(&nodes, 3).expect("there are three");
        elsewhere.sort();
        assert_eq!(elsewhere, [NodeId(1), NodeId(3), NodeId(4)]);

        // A suspect daemon usually comes back: the chunk has three good replicas, so two are too few.
        nodes[0].health = Health::Suspect;
        assert_eq!(choose(&nodes, 3), None);
        assert_eq!(choose(&nodes, 2).map(|nodes| nodes.len()), Some(2), "there is no third daemon");

        nodes.iter_mut().for_each(|node| node.free = ByteLen(9));
        assert_eq!(choose(&nodes, 0), None, "none has space");
    }

    #[test]
    fn a_recipe_lays_extents_one_after_the_other_up_to_its_limit() {
        let mut recipe = Recipe::default();
        let row = ExtentRow { length: 60, first_ino: 9, first_offset: 3, ..ExtentRow::default() };
        let extent = (ByteOffset(50), &row);
        let parts = [5..15, 30..60];
        let limit = ByteLen(100);
        assert!(recipe.add(0, ChunkId(1), extent, std::slice::from_ref(&(0..60)), limit));
        assert!(recipe.add(1, ChunkId(2), extent, &parts, limit));
        assert!(!recipe.add(2, ChunkId(3), extent, &parts, limit));
        assert_eq!((recipe.length, recipe.pieces.len()), (100, 3));

        let part = Some(ByteRange { start: 30, end: 60 });
        assert_eq!(recipe.moves[0].part, None);
        assert_eq!(recipe.moves[2], Move { chunk: 2, extent: 50, length: 60, to_offset: 70, part });
        assert_eq!(
            recipe.pieces[2],
            GatherPiece { source: 1, offset: 80, length: 30, ino: 9, file_offset: 28 }
        );
        assert!(Recipe::default().add(0, ChunkId(1), extent, &parts, ByteLen(1)), "one always fits");
    }
}
