//! The unused bytes that each daemon gives back when writes need them.
//!
//! The count of the chunks and a daemon's heartbeat are of different moments, so their sum could have the
//! same bytes twice. Deletion and compaction never change the bytes that must stay, which bound the result.

use super::rooms::{ByDaemon, Room};
use crate::chunks::manager::ChunkManager;
use std::time::Duration;

/// The committed bytes on each daemon, as of one scan.
#[derive(Default)]
pub struct Garbage {
    pub unused: ByDaemon,
    pub staying: ByDaemon,
}

impl Garbage {
    /// `in_transit`: copies and dropped chunks that the daemon may also have. `written`: since the scan.
    pub fn on(&self, room: &Room, in_transit: u64, written: u64) -> u64 {
        let at_most = room.used.saturating_sub(self.staying.on(room.node)).saturating_sub(written);
        at_most.min(self.unused.on(room.node) + in_transit)
    }
}

/// What the copies of urgent compactions take until their old chunks are dropped or, `until_reported`, until
/// the daemons have reported that space.
pub fn borrowed_bytes(manager: &ChunkManager, until_reported: bool) -> ByDaemon {
    let mut bytes = ByDaemon::default();
    let all = manager.rewrites.urgent();
    for urgent in all.0.values().filter(|urgent| until_reported || urgent.dropped_at.is_none()) {
        for node in &urgent.source.holders {
            *bytes.0.entry(*node).or_default() += urgent.source.live;
        }
    }
    bytes
}

/// Recent counts of the bytes that daemons will delete, each with its expiry in time since boot. A purge
/// reaches the next count late, and a deletion leaves the count before the daemon reports the space.
#[derive(Default)]
pub struct Pending(Vec<(ByDaemon, Duration)>);

impl Pending {
    pub fn note(&mut self, bytes: ByDaemon, until: Duration) {
        self.0.push((bytes, until));
    }

    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|(_, until)| now < *until);
    }

    pub fn highest(&mut self, now: Duration) -> ByDaemon {
        self.expire(now);

        let mut highest = ByDaemon::default();
        for (node, bytes) in self.0.iter().flat_map(|(count, _)| &count.0) {
            highest.0.insert(*node, highest.on(*node).max(*bytes));
        }
        highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::NodeId;

    #[test]
    fn an_old_count_gives_the_same_free_space_throughout_a_compaction() {
        let node = NodeId(1);
        let garbage =
            Garbage { unused: ByDaemon([(node, 30)].into()), staying: ByDaemon([(node, 60)].into()) };
        let free = |used: u64, in_transit, written| {
            let room = Room {
                scattered: 0,
                node,
                total: 100,
                free: 100_u64.saturating_sub(used),
                used,
                deficit: used.saturating_sub(100),
            };
            room.free_after(garbage.on(&room, in_transit, written))
        };

        assert_eq!([90, 110, 60].map(|used| free(used, 20, 0)), [40; 3]);
        assert_eq!(free(85, 0, 25), 15, "new data has taken the place of the garbage");
        assert_eq!(free(95, 0, 0), 35, "unknown chunks are not garbage");
    }

    #[test]
    fn a_count_is_pending_until_its_space_should_have_shown() {
        let mut pending = Pending::default();
        pending.note(ByDaemon([(NodeId(1), 3)].into()), Duration::from_secs(10));
        pending.note(ByDaemon([(NodeId(1), 2)].into()), Duration::from_secs(20));
        assert_eq!([9, 10, 20].map(|now| pending.highest(Duration::from_secs(now)).on(NodeId(1))), [3, 2, 0]);
    }
}
