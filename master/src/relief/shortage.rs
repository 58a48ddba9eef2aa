//! Which daemons lack how much space, as a pure decision.
//!
//! A write needs space on some number of daemons, so nothing is purged while enough of them have it. Space
//! that is on its way counts as free: a purge shows only after garbage collection, and every pass until then
//! would purge the same amount again.

use crate::chunks::space::USEFUL_BYTES_MIN;
use crate::chunks::space::rooms::Room;
use crate::space::search::{Shortage, Want};
use dfs_proto::NodeId;
use std::time::Duration;

/// For each daemon: the most that is freed ahead of writes, and what is freed at a time once an allocation
/// has failed. Neither exceeds a tenth of its capacity at first.
const RESERVE_BYTES: u64 = 1 << 30;
const RELIEF_BYTES: u64 = 16 << 30;
const DOUBLINGS_MAX: u32 = 2;
/// A daemon with this much space takes any chunk.
const WRITABLE_BYTES: u64 = USEFUL_BYTES_MIN + 4096;

#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// An allocation on so many daemons has failed. `doublings`: see [`Stalls`].
    Failed { quorum: usize, doublings: u32 },
    /// Running writes will take `bytes` before a purge could show.
    Expected { bytes: u64, replicas: usize, quorum: usize },
}

/// None: enough daemons have space, or will get it by deleting their `pending` bytes.
pub fn shortage(need: Need, rooms: &[Room], pending: impl Fn(NodeId) -> u64) -> Option<Shortage> {
    let want_of = |room: &Room| {
        let (low, high) = match need {
            Need::Failed { doublings, .. } => {
                let relief = RELIEF_BYTES.min((room.total / 10) << doublings).max(WRITABLE_BYTES);
                let sufficient = if doublings == 0 { relief / 4 } else { relief / 4 * 3 };
                let is_full = room.free < WRITABLE_BYTES;
                (if is_full { sufficient.max(WRITABLE_BYTES) } else { 0 }, relief)
            }
            Need::Expected { bytes, .. } => {
                let reserve = RESERVE_BYTES.min(room.total / 10).min(bytes);
                (reserve, reserve)
            }
        };

        let pending = pending(room.node);
        let free = room.free_after(pending);
        let deficit = room.deficit.saturating_sub(pending);
        let least = deficit.saturating_add(USEFUL_BYTES_MIN);
        (free < low).then(|| Want { least, enough: deficit.saturating_add(high - free).max(least) })
    };

    let (replicas, quorum) = match need {
        Need::Failed { quorum, .. } => (quorum, quorum),
        Need::Expected { replicas, quorum, .. } => (replicas.min(rooms.len()), quorum),
    };
    let short: Vec<_> = rooms.iter().filter_map(|room| Some((room, want_of(room)?))).collect();
    let with_space = rooms.len() - short.len();
    let missing = replicas.checked_sub(with_space).filter(|missing| *missing > 0)?;

    // No purge helps a daemon whose disk is full of other data.
    let curable = short.iter().filter(|(room, want)| want.least <= room.used);
    let wants: std::collections::BTreeMap<_, _> = curable.map(|(room, want)| (room.node, *want)).collect();
    let required = quorum.saturating_sub(with_space).max(1);
    Some(Shortage { missing: missing.min(wants.len()), required, wants })
}

/// Nobody knows how much a waiting write needs, and each purge takes several seconds to show. So the
/// relief doubles when writes have used up one purge and wait again. Times are since boot.
#[derive(Default)]
pub struct Stalls {
    doublings: u32,
    /// The written bytes, of all writes together, at which the purges so far count as used up.
    used_up_at: Option<u64>,
    forgotten_at: Duration,
}

impl Stalls {
    pub fn note_purge(&mut self, now: Duration, used_up_at: u64, memory: Duration) {
        self.forget_if_old(now);
        self.used_up_at.get_or_insert(used_up_at);
        self.forgotten_at = now + memory;
    }

    /// The doublings for writes that wait now.
    pub fn doublings(&mut self, now: Duration, written_bytes: u64) -> u32 {
        self.forget_if_old(now);
        if self.used_up_at.take_if(|at| written_bytes >= *at).is_some() {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
        self.doublings
    }

    fn forget_if_old(&mut self, now: Duration) {
        if now >= self.forgotten_at {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn rooms(free: &[u64]) -> Vec<Room> {
        let total = 1000 * GIB;
        let room = |(node, &free)| Room {
            node: NodeId(node),
            total,
            free,
            used: total - free,
            deficit: 0,
            scattered: 0,
        };
        (0..).zip(free).map(room).collect()
    }

    fn wanted(need: Need, rooms: &[Room], pending: u64) -> Option<Vec<u64>> {
        Some(shortage(need, rooms, |_| pending)?.wants.values().map(|want| want.enough).collect())
    }

    #[test]
    fn a_full_daemon_matters_only_to_a_write_that_cannot_do_without_it() {
        let rooms = rooms(&[GIB, GIB, GIB, 0]);
        assert_eq!(wanted(Need::Expected { bytes: u64::MAX, replicas: 3, quorum: 2 }, &rooms, 0), None);
        assert_eq!(wanted(Need::Failed { quorum: 3, doublings: 0 }, &rooms, 0), None);
        assert_eq!(wanted(Need::Failed { quorum: 4, doublings: 0 }, &rooms, 0), Some(vec![16 * GIB]));
    }

    #[test]
    fn the_reserve_follows_the_rate_of_the_writes() {
        let expecting =
            |bytes| wanted(Need::Expected { bytes, replicas: 3, quorum: 1 }, &rooms(&[GIB / 4]), 0);
        assert_eq!([0, GIB / 4].map(expecting), [None, None]);
        assert_eq!([GIB / 2, u64::MAX].map(expecting), [Some(vec![GIB / 4]), Some(vec![GIB / 4 * 3])]);
    }

    #[test]
    fn garbage_goes_before_the_trash() {
        let with_garbage = |bytes| wanted(Need::Failed { quorum: 1, doublings: 0 }, &rooms(&[0]), bytes);
        assert_eq!([GIB, 4 * GIB].map(with_garbage), [Some(vec![15 * GIB]), None]);
    }

    #[test]
    fn a_daemon_must_first_make_up_its_deficit() {
        let lacking = |deficit| {
            wanted(Need::Failed { quorum: 1, doublings: 0 }, &[Room { deficit, ..rooms(&[0])[0] }], 0)
        };
        assert_eq!([GIB, 1000 * GIB].map(lacking), [Some(vec![17 * GIB]), Some(vec![])]);
    }

    #[test]
    fn the_relief_doubles_only_for_writes_that_have_just_used_up_a_purge() {
        let at = Duration::from_secs;
        let mut stalls = Stalls::default();
        stalls.note_purge(at(0), 100, at(50));
        assert_eq!([99, 100, 500].map(|written| stalls.doublings(at(25), written)), [0, 1, 1]);
        assert_eq!(stalls.doublings(at(50), 500), 0);

        let small = [Room { total: 10 * GIB, ..rooms(&[0])[0] }];
        assert_eq!(wanted(Need::Failed { quorum: 1, doublings: 2 }, &small, GIB), Some(vec![3 * GIB]));
    }
}
