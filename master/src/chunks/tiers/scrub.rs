//! The check of chunks' objects, for `dfs fsck` and as a job. `readability.rs` keeps the findings.

use super::readability::Fault;
use super::{bucket, marker};
use crate::chunks::manager::ChunkManager;
use crate::chunks::replicas;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::state::forms::tiers;
use dfs_bucket::chunk_objects::ChunkObjects;
use dfs_bucket::{Bucket, is_damage};
use dfs_proto::v1::{ChunkState, TierRow};
use dfs_proto::{ChunkId, FsResult};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A pass stops checking a tier's suspects after this many failures: providers charge for each request.
const FAILURES_MAX: usize = 4;
/// Damage that has lasted this long is repaired from a local copy. A server may miss an object briefly.
const REPAIR_AFTER: Duration = Duration::from_secs(30);

const CHECKED: Total = Total("checked_chunks");

/// Which blocks a check downloads. It always checks that each object has its full length.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Blocks {
    None,
    At(u64),
    All,
}

/// Checks a chunk's objects, and records the result for the cluster's health.
pub async fn check(
    manager: &ChunkManager,
    tier: &TierRow,
    chunk: &ChunkState,
    mut blocks: Blocks,
) -> FsResult<()> {
    let id = ChunkId(chunk.chunk);
    let bucket = bucket(manager, tier)?;
    let mut found = find_fault(manager, &bucket, chunk, blocks).await;
    let seems_restored = found.is_none() && matches!(blocks, Blocks::At(_));
    if seems_restored && manager.tiers.readability().was_corrupt(id) {
        // Only one of its corrupt blocks is on record.
        blocks = Blocks::All;
        found = find_fault(manager, &bucket, chunk, blocks).await;
    }
    if found.as_ref().is_some_and(|fault| !is_damage(&fault.error)) {
        // An outage is no fault of this chunk.
        bucket.probe(&marker(manager)).await?;
        found = find_fault(manager, &bucket, chunk, blocks).await;
    }

    let Some(fault) = found else {
        if blocks != Blocks::None {
            manager.tiers.readability().clear(id);
        }
        return Ok(());
    };

    // Its data may have moved meanwhile.
    if in_use(manager, id).is_some() {
        let age = manager.tiers.readability().record_fault(tier.id, id, fault.clone(), manager.now());
        if age >= REPAIR_AFTER && is_damage(&fault.error) && !fault.is_only_copy {
            upload_again(manager, id);
        }
    }
    Err(fault.error)
}

/// Has a chunk with damaged objects rewritten from its local copy.
pub fn upload_again(manager: &ChunkManager, chunk: ChunkId) {
    let mut queue = manager.conversions.queue();
    queue.damaged.insert(chunk);
    queue.reexamine(chunk);
}

async fn find_fault(
    manager: &ChunkManager,
    bucket: &Bucket,
    chunk: &ChunkState,
    blocks: Blocks,
) -> Option<Fault> {
    let objects = ChunkObjects {
        history: manager.leader.history.clone(),
        owner: chunk.owner,
        chunk: chunk.chunk,
        length: chunk.committed,
    };

    for offset in objects.blocks() {
        let end = objects.stored_range(offset).end;
        let read = if blocks == Blocks::All || blocks == Blocks::At(offset) {
            objects.read(bucket, offset).await
        } else if objects.ends_object(offset) {
            bucket.get_range(&objects.name(offset), end - 1..end).await
        } else {
            continue;
        };

        if let Err(error) = read {
            return Some(Fault { offset, error, is_only_copy: chunk.form().tier_only });
        }
    }
    None
}

fn in_use(manager: &ChunkManager, id: ChunkId) -> Option<ChunkState> {
    replicas::read(manager, id).filter(|chunk| chunk.live > 0)
}

/// The job that checks the blocks that could not be read, and in each pass one further chunk of each tier.
pub struct TierScrub {
    manager: Arc<ChunkManager>,
    /// The last chunk that was checked, by tier.
    cursors: BTreeMap<u32, u64>,
}

impl PeriodicJob for TierScrub {
    const NAME: &'static str = "tier-scrub";
    const ACTIVITY: &'static str = "checking the tiers' objects";
    const TICK: Duration = Duration::from_secs(5);

    fn progress(&self) -> Progress {
        Progress::default().total(CHECKED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let suspects = self.manager.tiers.readability().suspects();
        for id in suspects {
            if in_use(&self.manager, id).is_none() {
                self.manager.tiers.readability().clear(id);
            }
            tokio::task::coop::consume_budget().await;
        }

        let row = tiers::read(&*self.manager.kv())?;
        for tier in &row.tiers {
            self.check_suspects(tier).await;
            self.check_next(tier).await?;
        }
        Ok(())
    }
}

impl TierScrub {
    pub fn new(manager: Arc<ChunkManager>) -> Self {
        Self { manager, cursors: BTreeMap::new() }
    }

    async fn check_suspects(&self, tier: &TierRow) {
        let due = self.manager.tiers.readability().due(tier.id, self.manager.now());
        let mut failures = 0;
        for (id, offset) in due {
            failures += usize::from(self.fails(tier, id, Blocks::At(offset)).await);
            if failures == FAILURES_MAX {
                break;
            }
        }
    }

    async fn check_next(&mut self, tier: &TierRow) -> LeaderResult {
        // An operator who restarts masters often must not keep the scrub at the oldest chunks.
        let master = &self.manager.leader.master;
        let after = match self.cursors.get(&tier.id) {
            Some(last) => *last,
            None => master.env.random() % master.cluster()?.next_chunk.max(1),
        };

        let next_after = |chunk| tiers::next_live(&*self.manager.kv(), tier.id, chunk);
        if let Some(next) = next_after(after)?.or(next_after(0)?) {
            self.cursors.insert(tier.id, next);
            self.fails(tier, ChunkId(next), Blocks::None).await;
        }
        Ok(())
    }

    async fn fails(&self, tier: &TierRow, id: ChunkId, blocks: Blocks) -> bool {
        let manager = &*self.manager;
        let Some(chunk) = in_use(manager, id).filter(|chunk| chunk.form().tier == tier.id) else {
            manager.tiers.readability().clear(id);
            return false;
        };
        if !manager.tiers.is_reachable(tier.id) {
            return true;
        }

        let result = check(manager, tier, &chunk, blocks).await;
        CHECKED.add(1);
        result.inspect_err(|error| record_error(format_args!("chunk {id}"), &error.message)).is_err()
    }
}
