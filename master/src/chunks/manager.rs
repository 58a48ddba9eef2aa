//! The chunk manager: the leader's in-memory state for chunks, and its interface to client sessions.

use super::compact::Compactions;
use super::convert::Conversions;
use super::defragment::plan::Fragmented;
use super::gc::PendingSpace;
use super::nodes::Nodes;
use super::nodes::admission::Refusals;
use super::placement::{Placement, Spread};
use super::repair::queue::Repairs;
use super::seal::unlisted_replicas::StrayReplicas;
use super::seal_and_check_queue::Jobs;
use super::tiers::Tiers;
use super::{defragment, scanner};
use crate::leader::state::LeaderState;
use crate::leader::store_failed;
use crate::state;
use dfs_proto::{ChunkId, InodeNo, SessionId, v1};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// What chunk management needs from the namespace. Each call takes and releases the lock of the session
/// tables at most once.
pub trait SessionView: Send + Sync {
    /// Whether a session is open, and so may still append to its chunks.
    fn exists(&self, session: SessionId) -> bool;

    /// Whether inodes are hidden until a chunk is sealed, because it has prepared commits of an ended
    /// session.
    fn hides(&self, chunk: ChunkId) -> bool;

    /// Reveals the inodes that waited for a chunk's seal. `now` is read under the lock.
    fn show(&self, chunk: ChunkId, now: &dyn Fn() -> Duration);

    /// Whether every session from before the election has reclaimed its state or has ended.
    fn is_reclaimed(&self) -> bool;

    /// Gives up some of the orphans that are kept for dormant sessions, and returns their number.
    fn yield_orphans(&self) -> usize;
}

/// The leader's state for chunk management: the daemons, and the queues of the chunk jobs.
///
/// The term owns it. The chunk jobs, the daemons' streams and the namespace hold references. None of it is
/// replicated: a new leader rebuilds it from the daemons' reports and the chunk scanner.
///
/// Lock order: every field guards itself with a leaf lock, which is never held across an await or a call to
/// `sessions`.
pub struct ChunkManager {
    pub leader: Arc<LeaderState>,
    pub sessions: Arc<dyn SessionView>,
    pub nodes: Nodes,
    pub refusals: Refusals,
    pub placement: Box<dyn Placement>,
    pub jobs: Jobs,
    pub repairs: Repairs,
    pub strays: StrayReplicas,
    pub compactions: Compactions,
    pub conversions: Conversions,
    pub tiers: Tiers,
    pub coming: PendingSpace,
    /// An allocation has found the daemons full, so the trash must give way.
    pub lacks_space: AtomicBool,
    /// One permit: the leader re-encrypts one chunk at a time.
    pub reencryption: Semaphore,
    /// One permit: the daemons take turns to have a slice of a long chunk report reconciled.
    pub report_turn: Semaphore,
    /// Files whose layout looked fragmented when a client read it.
    fragmented: Mutex<Fragmented>,
    /// Ends the chunk scanner's pause between two scans.
    pub walk: Notify,
    /// The result of the last complete scan.
    pub scan_summary: Mutex<scanner::plan::ScanSummary>,
    /// Sealed chunks that never held a byte, as of the last scan.
    pub empty: Mutex<BTreeSet<ChunkId>>,
}

impl ChunkManager {
    /// The state at an election. `nodes` are the registered daemons.
    pub fn new(leader: Arc<LeaderState>, sessions: Arc<dyn SessionView>, nodes: Vec<v1::NodeRow>) -> Self {
        let master = &leader.master;
        let elected = leader.elected;
        let nodes = Nodes::new(Arc::clone(&master.env.clock), nodes, elected, master.settings.dead_after);
        Self {
            leader,
            sessions,
            nodes,
            refusals: Refusals::default(),
            placement: Box::new(Spread),
            jobs: Jobs::default(),
            repairs: Repairs::default(),
            strays: StrayReplicas::default(),
            compactions: Compactions::default(),
            conversions: Conversions::default(),
            tiers: Tiers::default(),
            coming: PendingSpace::new(elected),
            lacks_space: AtomicBool::new(false),
            fragmented: Mutex::default(),
            walk: Notify::new(),
            reencryption: Semaphore::new(1),
            report_turn: Semaphore::new(1),
            scan_summary: Mutex::default(),
            empty: Mutex::default(),
        }
    }

    /// Closes the queues at the end of the term.
    pub fn close(&self) {
        self.jobs.close();
        self.repairs.close();
        self.compactions.close();
    }

    /// The status of every registered daemon.
    pub fn daemons(&self) -> Vec<v1::NodeStatus> {
        self.nodes.status().into_iter().map(|(status, ..)| status).collect()
    }

    /// The applied state.
    pub fn kv(&self) -> Arc<dyn state::Kv> {
        self.leader.kv()
    }

    /// The id of the data key for new chunks. 0: encryption is off, or the store failed; the state machine
    /// checks it again.
    pub fn current_key(&self) -> u32 {
        self.leader.master.cluster().map_or(0, |cluster| cluster.data_key)
    }

    /// Whether any inode has had an erasure or tier policy. Until then, no job looks at policies.
    pub fn uses_forms(&self) -> bool {
        self.leader.master.cluster().is_ok_and(|cluster| cluster.uses_forms)
    }

    /// Time since boot.
    pub fn now(&self) -> Duration {
        self.leader.now()
    }

    /// Handles a chunk that was left unsealed: resumes a seal that had begun, or starts one if the chunk's
    /// session has ended.
    pub fn resume_seal(&self, session: SessionId, chunk: ChunkId) {
        let fenced = match state::chunk_state(&*self.kv(), chunk) {
            Ok(state) => state.is_some_and(|state| state.phase() != v1::chunk_state::Phase::Open),
            Err(error) => {
                store_failed("reading a chunk", &error);
                return;
            }
        };
        if fenced || !self.sessions.exists(session) {
            self.jobs.seal(chunk, false);
        }
    }

    /// Files that looked fragmented.
    pub fn fragmented(&self) -> MutexGuard<'_, Fragmented> {
        self.fragmented.lock()
    }

    /// Queues a file for defragmentation if the layout sent to a client looks fragmented.
    pub fn notice(&self, layout: &v1::Layout) {
        if let Some(attr) = layout.attr.filter(|_| defragment::plan::looks_fragmented(&layout.slices)) {
            let now = self.now();
            self.fragmented().note(InodeNo(attr.ino), attr.version, now);
        }
    }
}
