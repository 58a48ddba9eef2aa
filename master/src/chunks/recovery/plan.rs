//! Which chunks are compacted for space, as pure decisions. Times are since boot.
//!
//! A compaction takes space before it frees any, so an unbroken series of them would keep writers out. Hence:
//!
//! 1. Copies take at most half of a daemon's free space.
//! 2. The headroom is used in rounds. The next begins when the old chunks are gone, and writers have used up
//!    what that freed.
//! 3. A round exceeds a daemon's capacity only if the headroom within it frees nothing useful, and then by
//!    a tenth, or by the fewest copies that do.

use dfs_proto::limits::RECORD_MAX;
use dfs_proto::{ChunkId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The fewest freed bytes that help a writer.
pub const GAIN_MIN: u64 = RECORD_MAX as u64;
/// A chunk is worth copying ahead of need if one byte in this many is dead.
const DEAD_SHARE: u64 = 8;
const GOAL_MAX: u64 = 16 << 30;
const URGENT_MAX: usize = 1024;
/// Enough for a seal and a count, and for a daemon that has refused appends to be trusted again.
const STALL_MAX: Duration = Duration::from_secs(15);
/// The pause after a failed compaction.
const RETRY: Duration = Duration::from_secs(3);

/// The free space to restore: a tenth of the space that chunks can have.
pub fn goal(used: u64, free: u64) -> u64 {
    (used.saturating_add(free) / 10).min(GOAL_MAX)
}

/// The space of a daemon.
#[derive(Clone, Copy, Default)]
pub struct Room {
    pub is_open: bool,
    pub free: u64,
    pub goal: u64,
    /// Beyond `free`: within the capacity, and in all.
    pub headroom: u64,
    pub rescue: u64,
    /// What is going to be freed without further compaction.
    pub coming: u64,
    /// The size of the copies whose old chunks are not gone yet.
    pub borrowed: u64,
}

pub type Rooms = BTreeMap<NodeId, Room>;

/// A chunk with dead bytes. Sizes are those on each of its daemons.
#[derive(Clone)]
pub struct Source {
    pub chunk: ChunkId,
    pub holders: BTreeSet<NodeId>,
    pub live: u64,
    pub dead: u64,
}

impl Source {
    /// With record headers and the index.
    fn copy_bytes(&self) -> u64 {
        self.live + self.live / 16 + 4096
    }

    fn is_sparse(&self) -> bool {
        self.dead > self.live
    }

    fn rooms(&self, rooms: &Rooms) -> Vec<Room> {
        self.holders.iter().filter_map(|node| rooms.get(node).copied()).collect()
    }

    pub fn is_on_low_daemon(&self, rooms: &Rooms) -> bool {
        self.rooms(rooms).iter().any(|room| room.free < room.goal.max(2 * GAIN_MIN))
    }

    /// Whether its daemons can take the copy at all.
    pub fn can_fit(&self, rooms: &Rooms) -> bool {
        let own = self.rooms(rooms);
        !own.is_empty() && own.iter().all(|room| self.copy_bytes() <= room.free + room.rescue)
    }

    /// Enters its compaction in the rooms of its daemons. `coming`: what that will add to their free space.
    pub fn charge(&self, rooms: &mut Rooms, coming: u64) {
        for node in &self.holders {
            if let Some(room) = rooms.get_mut(node) {
                room.borrowed += self.copy_bytes();
                room.coming += coming;
            }
        }
    }

    fn is_wanted(&self, own: &[Room], writes_wait: bool) -> bool {
        let is_short = |room: &Room| room.free + room.coming < room.goal.max(2 * GAIN_MIN);
        if self.is_sparse() {
            own.iter().any(|room| is_short(room) || room.free + room.coming < self.copy_bytes() + GAIN_MIN)
        } else if writes_wait {
            own.iter().any(is_short)
        } else {
            // Rebalancing relieves a single daemon with less copying.
            self.dead * DEAD_SHARE >= self.live + self.dead && own.iter().all(is_short)
        }
    }
}

/// The chunks to compact now. `sources`: those with the largest dead share first.
pub fn select(sources: &[Source], rooms: &Rooms, writes_wait: bool) -> Vec<Source> {
    let limits: [fn(&Room) -> u64; 2] =
        [|room| room.headroom, |room| room.rescue.min(room.headroom + room.goal)];
    for limit in limits {
        let chosen = select_within(sources, rooms, writes_wait, limit);
        if chosen.iter().map(|source| source.dead).sum::<u64>() >= GAIN_MIN {
            return chosen;
        }
    }

    let mut fewest = Vec::new();
    let mut gain = 0;
    for source in select_within(sources, rooms, writes_wait, |room| room.rescue) {
        gain += source.dead;
        fewest.push(source);
        if gain >= GAIN_MIN {
            break;
        }
    }
    fewest
}

fn select_within(
    sources: &[Source],
    before: &Rooms,
    writes_wait: bool,
    headroom: fn(&Room) -> u64,
) -> Vec<Source> {
    let mut rooms = before.clone();
    let mut chosen = Vec::new();
    for source in sources {
        let own = source.rooms(&rooms);
        if own.is_empty() || !own.iter().all(|room| room.is_open) || !source.is_wanted(&own, writes_wait) {
            continue;
        }

        let needed = |room: &Room| room.borrowed + source.copy_bytes();
        let fits_free_space = own.iter().all(|room| 2 * needed(room) <= room.free);
        let fits_headroom = own.iter().all(|room| needed(room) <= room.free + headroom(room));
        let is_full = own.iter().any(|room| room.free < 2 * GAIN_MIN);
        let needs_round = if writes_wait { is_full } else { source.is_sparse() };
        let last_round_is_over = source.rooms(before).iter().all(|room| room.borrowed == 0);

        if fits_free_space || (fits_headroom && needs_round && last_round_is_over) {
            source.charge(&mut rooms, source.dead);
            chosen.push(source.clone());
        }
    }
    chosen
}

/// Since when writes have waited although no chunk is urgent. Something else must then give way, or they
/// fail.
#[derive(Default)]
pub struct Stall(Option<Duration>);

impl Stall {
    pub fn is_too_long(&mut self, goes_on: bool, now: Duration) -> bool {
        self.0 = goes_on.then_some(self.0.unwrap_or(now));
        self.0.is_some_and(|since| since + STALL_MAX <= now)
    }
}

#[derive(Clone)]
pub struct Urgent {
    pub source: Source,
    /// When it was chosen, or its compaction last waited for others.
    pub since: Duration,
    pub dropped_at: Option<Duration>,
    /// Set once a compaction has left data in it.
    retry_at: Option<Duration>,
}

/// The chosen chunks, until their daemons have reported the freed space.
#[derive(Default)]
pub struct UrgentChunks(pub BTreeMap<ChunkId, Urgent>);

impl UrgentChunks {
    pub fn add(&mut self, source: Source, now: Duration) {
        if self.0.len() < URGENT_MAX {
            self.0.insert(source.chunk, Urgent { source, since: now, dropped_at: None, retry_at: None });
        }
    }

    pub fn contains(&self, chunk: ChunkId) -> bool {
        self.0.contains_key(&chunk)
    }

    pub fn ids(&self) -> BTreeSet<ChunkId> {
        self.0.keys().copied().collect()
    }

    /// Those that may be compacted now, and whether each has been tried before.
    pub fn due(&self, now: Duration) -> Vec<(ChunkId, bool)> {
        let due = self.0.iter().filter(|(_, urgent)| urgent.retry_at.is_none_or(|at| at <= now));
        due.map(|(id, urgent)| (*id, urgent.retry_at.is_some())).collect()
    }

    pub fn note_attempt(&mut self, chunk: ChunkId, now: Duration) {
        self.0.entry(chunk).and_modify(|urgent| urgent.retry_at = Some(now + RETRY));
    }
}

impl Urgent {
    pub fn was_tried(&self) -> bool {
        self.retry_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const FULL: Room = Room {
        is_open: true,
        free: 0,
        goal: 1000 * MIB,
        headroom: 120 * MIB,
        rescue: 256 * MIB,
        coming: 0,
        borrowed: 0,
    };

    /// How many of ten chunks of 64 MiB are chosen.
    fn chosen(dead_mib: u64, room: Room, writes_wait: bool) -> usize {
        let dead = dead_mib * MIB;
        let source = Source { chunk: ChunkId(1), holders: [NodeId(1)].into(), live: 64 * MIB - dead, dead };
        select(&vec![source; 10], &[(NodeId(1), room)].into(), writes_wait).len()
    }

    #[test]
    fn dense_chunks_are_compacted_up_to_the_goal_with_half_of_the_free_space() {
        let with_free = |mib| Room { free: mib * MIB, ..FULL };
        assert_eq!(chosen(12, with_free(1000), false), 0);
        assert_eq!(chosen(12, with_free(980), false), 2);
        assert_eq!(chosen(12, with_free(350), false), 3);
        assert_eq!(chosen(12, Room { coming: 650 * MIB, ..with_free(350) }, false), 0);
        assert_eq!([false, true].map(|writes_wait| chosen(4, with_free(350), writes_wait)), [0, 2]);
    }

    #[test]
    fn writers_get_their_turn_between_two_rounds() {
        assert_eq!(chosen(12, FULL, true), 2);
        assert_eq!(chosen(12, Room { borrowed: 1, ..FULL }, true), 0);
        assert_eq!(chosen(12, Room { free: 24 * MIB, ..FULL }, true), 0);
        assert_eq!([12, 40].map(|dead| chosen(dead, FULL, false)), [0, 4]);
    }

    #[test]
    fn writers_do_not_wait_long_for_chunks_that_are_never_chosen() {
        let mut stall = Stall::default();
        let steps = [(true, 0), (true, 14), (true, 15), (false, 16), (true, 17)];
        let verdicts = steps.map(|(goes_on, at)| stall.is_too_long(goes_on, Duration::from_secs(at)));
        assert_eq!(verdicts, [false, false, true, false, false]);
    }

    #[test]
    fn a_small_daemon_exceeds_its_capacity_by_a_tenth_or_by_one_copy() {
        let with_tenth = |mib| chosen(4, Room { headroom: 8 * MIB, goal: mib * MIB, ..FULL }, true);
        assert_eq!([25, 130].map(with_tenth), [1, 2]);
    }

    #[test]
    fn the_capacity_is_exceeded_only_if_nothing_fits_within_it() {
        assert_eq!(chosen(12, Room { headroom: 60 * MIB, ..FULL }, true), 1);
        assert_eq!(chosen(12, Room { headroom: 8 * MIB, ..FULL }, true), 4);
    }
}
