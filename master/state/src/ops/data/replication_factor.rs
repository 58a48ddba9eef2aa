//! Replication factors: a chunk's factor is the highest among the files that have data in it.
//!
//! ```text
//!   a commit, a copy ──▶ raises the chunk's factor at once
//!   SetAttr ──▶ the change is pending ──▶ the leader checks the users of the file's chunks
//!           ──▶ SetWishes ──▶ Reviewed: done
//! ```
//!
//! So no chunk's factor is below that of a file that uses it, unless the file has a pending change. A factor
//! is lowered only if no slice began to use the chunk since the leader began its paged scan;
//! [`ChunkState::joined`] counts those slices. A file that stops using a chunk lowers nothing. The surplus is
//! found when the factor of a remaining user is set.

use super::slices;
use crate::context::ApplyContext;
use crate::keys;
use crate::rows::{Inode, OpResult, corrupt, refused};
use dfs_proto::limits::{REAP_ROWS_MAX, REPLICAS_MAX};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, Attr, ChunkState, ClusterRow, ErrorCode};
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::io;

/// A file's effective replication factor.
#[must_use]
pub fn of(cluster: &ClusterRow, attr: &Attr) -> u32 {
    let replicas = if attr.replicas == 0 { cluster.replicas } else { attr.replicas };
    replicas.clamp(1, REPLICAS_MAX)
}

/// Records that a file starts to use a chunk, and raises the chunk's factor to the file's. The caller writes
/// the chunk.
pub fn join(s: &ApplyContext<'_>, chunk: &mut ChunkState, inode: &Inode) {
    if s.tracks_replication {
        chunk.wanted_replicas = chunk.wanted_replicas.max(of(&s.cluster, &inode.attr));
        count(s, chunk);
    }
}

/// Counts a slice that starts to use a chunk. The caller writes the chunk.
pub fn count(s: &ApplyContext<'_>, chunk: &mut ChunkState) {
    if s.tracks_replication {
        chunk.joined += 1;
    }
}

/// Records that a user of a chunk has a new key, so a paged scan of the users may have missed it.
pub fn moved(s: &mut ApplyContext<'_>, id: ChunkId) -> OpResult<()> {
    if s.tracks_replication {
        let mut chunk =
            s.tx.find_chunk(id)?
                .ok_or_else(|| corrupt(&keys::chunk(id), "used by a slice, but not there"))?;
        count(s, &mut chunk);
        s.tx.put_chunk(&chunk);
    }
    Ok(())
}

/// Records a pending replication change: the file's factor was set, or may differ from that of its chunks.
pub fn note(s: &mut ApplyContext<'_>, inode: &Inode) {
    if s.tracks_replication && inode.is_file() {
        s.tx.put(keys::replication_change(inode.ino()), inode.attr.version.to_be_bytes().to_vec());
    }
}

/// Whether a file has a pending replication change.
pub fn is_noted(s: &ApplyContext<'_>, ino: InodeNo) -> io::Result<bool> {
    Ok(s.tx.get(&keys::replication_change(ino))?.is_some())
}

/// Whether a file's replication factor exceeds that of a chunk that it uses.
pub fn lacks(s: &ApplyContext<'_>, inode: &Inode) -> io::Result<bool> {
    let factor = of(&s.cluster, &inode.attr);
    let all = keys::slices(inode.ino(), ByteOffset(0), ByteOffset(u64::MAX));
    let chunks = s.tx.collect(&all, usize::MAX, |key, value| Ok(slices::read_row(key, value)?.1.chunk))?;
    let mut last = None;
    for id in chunks {
        let is_next_chunk = last.replace(id) != Some(id);
        if is_next_chunk && s.tx.find_chunk(ChunkId(id))?.is_some_and(|chunk| chunk.wanted_replicas < factor)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// For fsck: clamps a corrupt replication factor to the valid range.
pub fn clamp_factor(s: &ApplyContext<'_>, chunk: &mut ChunkState) {
    if s.tracks_replication {
        chunk.wanted_replicas = chunk.wanted_replicas.clamp(1, REPLICAS_MAX);
    }
}

/// Drops the pending replication change of a deleted file.
pub fn forget(s: &mut ApplyContext<'_>, ino: InodeNo) -> OpResult<()> {
    let key = keys::replication_change(ino);
    if s.tracks_replication && s.tx.get(&key)?.is_some() {
        s.tx.delete(key);
    }
    Ok(())
}

/// Sets the replication factors of chunks. Returns those left unchanged, whose users may differ from what the
/// leader saw.
pub fn set(s: &mut ApplyContext<'_>, op: &v1::SetWishes) -> OpResult<Body> {
    if op.wishes.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many chunks in one command");
    }

    let mut left = Vec::new();
    for wish in &op.wishes {
        if !(1..=REPLICAS_MAX).contains(&wish.replicas) {
            return refused(ErrorCode::ErrorInvalid, "replicas out of range");
        }
        let Some(mut chunk) = s.tx.find_chunk(ChunkId(wish.chunk))? else { continue };

        let lowers = wish.replicas < chunk.wanted_replicas;
        let may_have_new_users = chunk.phase() != Phase::Sealed || chunk.joined != wish.joined;
        if lowers && may_have_new_users {
            left.push(wish.chunk);
            continue;
        }

        chunk.wanted_replicas = wish.replicas;
        s.tx.put_chunk(&chunk);
    }

    Ok(Body::Chunks(v1::ChunkList { chunks: left }))
}

/// Completes the pending replication changes of these files, unless a file's factor was set again since.
pub fn complete(s: &mut ApplyContext<'_>, op: &v1::Reviewed) -> OpResult<Body> {
    if op.files.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many files in one command");
    }
    for file in &op.files {
        let key = keys::replication_change(InodeNo(file.ino));
        if s.tx.get(&key)?.is_some_and(|since| since[..] == file.version.to_be_bytes()) {
            s.tx.delete(key);
        }
    }
    Ok(Body::Empty(v1::Empty {}))
}
