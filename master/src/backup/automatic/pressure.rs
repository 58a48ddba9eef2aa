//! Reads what `give_way.rs` decides on: the daemons' space, and the trash that no backup holds.

use super::give_way::{self, Demand, Space, Step};
use super::status;
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::USEFUL_BYTES_MIN;
use crate::leader::LeaderResult;
use crate::state::{self, Kv, automatic_backups, retention, trash};
use dfs_proto::v1::TrashKey;
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::io;

/// The most entries of one retention, and the most slices of one file, that a search reads.
const ENTRIES_MAX: usize = 100_000;
const SLICES_MAX: usize = 4096;

/// What the trash may give up for space.
pub enum TrashTurn {
    Wait,
    /// These entries, with the bytes that each frees.
    Unheld(Vec<(TrashKey, u64)>),
    Oldest,
}

/// `wanted`: the bytes of files that should leave the trash.
pub async fn trash_turn(chunks: &ChunkManager, wanted: u64) -> LeaderResult<TrashTurn> {
    Ok(match next_step(chunks, Demand::Trash).await? {
        Step::PurgeUnheldTrash => TrashTurn::Unheld(unheld_trash(chunks, wanted).await?),
        Step::PurgeOldestTrash => TrashTurn::Oldest,
        Step::Keep | Step::Forget(_) | Step::Replace | Step::Release(_) => {
            chunks.space.note_trash_waits();
            TrashTurn::Wait
        }
    })
}

pub(super) async fn next_step(chunks: &ChunkManager, demand: Demand) -> LeaderResult<Step> {
    let situation = status::situation(chunks)?;
    let disks = chunks.nodes.space();
    let held = chunks.space.reclaimable();
    let mut space = Space {
        total_bytes: disks.total,
        free_bytes: disks.free,
        held_bytes: held.bytes,
        export_bytes: held.export_bytes,
        unheld_trash_bytes: 0,
        demand,
    };

    // The trash is searched only if the decision gets that far.
    let step = give_way::next_step(&situation.row, situation.newest_usable(), space);
    if matches!(step, Step::Keep | Step::Forget(_)) {
        return Ok(step);
    }

    let replicas = u64::from(chunks.leader.replicas.max(1));
    let wanted = space.margin().saturating_sub(space.free_bytes).div_ceil(replicas);
    let entries = unheld_trash(chunks, wanted.max(USEFUL_BYTES_MIN)).await?;
    space.unheld_trash_bytes = entries.iter().map(|(_, bytes)| bytes * replicas).sum();
    let is_current = automatic_backups::read(&*chunks.kv())? == situation.row;
    Ok(if is_current {
        give_way::next_step(&situation.row, situation.newest_usable(), space)
    } else {
        Step::Keep
    })
}

/// The oldest entries with `wanted` bytes that were written after the newest held backup, if there is one.
async fn unheld_trash(chunks: &ChunkManager, wanted: u64) -> io::Result<Vec<(TrashKey, u64)>> {
    let kv = chunks.kv();
    let row = automatic_backups::read(&*kv)?;
    let Some(newest) = row.complete().rfind(|backup| backup.is_held()) else { return Ok(Vec::new()) };
    let bound =
        retention::holds(&*kv)?.iter().map(|hold| hold.chunk_bound).fold(newest.chunk_bound, u64::max);
    let since_ms = newest.held_since_s.unwrap_or(0) * 1000;

    let mut found = Vec::new();
    let mut queue = TrashKey::default();
    while let Some((head, _)) = trash::entries(&*kv, queue, 1)?.pop() {
        queue = TrashKey { retention_s: head.retention_s + 1, number: 0 };
        let mut from = first_deleted_since(&*kv, head, since_ms)?;
        let mut queue_bytes = 0;

        for _ in 0..ENTRIES_MAX {
            tokio::task::yield_now().await;
            let Some((key, entry)) = trash::entries(&*kv, from, 1)?.pop() else { break };
            if key.retention_s != head.retention_s || queue_bytes >= wanted {
                break;
            }

            let bytes = unheld_bytes(&*kv, InodeNo(entry.ino), bound)?;
            found.extend((bytes > 0).then_some((key, bytes)));
            queue_bytes += bytes;
            from.number = key.number + 1;
        }
    }

    found.sort_by_key(|(key, _)| key.number);
    let mut left = wanted;
    found.retain(|(_, bytes)| {
        let is_needed = left > 0;
        left = left.saturating_sub(*bytes);
        is_needed
    });
    Ok(found)
}

/// Bisects the queue that begins at `head`, which is in the order of deletion.
fn first_deleted_since(kv: &dyn Kv, head: TrashKey, since_ms: u64) -> io::Result<TrashKey> {
    let mut range = head.number..u64::MAX;
    while !range.is_empty() {
        let number = range.start.midpoint(range.end);
        let is_earlier =
            trash::entries(kv, TrashKey { number, ..head }, 1)?.pop().is_some_and(|(key, row)| {
                key.retention_s == head.retention_s && row.deleted.unwrap_or_default().millis() < since_ms
            });
        range = if is_earlier { number + 1..range.end } else { range.start..number };
    }
    Ok(TrashKey { number: range.start, ..head })
}

/// The bytes that a file without a name has to itself on the daemons, in chunks from `bound` on.
fn unheld_bytes(kv: &dyn Kv, ino: InodeNo, bound: u64) -> io::Result<u64> {
    if state::attr(kv, ino)?.is_none_or(|attr| attr.nlink > 0) {
        return Ok(0);
    }

    let mut bytes = 0;
    for (_, slice) in state::slices(kv, ino, ByteOffset(0), SLICES_MAX)? {
        let is_freed = slice.chunk >= bound
            && !state::is_shared(kv, ino, &slice)?
            && state::chunk_state(kv, ChunkId(slice.chunk))?.is_some_and(|chunk| !chunk.form().tier_only);
        if is_freed {
            bytes += slice.length;
        }
    }
    Ok(bytes)
}
