//! The chunk manager: the leader's in-memory state for chunks, and its interface to client sessions.

use super::classes::Classes;
use super::convert::Conversions;
use super::nodes::Nodes;
use super::nodes::admission::Refusals;
use super::placement::{Placement, Spread};
use super::repair::queue::Repairs;
use super::rewrite::Rewrites;
use super::scanner::ScannerHandle;
use super::space::SpaceCounts;
use super::space::waiting::WaitingWrites;
use super::task_queue::TaskQueue;
use super::tiers::Tiers;

use crate::leader::state::LeaderState;
use crate::leader::store_failed;
use crate::state;
use dfs_proto::{ChunkId, SessionId, v1};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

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

    /// Whether any orphans are kept for dormant sessions.
    fn has_held_orphans(&self) -> bool;

    /// Gives up some of the orphans that are kept for dormant sessions, and returns their number.
    fn yield_orphans(&self) -> usize;
}

/// What the chunk jobs, the daemons' streams and the namespace share.
///
/// The term owns it. None of it is replicated: a new leader rebuilds it from the daemons' reports and the
/// chunk scanner. A job keeps its own state in its struct, and `subsystems.rs` connects jobs that feed each
/// other. A queue is here only if requests and several jobs add to it.
///
/// Every field guards itself. The lock order is:
///
/// 1. The turns, which are held across awaits: `report_turn`, the change of the row in `tiers`, and the
///    claims of chunks in `repairs`. No other lock is held across an await.
/// 2. The session tables. So `sessions` is never called under one of the following locks.
/// 3. `conversions`, or the compaction job's queue, but never both. They consult `tiers` and `rewrites`.
/// 4. All others. They are leaf locks: none of them is taken while another is held.
pub struct ChunkManager {
    pub leader: Arc<LeaderState>,
    pub sessions: Arc<dyn SessionView>,

    /// The registered daemons, with their health and streams.
    pub nodes: Nodes,
    /// Held while a daemon is drained or removed, so that two such commands cannot lower a quorum together.
    pub node_change_turn: tokio::sync::Mutex<()>,
    /// The daemons that were not admitted, for `dfs status`.
    pub refusals: Refusals,
    pub(super) placement: Box<dyn Placement>,
    /// One permit: the daemons take turns to have a slice of a long chunk report reconciled.
    pub(super) report_turn: Semaphore,
    /// The buckets, and whether each can be reached.
    pub tiers: Tiers,
    pub classes: Classes,
    pub space: SpaceCounts,
    pub waiting_writes: WaitingWrites,
    /// The chunks that are being rewritten.
    pub rewrites: Rewrites,
    pub scanner: ScannerHandle,

    /// The seals, replica checks and deletions that are due.
    pub tasks: TaskQueue,
    /// The faults of replicas, the claims of chunks, and the chunks that need repair.
    pub repairs: Repairs,
    /// The chunks that may be due for another form.
    pub conversions: Conversions,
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
            node_change_turn: tokio::sync::Mutex::default(),
            refusals: Refusals::default(),
            placement: Box::new(Spread),
            report_turn: Semaphore::new(1),
            tiers: Tiers::default(),
            classes: Classes::default(),
            space: SpaceCounts::new(elected),
            waiting_writes: WaitingWrites::default(),
            rewrites: Rewrites::default(),
            scanner: ScannerHandle::default(),
            tasks: TaskQueue::default(),
            repairs: Repairs::default(),
            conversions: Conversions::default(),
        }
    }

    /// Closes the queues at the end of the term.
    pub fn close(&self) {
        self.tasks.close();
        self.repairs.close();
        self.rewrites.wake_compactor.notify_one();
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

    /// Data under a key below this one is to be rewritten. It is 0 from a restore until `forget-newer`,
    /// because a newer backup may need the old chunks, and this state lacks its hold.
    pub fn rewrite_below_key(&self) -> u32 {
        let Ok(cluster) = self.leader.master.cluster() else { return 0 };
        if cluster.newer.is_empty() { cluster.data_key } else { 0 }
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
            self.tasks.seal(chunk, false);
        }
    }
}
