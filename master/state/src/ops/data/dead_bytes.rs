//! Dead bytes inside extents: notes that some may have died, and records the leader's count.
//!
//! ```text
//!   a slice is cut, and its extent stays ──▶ ChunkState.cut_bytes grows ──▶ the leader reads the users
//!     ──▶ CountDead: ExtentRow.dead grows, `live` falls ──▶ the chunk is sparse ──▶ Relocate moves parts
//! ```
//!
//! Whether a cut kills bytes depends on all users of the extent, which a commit has no time to read. The
//! count only decides when a chunk is compacted. No data depends on it: an extent stays until its last user
//! is gone.

use crate::context::ApplyContext;
use crate::keys;
use crate::rows::{OpResult, refused};
use dfs_proto::encryption::{UNIT, stored_len};
use dfs_proto::limits::REAP_ROWS_MAX;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ChunkState, ErrorCode, ExtentRow, SliceRow};
use dfs_proto::{ByteOffset, ChunkId};
use std::io;

/// Notes that up to `bytes` of a chunk's extents have died. The caller writes the chunk.
pub fn add_cut(s: &ApplyContext<'_>, chunk: &mut ChunkState, bytes: u64) {
    if s.contains_tenants() {
        chunk.cut_bytes = chunk.cut_bytes.wrapping_add(bytes);
    }
}

/// Notes that a slice has given up `length` bytes of an extent that stays.
pub fn note_cut(s: &mut ApplyContext<'_>, slice: &SliceRow, length: u64) -> io::Result<()> {
    let is_one_unit = slice.envelope.is_some_and(|envelope| envelope.length <= UNIT);
    if !s.contains_tenants() || is_one_unit {
        return Ok(());
    }
    let Some(mut chunk) = s.tx.find_chunk(ChunkId(slice.chunk))? else { return Ok(()) };

    // They may have been the last bytes in use of the units at both ends.
    let bytes = if slice.envelope.is_some() { stored_len(length.saturating_add(2 * UNIT)) } else { length };
    add_cut(s, &mut chunk, bytes);
    s.tx.put_chunk(&chunk);
    Ok(())
}

/// Records a count. It skips extents that are gone, and may be repeated.
pub fn count(s: &mut ApplyContext<'_>, op: &v1::CountDead) -> OpResult<Body> {
    if op.extents.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many extents in one command");
    }
    let id = ChunkId(op.chunk);
    let Some(mut chunk) = s.tx.find_chunk(id)? else { return Ok(Body::Empty(v1::Empty {})) };
    if chunk.phase() != Phase::Sealed {
        return refused(ErrorCode::ErrorConflict, "the chunk is not sealed");
    }

    for counted in &op.extents {
        let key = keys::extent(id, ByteOffset(counted.extent));
        let Some(old) = s.tx.row::<ExtentRow>(&key)? else { continue };
        let new = ExtentRow { dead: counted.dead, ..old };
        chunk.live = chunk.live.saturating_sub(old.live()) + new.live();
        s.cluster.live_bytes = s.cluster.live_bytes.saturating_sub(old.live()) + new.live();
        s.tx.put_row(key, &new);
    }

    chunk.counted_cut_bytes = op.cut_bytes.or(chunk.counted_cut_bytes);
    s.tx.put_chunk(&chunk);
    Ok(Body::Empty(v1::Empty {}))
}
