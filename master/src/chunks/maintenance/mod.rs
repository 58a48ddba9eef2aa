//! Maintenance: a bounded window in which a chunk daemon's absence starts no repair.
//!
//! ```text
//!   an admin's command ──▶ window ──▶ its time is up, `--end`, or a drain
//!   a clean stop       ──▶ window ──▶ the same, or the daemon's next process has reported its chunks
//! ```
//!
//! The daemon registry has the windows that are in force. This module copies them to the
//! daemons' rows, for the next leader. `repair/members.rs` decides which chunks can wait.

pub(crate) mod stop_check;

use super::manager::ChunkManager;
use super::nodes::hex;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress};
use dfs_proto::NodeId;
use dfs_proto::v1::{NodeHello, system};
use std::sync::Arc;
use std::time::Duration;

/// Replaces a daemon's window for an admin; 0 seconds end it.
pub async fn set(manager: &ChunkManager, node: NodeId, seconds: u64) -> LeaderResult {
    tracing::info!(node = hex(node), seconds, "an admin set the maintenance of a chunk daemon");
    manager.nodes.set_window(node, seconds, None);
    settle(manager).await
}

/// Opens the window that a stopping daemon asks for.
pub async fn begin_for_stop(manager: &ChunkManager, hello: &NodeHello) -> LeaderResult {
    let node = NodeId(hello.node);
    tracing::info!(node = hex(node), seconds = hello.stopping_for_s, "a chunk daemon stops for maintenance");
    manager.nodes.set_window(node, hello.stopping_for_s, Some(hello.instance));
    settle(manager).await
}

/// Ends the windows that are over, and stores all changes.
async fn settle(manager: &ChunkManager) -> LeaderResult {
    for node in manager.nodes.close_windows() {
        tracing::info!(node = hex(node), "the maintenance of a chunk daemon has ended");
        manager.scanner.request_scan();
    }

    let master = &manager.leader.master;
    let _turn = manager.nodes.window_turn.lock().await;
    for change in manager.nodes.unstored_windows() {
        master.system(system::Op::SetMaintenance(change)).await?;
        manager.nodes.note_stored(change);
    }
    Ok(())
}

/// The job that ends and stores windows.
pub struct MaintenanceUpkeep(Arc<ChunkManager>);

impl MaintenanceUpkeep {
    /// Call it once the term has decided the cluster time.
    pub fn new(manager: Arc<ChunkManager>) -> Self {
        manager.nodes.align_windows();
        Self(manager)
    }
}

impl PeriodicJob for MaintenanceUpkeep {
    const NAME: &'static str = "maintenance";
    const ACTIVITY: &'static str = "storing the maintenance of a chunk daemon";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default().reading("open_windows", &self.0, |manager| manager.nodes.windows().len() as u64)
    }

    async fn pass(&mut self) -> LeaderResult {
        settle(&self.0).await
    }
}
