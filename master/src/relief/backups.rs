//! Takes the plan's steps for automatic backups.

use super::plan::{self, Demand, Space, Step, Wait};
use super::read_space;
use crate::backup::automatic::run::{SETTLE, forget, request_replacement};
use crate::backup::automatic::status;
use crate::backup::chunk_holds;
use crate::backup::state::Backups;
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::{USEFUL_BYTES_MIN, rooms};
use crate::leader::LeaderResult;
use crate::leader::job::{Progress, Total};
use crate::space::search::{self, Rank, Shortage, Want};
use crate::state::automatic_backups;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// While nobody waits, searches of the trash are so many times their duration apart.
const SEARCH_REST: u32 = 20;

const RELEASED: Total = Total("released_holds");

/// Times are since boot.
pub struct BackupRelief {
    backups: Arc<Backups>,
    released_at: Duration,
    rest_until: Duration,
    /// Since when writes have waited for a new backup.
    waiting_since: Option<Duration>,
}

impl BackupRelief {
    pub fn new(backups: Arc<Backups>) -> Self {
        let elected = backups.leader.elected;
        Self { backups, released_at: elected, rest_until: elected, waiting_since: None }
    }

    pub fn progress(&self) -> Progress {
        Progress::default()
            .reading("held_bytes", &self.backups, |backups| backups.chunks.space.reclaimable().bytes)
            .total(RELEASED)
    }

    /// `full_since`: since when allocations have failed. `trash_waits`: the plan has put the backups first.
    pub async fn pass(&mut self, full_since: Option<Duration>, trash_waits: bool) -> LeaderResult {
        let backups = &*self.backups;
        let chunks = &backups.chunks;
        let now = chunks.now();
        let is_outdated = chunks.space.reclaimable().as_of <= self.released_at;
        if is_outdated || now < backups.leader.elected + SETTLE {
            return Ok(());
        }

        let waiting_since = self.waiting_since.take().unwrap_or(now);
        let demand = match full_since {
            Some(since) => Demand::Writes(Wait {
                total: now.saturating_sub(since),
                for_export: now.saturating_sub(waiting_since),
                is_freeing: chunks.space.is_freeing(chunks.waiting_writes.last_failure()),
            }),
            None if trash_waits => Demand::Reserve,
            None if now >= self.rest_until => Demand::Nobody,
            None => return Ok(()),
        };

        let newest = automatic_backups::read(&*chunks.kv())?.newest().map_or(0, |backup| backup.id);
        let step = next_step(chunks, demand).await?;
        self.rest_until = now + chunks.now().saturating_sub(now) * SEARCH_REST;
        if full_since.is_some() && matches!(step, Step::Replace | Step::Release(_)) {
            self.waiting_since = Some(waiting_since);
        }

        match step {
            Step::Keep | Step::PurgeUnheldTrash | Step::PurgeOldestTrash => return Ok(()),
            Step::Replace => {
                request_replacement(backups, newest);
                return Ok(());
            }
            Step::Forget(ids) => {
                tracing::warn!(?ids, "the chunk daemons are nearly full; deleting older automatic backups");
                for id in ids {
                    forget(backups, id).await?;
                    RELEASED.add(1);
                }
            }
            Step::Release(id) => {
                tracing::warn!(id, "the chunk daemons are full; an automatic backup loses its hold");
                let existed = chunk_holds::release(backups, id, "the chunk daemons are full").await?;
                RELEASED.add(existed.into());
            }
        }

        self.released_at = chunks.now();
        chunks.space.note_freeing(self.released_at);
        Ok(())
    }
}

async fn next_step(chunks: &ChunkManager, demand: Demand) -> LeaderResult<Step> {
    let situation = status::situation(chunks)?;
    let space = read_space(chunks, demand);

    // The trash is searched only if the decision gets that far.
    let step = plan::next_step(&situation.row, situation.newest_usable(), space);
    if matches!(step, Step::Keep | Step::Forget(_) | Step::PurgeOldestTrash) {
        return Ok(step);
    }

    let unheld_trash_bytes = unheld_trash(chunks, space.margin().saturating_sub(space.free_bytes)).await?;
    if automatic_backups::read(&*chunks.kv())? != situation.row {
        return Ok(Step::Keep);
    }
    Ok(plan::next_step(&situation.row, situation.newest_usable(), Space { unheld_trash_bytes, ..space }))
}

/// What the trash that no backup holds frees where space is low, counted until it reaches `wanted`.
async fn unheld_trash(chunks: &ChunkManager, wanted: u64) -> io::Result<u64> {
    let mut low = rooms::read(chunks);
    low.retain(|room| room.free <= room.total / 5);
    if low.is_empty() {
        return Ok(0);
    }

    let enough = wanted.div_ceil(low.len() as u64).max(USEFUL_BYTES_MIN);
    let wants = low.iter().map(|room| (room.node, Want { least: USEFUL_BYTES_MIN, enough })).collect();
    let shortage = Shortage { wants, missing: low.len(), required: 1 };
    let newest = chunks.leader.master.tree().last_trash;
    Ok(search::find(chunks, &shortage, Rank::Unheld, (0, newest)).await?.bytes())
}
