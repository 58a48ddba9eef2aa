//! Storage classes: which daemons can take data of a class, and which classes lack space.
//!
//! A chunk has a class only while all its replicas or fragments are on such disks. One that spills over has none,
//! so the conversion job finds it due for the class of its files, and moves it once there is space.
//!
//! So the leader keeps no state for each replica, and a new leader finds what is misplaced in the chunk
//! reports. The price is that all replicas are rewritten for one that is misplaced.
//!
//! A daemon takes the class of a new file from the append, which no token covers. A modified client can
//! therefore put its chunks on any disk of their daemons.

mod plan;
mod policy;
mod run;
pub(crate) mod space;

pub use plan::Width;
pub use policy::check_policy;
pub use run::ClassCheck;

use super::manager::ChunkManager;
use super::placement::{Candidate, Holder, min_free_space};
use dfs_proto::limits::{FULL_MS, RECORD_MAX};
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{ChunkFound, ChunkState};
use dfs_proto::{ByteLen, ChunkId, Epoch};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A class counts as full for this long after data did not fit.
const FULL_FOR: Duration = Duration::from_secs(60);
/// The most replicas that wait for the job. The next full report of their daemon finds the others.
const SUSPECTS_MAX: usize = 1 << 20;

/// When data has not fit into a class, since boot.
struct Shortage {
    /// The first and the last refusal of a strict write, in an unbroken series.
    refused: Option<(Duration, Duration)>,
    last: Duration,
    /// The most replicas or fragments of such data.
    width: usize,
}

/// Its locks are leaf locks.
#[derive(Default)]
pub struct Classes {
    shortages: Mutex<BTreeMap<StorageClass, Shortage>>,
    /// Replicas that may be on the wrong kind of disk, with the class of that disk.
    suspects: Mutex<BTreeSet<(ChunkId, StorageClass)>>,
}

impl Classes {
    pub fn note_full(&self, class: StorageClass, width: usize, now: Duration) {
        let mut shortages = self.shortages.lock();
        shortages.retain(|_, shortage| now < shortage.last + FULL_FOR);
        let shortage = shortages.entry(class).or_insert_with(|| {
            tracing::warn!(%class, "a storage class lacks space on enough hosts");
            Shortage { refused: None, last: now, width }
        });

        shortage.last = now;
        shortage.width = shortage.width.max(width);
    }

    /// Follows [`Self::note_full`] for a strict write. Returns for how long such writes have been refused.
    pub fn note_refusal(&self, class: StorageClass, now: Duration) -> Duration {
        let mut shortages = self.shortages.lock();
        let Some(shortage) = shortages.get_mut(&class) else { return Duration::ZERO };
        let series = shortage.refused.filter(|(_, last)| now < *last + Duration::from_millis(FULL_MS));
        let first = series.map_or(now, |(first, _)| first);

        shortage.refused = Some((first, now));
        now.saturating_sub(first)
    }

    /// A client has got a chunk in the class.
    pub fn note_space(&self, class: StorageClass) {
        if let Some(shortage) = self.shortages.lock().get_mut(&class) {
            shortage.refused = None;
        }
    }

    pub fn full(&self, now: Duration) -> BTreeSet<StorageClass> {
        let shortages = self.shortages.lock();
        shortages
            .iter()
            .filter(|(_, shortage)| now < shortage.last + FULL_FOR)
            .map(|(class, _)| *class)
            .collect()
    }

    /// Takes the class from a chunk that only daemons outside it can spread further. `wanted`: its replicas or
    /// fragments. `own`, `all`: the daemons with room, of its class and of the cluster.
    pub fn check_spread(&self, chunk: ChunkId, holders: &[Holder], wanted: usize, own: Width, all: Width) {
        let needed = all.needed_for(holders.len().min(wanted));
        if !own.covers(needed) && !Width::of(holders.iter().map(|holder| &holder.domain)).covers(needed) {
            self.suspect(chunk, StorageClass::NONE);
        }
    }

    fn suspect(&self, chunk: ChunkId, disk: StorageClass) {
        let mut suspects = self.suspects.lock();
        if suspects.len() < SUSPECTS_MAX {
            suspects.insert((chunk, disk));
        }
    }

    /// Takes a reported replica. `chunk`: None while it is being built.
    pub fn note_replica(&self, found: &ChunkFound, chunk: Option<&ChunkState>) {
        // A fence makes an empty file on any disk.
        let is_only_fenced = found.length == 0 && found.epoch > Epoch::FIRST.get();
        if is_only_fenced || chunk.is_some_and(|chunk| !is_misplaced(chunk, StorageClass(found.class))) {
            return;
        }
        self.suspect(ChunkId(found.chunk), StorageClass(found.class));
    }
}

fn is_misplaced(chunk: &ChunkState, disk: StorageClass) -> bool {
    ![StorageClass::NONE, disk].contains(&chunk.storage_class())
}

/// The daemons with space in a class for a chunk of this length. None: they cannot spread so many replicas as
/// well as the whole cluster can.
pub fn candidates_for_copy(
    manager: &ChunkManager,
    class: StorageClass,
    length: u64,
    replicas: usize,
) -> Option<Vec<Candidate>> {
    let least = ByteLen(length + RECORD_MAX as u64);
    let mut own = manager.nodes.candidates_in(class, least);
    own.retain(|one| one.is_open() && one.free >= least);
    plan::spreads(&own, &manager.nodes.candidates(), replicas).then_some(own)
}

/// The same for a chunk that a client will fill. A strict policy takes the last bytes. While daemons of
/// its class are absent, it only needs a quorum.
pub fn candidates_for_appends(
    manager: &ChunkManager,
    (class, is_strict): (StorageClass, bool),
    capacity: ByteLen,
    (replicas, quorum): (usize, usize),
) -> Option<Vec<Candidate>> {
    let least = min_free_space(capacity);
    let mut own = manager.nodes.candidates_in(class, least);
    own.retain(|one| one.free >= least && (is_strict || plan::has_margin(one, capacity)));

    let all = manager.nodes.candidates();
    if plan::spreads(&own, &all, replicas) {
        return Some(own);
    }

    let lacks_daemons = || !plan::spreads(&manager.nodes.candidates_in(class, ByteLen(0)), &all, replicas);
    (is_strict && lacks_daemons() && plan::spreads(&own, &all, quorum)).then(|| plan::one_on_each_host(own))
}

/// The daemons for a new replica or fragment of a chunk with a class. One that `lacks_replica` may leave its
/// class, because its safety comes first. `others`: the holders that cannot take it, of all replicas or fragments.
pub fn candidates_for_repair(
    manager: &ChunkManager,
    chunk: &ChunkState,
    others: &[&Holder],
    lacks_replica: bool,
) -> Vec<Candidate> {
    let least = ByteLen(chunk.committed + RECORD_MAX as u64);
    let own = manager.nodes.candidates_in(chunk.storage_class(), least);
    if !lacks_replica {
        return own;
    }

    let all = manager.nodes.candidates();
    if plan::takes_replica(&own, &all, others, least) { own } else { all }
}

/// Whether data has lately not fit into a class, and still would not.
pub fn lacks_space(manager: &ChunkManager, class: StorageClass) -> bool {
    let is_recent = |shortage: &&Shortage| manager.now() < shortage.last + FULL_FOR;
    let width = manager.classes.shortages.lock().get(&class).filter(is_recent).map(|shortage| shortage.width);
    let capacity = ByteLen(manager.leader.chunk_size);
    width.is_some_and(|width| {
        candidates_for_appends(manager, (class, false), capacity, (width, width)).is_none()
    })
}

/// A warning for each class that lacks space.
pub fn warnings(manager: &ChunkManager) -> Vec<String> {
    let warning = |class| {
        let cause = if manager.nodes.classes().contains_key(&class) {
            format!("class {class} lacks space on enough hosts")
        } else {
            format!("a policy names class {class}, which no disk has")
        };
        format!("{cause}: its data stays on other disks, and writes with a strict policy fail")
    };
    let full = manager.classes.full(manager.now());
    full.into_iter().filter(|class| lacks_space(manager, *class)).map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_series_of_strict_refusals_uses_up_the_wait_for_the_trash() {
        let classes = Classes::default();
        let class = StorageClass(1);
        let refuse = |seconds| {
            classes.note_full(class, 3, Duration::from_secs(seconds));
            classes.note_refusal(class, Duration::from_secs(seconds)).as_secs()
        };

        classes.note_full(class, 3, Duration::ZERO);
        assert_eq!([40, 42, 44, 60, 61].map(refuse), [0, 2, 4, 0, 1]);
        classes.note_space(class);
        assert_eq!(refuse(62), 0);
    }
}
