//! The job that takes the class from the chunks with a replica on another kind of disk.

use super::is_misplaced;
use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::state;
use dfs_proto::ChunkId;
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{ClearClasses, system};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// The chunks in one command.
const PAGE: usize = 64;

const MISPLACED: Total = Total("misplaced_chunks");

pub struct ClassCheck(pub Arc<ChunkManager>);

impl PeriodicJob for ClassCheck {
    const NAME: &'static str = "storage-classes";
    const ACTIVITY: &'static str = "checking the classes of chunks";
    const TICK: Duration = Duration::from_millis(500);

    fn progress(&self) -> Progress {
        Progress::default().total(MISPLACED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let suspects = &self.0.classes.suspects;
        let mut after = Bound::Unbounded;
        loop {
            let page: Vec<_> = suspects.lock().range((after, Bound::Unbounded)).take(PAGE).copied().collect();
            let Some(last) = page.last() else { return Ok(()) };
            after = Bound::Excluded(*last);

            for checked in check(&self.0, page).await? {
                suspects.lock().remove(&checked);
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Returns the replicas that it has checked: not those of chunks that are still being built.
async fn check(
    manager: &ChunkManager,
    replicas: Vec<(ChunkId, StorageClass)>,
) -> LeaderResult<Vec<(ChunkId, StorageClass)>> {
    let mut checked = Vec::new();
    let mut chunks = Vec::new();
    for (id, disk) in replicas {
        let kv = manager.kv();
        if state::is_reserved(&*kv, id)? {
            continue;
        }

        checked.push((id, disk));
        if state::chunk_state(&*kv, id)?.is_some_and(|chunk| is_misplaced(&chunk, disk)) {
            chunks.push(id.get());
        }
    }

    if !chunks.is_empty() {
        let count = chunks.len();
        manager.leader.master.system(system::Op::ClearClasses(ClearClasses { chunks })).await?;
        MISPLACED.add(count);
        manager.scanner.request_scan();
    }
    Ok(checked)
}
