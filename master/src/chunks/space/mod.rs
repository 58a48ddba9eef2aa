//! The counts of the chunk daemons' space, and the free space that follows from them.

pub mod garbage;
pub mod ledger;
pub mod pacing;
pub mod prospects;
pub mod rooms;
pub mod waiting;

use super::manager::ChunkManager;
use dfs_proto::limits::{OPERATION_MS, RECORD_MAX};
use garbage::Pending;
use ledger::{Ledger, Survey};
use pacing::Pacing;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long daemons may take to delete a dropped chunk and report the freed space.
const REPORT_DELAY: Duration = Duration::from_secs(3);
const QUICK_SCAN: Duration = Duration::from_millis(100);
/// New garbage matters to statfs once it has one of so many free bytes.
const NOTABLE_GARBAGE_SHARE: u64 = 100;
/// The fewest freed bytes that help a writer.
pub const USEFUL_BYTES_MIN: u64 = RECORD_MAX as u64;

/// The unused chunks that only automatic backups keep from being dropped.
#[derive(Clone, Copy, Default)]
pub struct Reclaimable {
    /// With all replicas.
    pub bytes: u64,
    /// The part that only a backup in progress holds.
    pub export_bytes: u64,
    /// When the count began.
    pub as_of: Duration,
}

/// What the jobs have measured. Times are since boot, and all locks are leaf locks.
pub struct SpaceCounts {
    /// Until when the space of deletions and compactions in progress is expected to show.
    freeing_until: Mutex<Duration>,
    reclaimable: Mutex<Reclaimable>,
    pacing: Mutex<Pacing>,
    /// The garbage of the previous counts, whose deletion the daemons may not have reported yet.
    recent_garbage: Mutex<Pending>,

    /// The last complete counts. None: this leader has none yet.
    pub ledger: watch::Sender<Option<Arc<Ledger>>>,
    pub survey: watch::Sender<Option<Arc<Survey>>>,
    survey_requested_at: Mutex<Duration>,
}

impl SpaceCounts {
    /// Space counts as being freed at first, because the idle chunks are scanned shortly after an election.
    pub fn new(elected: Duration) -> Self {
        Self {
            freeing_until: Mutex::new(elected + REPORT_DELAY),
            reclaimable: Mutex::default(),
            pacing: Mutex::default(),
            recent_garbage: Mutex::default(),
            ledger: watch::Sender::new(None),
            survey: watch::Sender::new(None),
            survey_requested_at: Mutex::default(),
        }
    }

    /// Records that space is being freed now.
    pub fn note_freeing(&self, now: Duration) {
        *self.freeing_until.lock() = now + REPORT_DELAY;
    }

    /// Whether freed space was still to show at that time.
    pub fn is_freeing(&self, at: Duration) -> bool {
        at < *self.freeing_until.lock()
    }

    pub fn reclaimable(&self) -> Reclaimable {
        *self.reclaimable.lock()
    }

    pub fn set_reclaimable(&self, reclaimable: Reclaimable) {
        *self.reclaimable.lock() = reclaimable;
    }

    /// Records what an unfinished count has found so far.
    pub fn raise_reclaimable(&self, bytes: u64) {
        let mut reclaimable = self.reclaimable.lock();
        reclaimable.bytes = reclaimable.bytes.max(bytes);
    }

    pub fn pacing(&self) -> MutexGuard<'_, Pacing> {
        self.pacing.lock()
    }

    pub fn publish(&self, mut ledger: Ledger, now: Duration) {
        ledger.took = now.saturating_sub(ledger.began);
        if let Some(previous) = self.ledger.send_replace(Some(Arc::new(ledger))) {
            let mut recent = self.recent_garbage.lock();
            recent.expire(now);
            recent.note(previous.garbage.unused.clone(), now + REPORT_DELAY);
        }
    }

    pub fn request_survey(&self, now: Duration) {
        *self.survey_requested_at.lock() = now;
    }

    pub fn is_survey_requested(&self) -> bool {
        let requested_at = *self.survey_requested_at.lock();
        self.survey.borrow().as_ref().is_none_or(|survey| survey.began < requested_at)
    }
}

/// Whether purged data leaves the daemons before a waiting write gives up.
pub fn is_freed_in_time(manager: &ChunkManager) -> bool {
    manager.leader.master.settings.keep_deleted < Duration::from_millis(OPERATION_MS)
}

/// The free space of statfs and of the status, which includes what gives way to a write. `trash_bytes`: the
/// state's counter.
pub fn available_bytes(manager: &ChunkManager, trash_bytes: u64) -> u64 {
    rooms::replicable_bytes(manager, giving_way(manager, trash_bytes)).min(rooms::capacity_bytes(manager))
}

/// Whether a write finds space, if only for a quorum of replicas.
pub fn is_writable(manager: &ChunkManager, trash_bytes: u64) -> bool {
    rooms::writable_bytes(manager, giving_way(manager, trash_bytes)) > 0
}

/// What each daemon would delete for a write.
fn giving_way(manager: &ChunkManager, trash_bytes: u64) -> impl Fn(&rooms::Room) -> u64 {
    let survey = manager.space.survey.borrow().clone().filter(|_| is_freed_in_time(manager));
    let held = manager.space.reclaimable().bytes;
    let used = manager.nodes.space().chunks;
    let garbage_on = current_garbage(manager);

    move |room| {
        let trash = survey.as_ref().map_or(0, |survey| survey.freeable_on(room.node, trash_bytes));
        trash + ledger::share(room.used, held, used).max(garbage_on(room))
    }
}

/// [`available_bytes`] without the trash and the garbage.
pub fn unused_or_held_bytes(manager: &ChunkManager) -> u64 {
    let held = manager.space.reclaimable().bytes;
    let used = manager.nodes.space().chunks;
    rooms::replicable_bytes(manager, |room| ledger::share(room.used, held, used))
}

/// The garbage of each daemon, including what only automatic backups hold.
fn current_garbage(manager: &ChunkManager) -> impl Fn(&rooms::Room) -> u64 {
    let ledger = manager.space.ledger.borrow().clone().filter(|_| is_freed_in_time(manager));
    let recent = manager.space.recent_garbage.lock().highest(manager.now());
    let borrowed = garbage::borrowed_bytes(manager, true);
    let written_bytes = manager.space.pacing().written_bytes;
    let replicas = u64::from(manager.leader.replicas.max(1));
    let daemons = manager.nodes.registered() as u64;

    move |room| {
        let Some(ledger) = &ledger else { return 0 };
        let dropped = recent.on(room.node).saturating_sub(ledger.garbage.unused.on(room.node));
        let written = ledger::share(written_bytes.wrapping_sub(ledger.written_bytes), replicas, daemons);
        ledger.garbage.on(room, dropped + borrowed.on(room.node), written)
    }
}

/// Has the chunks counted again if statfs would otherwise miss much new garbage.
pub fn note_live_bytes(manager: &ChunkManager, live_bytes: u64) {
    // A long scan keeps its usual rest.
    let ledger = manager.space.ledger.borrow().clone();
    let Some(ledger) = ledger.filter(|ledger| ledger.took < QUICK_SCAN) else { return };

    let died = ledger.live_bytes.saturating_sub(live_bytes);
    if died >= USEFUL_BYTES_MIN && died >= rooms::writable_bytes(manager, |_| 0) / NOTABLE_GARBAGE_SHARE {
        manager.scanner.request_scan();
    }
}
