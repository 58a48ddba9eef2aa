//! Prepared commits: commits that are logged before their bytes are durable.
//!
//! A write with fsync waits for the daemons' disks and for the masters' logs. The two waits can overlap: the
//! client sends the commit together with the bytes, and the inode's row keeps it invisibly.
//!
//! ```text
//!   Commit{prepare} ──▶ prepared ──Commit{confirms}──▶ applied      every replica has acknowledged the bytes
//!                          │ └─────Commit───────────▶ dropped      a daemon failed: the client resends them
//!                          └───────SealedChunk──────▶ either       the client is gone: applied if the chunk
//!                                                                has the bytes
//! ```
//!
//! A client reports the bytes as durable only after both: the row is in a majority of logs, and every replica
//! has the bytes. So any replica that is asked during sealing has them, and the commit takes effect. Until
//! then no other session sees the inode. The session holds the write lease, and the leader keeps that lease
//! if the session ends (`namespace/leases/table/`).
//!
//! Applying the commit at once would leave a file that refers to missing data if the append failed (I1).
//! Committing only after fsync has returned would lose an acknowledged write in a crash. The price: if the
//! client and all replicas are lost together, the file is inaccessible until a replica returns.

use super::{done, make_prepared, slices};
use crate::context::{ApplyContext, Caller};
use crate::keys;
use crate::rows::{Inode, OpResult, corrupt, number, refused};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, CommitSlice, ErrorCode};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};

/// The chunk of a prepared commit, and the end of its last record in that chunk.
pub fn place_of(commit: &v1::Commit) -> (ChunkId, ByteLen) {
    let v1::Confirmed { chunk, record_end } = v1::Confirmed::of(&commit.slices);
    (ChunkId(chunk), ByteLen(record_end))
}

/// Whether the inode has a prepared commit for this chunk.
pub fn is_there(inode: Option<&Inode>, chunk: ChunkId) -> bool {
    let commit = inode.and_then(|inode| inode.prepared.as_ref());
    commit.is_some_and(|commit| place_of(commit).0 == chunk)
}

/// Only the session that prepared a commit may confirm or drop it, and only before its chunk is sealed.
pub fn check_owner(s: &ApplyContext<'_>, by: &Caller<'_>, commit: &v1::Commit) -> OpResult<()> {
    let id = place_of(commit).0;
    match s.tx.find_chunk(id)? {
        Some(chunk) if chunk.session != by.session.get() => {
            refused(ErrorCode::ErrorBusy, format!("another session has prepared a commit of chunk {id}"))
        }
        Some(chunk) if chunk.phase() != Phase::Sealed => Ok(()),
        _ => refused(ErrorCode::ErrorCorrupt, format!("chunk {id} was sealed without a prepared commit")),
    }
}

/// The part of a commit that can be prepared: slices of one chunk, and the times of the write.
pub fn of(op: &v1::Commit) -> OpResult<v1::Commit> {
    let (chunk, _) = place_of(op);
    let elsewhere = |slice: &CommitSlice| slice.chunk != chunk.get();
    let changes_attributes = op.set.is_some() || op.kill_priv;
    if op.slices.is_empty() || op.slices.iter().any(elsewhere) || changes_attributes {
        return refused(ErrorCode::ErrorInvalid, "only slices of one chunk can be prepared");
    }
    Ok(v1::Commit {
        ino: op.ino,
        slices: op.slices.clone(),
        mtime: op.mtime,
        ctime: op.ctime,
        ..v1::Commit::default()
    })
}

/// Updates the index of prepared commits to match the inode. `before` is the inode's previous prepared
/// commit.
pub fn list(s: &mut ApplyContext<'_>, inode: &Inode, before: Option<&v1::Commit>) {
    let chunk_of = |commit: &v1::Commit| place_of(commit).0;
    let before = before.map(chunk_of);
    let now = inode.prepared.as_ref().map(chunk_of);
    if before == now {
        return;
    }
    if let Some(chunk) = before {
        s.tx.delete(keys::prepared(chunk, inode.ino()));
    }
    if let Some(chunk) = now {
        s.tx.put(keys::prepared(chunk, inode.ino()), Vec::new());
    }
}

/// Resolves the prepared commits of a chunk that is being sealed: applies those that fit within `length`, and
/// drops the others.
pub fn decide(s: &mut ApplyContext<'_>, chunk: ChunkId, length: ByteLen) -> OpResult<()> {
    for ino in s.tx.collect(&keys::prepared_in(chunk), usize::MAX, |key, _| Ok(InodeNo(number(key, 1)?)))? {
        let key = keys::inode(ino);
        let mut inode = s.tx.find_inode(ino)?.ok_or_else(|| corrupt(&key, "prepared for, but not there"))?;
        let Some(commit) = inode.prepared.take() else {
            return Err(corrupt(&key, "nothing is prepared in it").into());
        };

        if place_of(&commit).1 <= length && are_new(s, &commit)? {
            let mapped = inode.mapped.get();
            make_prepared(s, &mut inode, &commit)?;
            if inode.trashed {
                s.tree().trash_bytes += inode.mapped.get() - mapped;
            }
            done(s, &mut inode, commit.ctime);
        }

        s.tx.put_inode(&inode);
        s.tx.delete(keys::prepared(chunk, ino));
    }

    Ok(())
}

/// Whether no other commit has used any of the bytes meanwhile. Only a misbehaving client does that, and it
/// must not make sealing fail.
fn are_new(s: &ApplyContext<'_>, commit: &v1::Commit) -> OpResult<bool> {
    for slice in &commit.slices {
        let stored = slice.extent_range();
        let at = ByteOffset(stored.start);
        let to = ByteOffset(stored.end);
        if slices::extent_before(&s.tx, ChunkId(slice.chunk), to)?.is_some_and(|(_, end)| end > at) {
            return Ok(false);
        }
    }
    Ok(true)
}
