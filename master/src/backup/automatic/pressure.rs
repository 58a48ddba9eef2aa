//! Reads what `give_way.rs` decides on: the daemons' space, and the trash that no backup holds.

use super::give_way::{self, Demand, Space, Step};
use super::status;
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::{USEFUL_BYTES_MIN, rooms};
use crate::leader::LeaderResult;
use crate::space::search::{self, Rank, Shortage, Want};
use crate::state::automatic_backups;
use std::io;

/// What the trash may give up for space.
pub enum TrashTurn {
    Wait,
    Unheld,
    Oldest,
}

/// `unheld_trash_bytes`: what the trash that no backup holds would free for the writes.
pub fn trash_turn(chunks: &ChunkManager, unheld_trash_bytes: u64) -> LeaderResult<TrashTurn> {
    let situation = status::situation(chunks)?;
    let space = Space { unheld_trash_bytes, ..measure(chunks, Demand::Trash) };

    Ok(match give_way::next_step(&situation.row, situation.newest_usable(), space) {
        Step::PurgeUnheldTrash => TrashTurn::Unheld,
        Step::PurgeOldestTrash => TrashTurn::Oldest,
        Step::Keep | Step::Forget(_) | Step::Replace | Step::Release(_) => {
            chunks.space.note_trash_waits();
            TrashTurn::Wait
        }
    })
}

fn measure(chunks: &ChunkManager, demand: Demand) -> Space {
    let disks = chunks.nodes.space();
    let held = chunks.space.reclaimable();
    Space {
        total_bytes: disks.total,
        free_bytes: disks.free,
        held_bytes: held.bytes,
        export_bytes: held.export_bytes,
        unheld_trash_bytes: 0,
        demand,
    }
}

pub(super) async fn next_step(chunks: &ChunkManager, demand: Demand) -> LeaderResult<Step> {
    let situation = status::situation(chunks)?;
    let mut space = measure(chunks, demand);

    // The trash is searched only if the decision gets that far.
    let step = give_way::next_step(&situation.row, situation.newest_usable(), space);
    if matches!(step, Step::Keep | Step::Forget(_) | Step::PurgeOldestTrash) {
        return Ok(step);
    }

    space.unheld_trash_bytes = unheld_trash(chunks, space.margin().saturating_sub(space.free_bytes)).await?;
    let is_current = automatic_backups::read(&*chunks.kv())? == situation.row;
    Ok(if is_current {
        give_way::next_step(&situation.row, situation.newest_usable(), space)
    } else {
        Step::Keep
    })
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
