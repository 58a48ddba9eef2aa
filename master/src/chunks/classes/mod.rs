//! Storage classes: which daemons can take data of a class, and which classes lack space.
//!
//! A chunk has a class only while all its replicas or fragments are on such disks. One that spills over has none,
//! so the conversion job finds it due for the class of its files, and moves it once there is space.

mod plan;
mod policy;
mod run;
pub(crate) mod space;

pub use policy::check_policy;
pub use run::ClassCheck;

use super::manager::ChunkManager;
use super::placement::{Candidate, Holder, min_free_space};
use dfs_proto::limits::RECORD_MAX;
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

/// Its locks are leaf locks.
#[derive(Default)]
pub struct Classes {
    /// When data last did not fit, since boot.
    full_at: Mutex<BTreeMap<StorageClass, Duration>>,
    /// Replicas that may be on the wrong kind of disk, with the class of that disk.
    suspects: Mutex<BTreeSet<(ChunkId, StorageClass)>>,
}

impl Classes {
    pub fn note_full(&self, class: StorageClass, now: Duration) {
        let mut full_at = self.full_at.lock();
        full_at.retain(|_, at| now < *at + FULL_FOR);
        if full_at.insert(class, now).is_none() {
            tracing::warn!(%class, "a storage class lacks space on enough hosts");
        }
    }

    pub fn full(&self, now: Duration) -> BTreeSet<StorageClass> {
        self.full_at.lock().iter().filter(|(_, at)| now < **at + FULL_FOR).map(|(class, _)| *class).collect()
    }

    /// Takes a reported replica. `chunk`: None while it is being built.
    pub fn note_replica(&self, found: &ChunkFound, chunk: Option<&ChunkState>) {
        // A fence makes an empty file on any disk.
        let is_only_fenced = found.length == 0 && found.epoch > Epoch::FIRST.get();
        if is_only_fenced || chunk.is_some_and(|chunk| !is_misplaced(chunk, StorageClass(found.class))) {
            return;
        }

        let mut suspects = self.suspects.lock();
        if suspects.len() < SUSPECTS_MAX {
            suspects.insert((ChunkId(found.chunk), StorageClass(found.class)));
        }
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

/// The same for a chunk that a client will fill. A strict policy takes the last bytes, and only needs a quorum.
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
    (is_strict && plan::spreads(&own, &all, quorum)).then(|| plan::one_on_each_host(own))
}

/// The daemons for a new replica or fragment of a chunk with a class. One that `lacks_replica` may leave its
/// class, because its safety comes first. `others`: the good holders of all replicas or fragments.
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

/// A warning for each class that lacks space.
pub fn warnings(manager: &ChunkManager) -> Vec<String> {
    let warning = |class| {
        format!(
            "class {class} lacks space on enough hosts: its data stays on other disks, and writes with a strict \
             policy fail"
        )
    };
    manager.classes.full(manager.now()).into_iter().map(warning).collect()
}
