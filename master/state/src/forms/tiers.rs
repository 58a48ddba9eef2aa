//! The tiers' row, and the index of objects.
//!
//! ```text
//!   number reserved ──Relocate──▶ live row ──DropChunks──▶ dropped row
//!         │ ReleaseChunks                                       │ no backup in a bucket needs it
//!         ▼                                                     ▼
//!   no row: a listing finds what was uploaded              objects deleted, row removed
//! ```

use crate::context::ApplyContext;
use crate::keys::{self, KeyRange, tag};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{OpResult, decode, number, refused};
use crate::{chunk_state, cluster_row, is_reserved, was_given};
use dfs_proto::ChunkId;
use dfs_proto::limits::REAP_ROWS_MAX;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::tier_step::Op;
use dfs_proto::v1::{self, ChunkState, ErrorCode, ObjectRow, TiersRow};
use std::io;

pub(crate) fn object_key(tier: u32, is_dropped: bool, chunk: u64) -> Vec<u8> {
    keys::key(tag::OBJECT, &[tier.into(), is_dropped.into(), chunk], &[])
}

fn objects_from(tier: u32, is_dropped: bool, chunk: u64) -> KeyRange {
    (object_key(tier, is_dropped, chunk), object_key(tier, is_dropped, u64::MAX))
}

pub(crate) fn row(tx: &Tx<'_>) -> io::Result<TiersRow> {
    tx.row(&[tag::TIERS]).map(Option::unwrap_or_default)
}

pub fn read(kv: &dyn Kv) -> io::Result<TiersRow> {
    row(&Tx::new(kv))
}

/// The first chunk above `after` that is in a tier.
pub fn next_live(kv: &dyn Kv, tier: u32, after: u64) -> io::Result<Option<u64>> {
    Ok(Tx::new(kv).collect(&objects_from(tier, false, after + 1), 1, |key, _| number(key, 2))?.pop())
}

/// A page of the dropped chunks above `after` whose objects are not deleted yet.
pub fn dropped(kv: &dyn Kv, tier: u32, after: u64, limit: usize) -> io::Result<Vec<(u64, ObjectRow)>> {
    Tx::new(kv).collect(&objects_from(tier, true, after + 1), limit, |key, value| {
        Ok((number(key, 2)?, decode(key, value)?))
    })
}

/// Whether a backup in any tier may refer to a dropped chunk. `tiers` must have been read after `objects`.
#[must_use]
pub fn is_held(tiers: &TiersRow, chunk: u64, objects: &ObjectRow) -> bool {
    let mut backups = tiers.tiers.iter().flat_map(|tier| &tier.backups);
    backups.any(|backup| {
        backup.id <= objects.last_backup && backup.chunk_bound.is_none_or(|bound| chunk < bound)
    })
}

/// Whether objects with this number are left from an abandoned upload. That is final, so even a former leader
/// may act on it.
pub fn is_abandoned(kv: &dyn Kv, tier: u32, chunk: ChunkId) -> io::Result<bool> {
    at_one_moment(kv, |kv| {
        Ok(read(kv)?.get(tier).is_some()
            && cluster_row(kv)?.is_some_and(|cluster| was_given(&cluster, chunk))
            && !is_reserved(kv, chunk)?
            && chunk_state(kv, chunk)?.is_none()
            && kv.get(&object_key(tier, true, chunk.get()))?.is_none())
    })
}

/// The owner of a live or dropped chunk's objects in a tier.
pub fn owner_of(kv: &dyn Kv, tier: u32, chunk: ChunkId) -> io::Result<Option<u64>> {
    let tx = Tx::new(kv);
    let live: Option<ObjectRow> = tx.row(&object_key(tier, false, chunk.get()))?;
    let dropped: Option<ObjectRow> = tx.row(&object_key(tier, true, chunk.get()))?;
    Ok(live.or(dropped).map(|objects| objects.owner))
}

pub(crate) fn add_objects(s: &mut ApplyContext<'_>, chunk: &ChunkState) -> OpResult<()> {
    let tier_is_gone =
        row(&s.tx)?.get(chunk.form().tier).is_none_or(|tier| tier.owner == 0 || tier.owner != chunk.owner);
    if tier_is_gone {
        return refused(ErrorCode::ErrorConflict, "the tier was removed during the upload");
    }
    s.tx.put_row(
        object_key(chunk.form().tier, false, chunk.chunk),
        &ObjectRow { owner: chunk.owner, length: chunk.committed, last_backup: 0 },
    );
    Ok(())
}

pub(crate) fn drop_objects(s: &mut ApplyContext<'_>, chunk: &ChunkState) -> OpResult<()> {
    let objects =
        ObjectRow { owner: chunk.owner, length: chunk.committed, last_backup: row(&s.tx)?.last_backup };
    s.tx.delete(object_key(chunk.form().tier, false, chunk.chunk));
    s.tx.put_row(object_key(chunk.form().tier, true, chunk.chunk), &objects);
    Ok(())
}

pub(crate) fn step(s: &mut ApplyContext<'_>, op: &v1::TierStep) -> OpResult<Body> {
    match &op.op {
        Some(Op::SetTiers(new)) => replace(s, new)?,
        Some(Op::Forget(op)) if op.chunks.len() <= REAP_ROWS_MAX => {
            op.chunks.iter().for_each(|chunk| s.tx.delete(object_key(op.tier, true, *chunk)));
        }
        _ => return refused(ErrorCode::ErrorInvalid, "an unknown tier command, or too many chunks in it"),
    }
    Ok(Body::Empty(v1::Empty {}))
}

fn replace(s: &mut ApplyContext<'_>, new: &TiersRow) -> OpResult<()> {
    let old = row(&s.tx)?;
    if new.version != old.version + 1 {
        return refused(ErrorCode::ErrorConflict, "the tiers have just changed: try again");
    }

    for removed in old.tiers.iter().filter(|tier| new.get(tier.id).is_none()) {
        let has_live_objects =
            !s.tx.collect(&objects_from(removed.id, false, 0), 1, |_, _| Ok(()))?.is_empty();
        if has_live_objects {
            let remedy = "bring it back with `dfs set -r --tier off --wait`, \
                          and wait until no snapshot, trash entry or backup hold keeps it";
            return refused(ErrorCode::ErrorBusy, format!("tier {} still has data: {remedy}", removed.name));
        }
    }

    s.tx.put_row(vec![tag::TIERS], new);
    Ok(())
}

/// The row after a restore. The original cluster may still run, so the new one writes under another owner.
pub(crate) fn restored(mut row: TiersRow) -> TiersRow {
    for tier in &mut row.tiers {
        tier.disown();
        // A backup lists itself as incomplete.
        tier.backups.iter_mut().for_each(|backup| backup.chunk_bound = backup.chunk_bound.or(Some(u64::MAX)));
    }
    row
}
