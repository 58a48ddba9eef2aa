//! Metadata repair, the state machine's part of `dfs fsck --repair`: corrects the faults that a check found,
//! one at a time.
//!
//! Derived rows are recomputed, dangling rows are removed, and an inode that lost its name gets one in
//! `/lost+found`. No slice, inode or chunk is removed, so no data is. Each fault is verified again against
//! its own rows. Where those cannot tell (a link count follows only from all directories together), the check
//! supplies the value, and it applies only if the inode has not changed since.
//!
//! | fault | repair |
//! |---|---|
//! | Wrong cluster counters | Corrected by the difference, which stays right during concurrent changes |
//! | Next ids that are too low | Raised far above all used ids, as in a restore |
//! | A chunk's live bytes or index rows | Rebuilt from the chunk and its extents |
//! | A row or a directory entry whose subject is gone | Removed |
//! | A slice whose extent is missing or too short | The extent is created or extended, if the range is free |
//! | An extent with a wrong user count | Recounted, and removed if no slice refers to it |
//! | A wrong link count, size, parent or flag | Corrected. A file with data beyond its end is extended |
//! | Slices or entries of a missing inode | It is recreated for root alone; mode, owner and times are lost |
//! | An inode with a link count but no name | Linked as `/lost+found/#NUMBER` |
//! | A file with a higher replication factor than a chunk of it | Gets a pending replication change |
//!
//! These faults are only reported: a slice or an extent whose chunk is gone or too short, overlapping slices,
//! an xattr with a missing part, a chunk without replicas or at odds with its fragments or objects, and a
//! directory with two names or in a cycle.
//!
//! Each command states how many `Mend` commands the checked state had seen. One from a concurrent check or a
//! former leader therefore has no effect.

mod allowances;
mod data;
mod namespace;
mod tree;

use super::context::ApplyContext;
use super::dedup::ended_sessions::second_of;
use super::keys::{self, KeyRange, tag};
use super::ops::data::{prepared, replication_factor};
use super::ops::object_lock;
use super::restored::Base;
use super::rows::{Inode, OpResult, decode, number, refused};
use dfs_proto::limits::MEND_FAULTS_MAX;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::fault::What;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{ByteOffset, ChunkId, InodeNo, SessionId};
use std::io;

pub use namespace::touched;

/// A description of a repair; None if the fault is gone or cannot be repaired.
type Line = Option<String>;

/// Applies the command; see `Mend` in meta.proto.
pub fn apply(s: &mut ApplyContext<'_>, op: &v1::Mend) -> OpResult<Body> {
    if op.faults.len() > MEND_FAULTS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many faults in one command");
    }
    if op.mended != s.cluster.mended {
        return refused(ErrorCode::ErrorConflict, "the state has been repaired since it was checked");
    }

    let mut lines = Vec::new();
    for what in op.faults.iter().filter_map(|fault| fault.what.as_ref()) {
        lines.extend(match what {
            What::Row(key) => delete_stray_row(s, key)?,
            What::Slice(op) => data::slice(s, op)?,
            What::Extent(op) => data::extent(s, op)?,
            What::Chunk(chunk) => data::chunk(s, ChunkId(*chunk))?,
            What::Entry(op) => namespace::entry(s, op)?,
            What::Missing(op) => namespace::missing(s, op)?,
            What::Inode(op) => namespace::inode(s, op)?,
            What::Nameless(op) => namespace::nameless(s, op)?,
            What::Counters(op) => correct_counters(s, *op),
            What::LockCharge(difference) => Some(object_lock::charges::correct(&mut s.tx, *difference)?),
            What::Numbers(_) => skip_used_numbers(s)?,
            What::Wish(ino) => schedule_replication_change(s, InodeNo(*ino))?,
        });
    }

    if let Some(tree) = &mut s.cluster.tree {
        // A new epoch: the cached coverage of inodes may rest on links that were wrong.
        tree.last_snapshot = (super::history::coverage::epoch(tree) + 1) << 32;
    }
    s.cluster.mended += 1;
    Ok(Body::Mended(v1::Mended { lines }))
}

/// Deletes a derived row that its source rows contradict, or a dangling row.
fn delete_stray_row(s: &mut ApplyContext<'_>, key: &[u8]) -> OpResult<Line> {
    if matches!(key.first(), Some(tag::ALLOWANCE..=tag::HISTORY_QUEUE)) {
        return allowances::row(&mut s.tx, key);
    }
    if s.cluster.tree.is_some() && key.first() >= Some(&tag::DIRECTORY) {
        return tree::row(s, key);
    }
    if key.first() == Some(&tag::PARENT) {
        return super::access::parent_index::repair(s, key);
    }
    if s.tx.get(key)?.is_none() {
        return list_prepared(s, key);
    }

    let at = |index| number(key, index);
    let chunk = |s: &ApplyContext<'_>, id: u64| s.tx.find_chunk(ChunkId(id));
    let (stays, what) = match key.first().copied() {
        Some(tag::UNSEALED) => {
            let session = at(0)?;
            let id = at(1)?;
            let stays =
                chunk(s, id)?.is_some_and(|state| state.phase() != Phase::Sealed && state.session == session);
            (stays, format!("chunk {id} is no longer indexed as written by session {session}"))
        }
        Some(tag::REPLICA) => {
            let node = at(0)?;
            let id = at(1)?;
            let stays = chunk(s, id)?.is_some_and(|state| state.nodes.contains(&node));
            (stays, format!("node {node:016x} is no longer indexed as holding chunk {id}"))
        }
        Some(tag::IDLE) => {
            let id = at(0)?;
            let stays = chunk(s, id)?.is_some_and(|state| state.phase() == Phase::Sealed)
                && data::live(s, ChunkId(id))? == 0;
            (stays, format!("chunk {id} is no longer indexed as idle"))
        }
        Some(tag::RESERVED) => {
            let id = at(0)?;
            (chunk(s, id)?.is_none(), format!("the number of chunk {id} is not reserved any more"))
        }
        Some(tag::PREPARED) => {
            let id = at(0)?;
            let ino = at(1)?;
            let stays = prepared::is_there(s.tx.find_inode(InodeNo(ino))?.as_ref(), ChunkId(id));
            (stays, format!("inode {ino} is no longer indexed as having a prepared commit of chunk {id}"))
        }
        Some(tag::ANSWER) => {
            let session = at(0)?;
            let seq = at(1)?;
            let running = s.tx.find_session(SessionId(session))?.map(|row| row.lowest_unanswered);
            let ended = s.tx.row::<v1::EndedRow>(&keys::ended(SessionId(session)))?;
            let lowest = running.or(ended.map(|row| row.lowest_unanswered));
            let stays = lowest.is_some_and(|lowest| seq >= lowest);
            (stays, format!("answer {seq} of session {session} is removed"))
        }
        Some(tag::ENDED) => {
            let session = at(0)?;
            let row: Option<v1::EndedRow> = s.tx.row(key)?;
            let listed = match row {
                Some(row) => s.tx.get(&keys::ended_at(second_of(&row), SessionId(session)))?.is_some(),
                None => false,
            };
            let stays = listed && s.tx.find_session(SessionId(session))?.is_none();
            (stays, format!("the end of session {session} is removed"))
        }
        Some(tag::ENDED_AT) => {
            let seconds = at(0)?;
            let session = at(1)?;
            let row: Option<v1::EndedRow> = s.tx.row(&keys::ended(SessionId(session)))?;
            (
                row.is_some_and(|row| second_of(&row) == seconds),
                format!("the expiry entry of session {session} at {seconds} is removed"),
            )
        }
        Some(tag::DORMANT) => {
            let session = at(0)?;
            let stays = s.tx.find_session(SessionId(session))?.is_none();
            (stays, format!("the dormant record of open session {session} is removed"))
        }
        Some(tag::LEASED) => {
            let session = at(0)?;
            let stays = s.tx.find_session(SessionId(session))?.is_some();
            (stays, format!("leases of session {session}, which does not exist, are removed"))
        }
        Some(tag::ORPHAN) => {
            let ino = at(0)?;
            let stays = s.tx.find_inode(InodeNo(ino))?.is_some();
            (stays, format!("orphan {ino}, which does not exist, is removed"))
        }
        Some(tag::REPLICATION_CHANGE) => {
            let ino = at(0)?;
            let stays = s.tx.find_inode(InodeNo(ino))?.is_some_and(|inode| inode.is_file());
            (stays, format!("inode {ino}, which is not a file, no longer has a pending replication change"))
        }
        Some(tag::XATTR) => {
            let ino = InodeNo(at(0)?);
            let stays = s.tx.find_inode(ino)?.is_some() || is_evident(s, ino)?;
            (stays, format!("an attribute of inode {ino}, which does not exist, is removed"))
        }
        _ => (true, String::new()),
    };
    if stays {
        return Ok(None);
    }

    s.tx.delete(key.to_vec());
    Ok(Some(what))
}

/// Restores the index row of an inode's prepared commit.
fn list_prepared(s: &mut ApplyContext<'_>, key: &[u8]) -> OpResult<Line> {
    if key.first() != Some(&tag::PREPARED) {
        return Ok(None);
    }
    let chunk = number(key, 0)?;
    let ino = number(key, 1)?;
    if !prepared::is_there(s.tx.find_inode(InodeNo(ino))?.as_ref(), ChunkId(chunk)) {
        return Ok(None);
    }
    s.tx.put(key.to_vec(), Vec::new());
    Ok(Some(format!("inode {ino} is indexed as having a prepared commit of chunk {chunk} again")))
}

/// Whether slices or entries of an inode exist, from which it can be recreated if it is missing.
fn is_evident(s: &ApplyContext<'_>, ino: InodeNo) -> io::Result<bool> {
    let any = |range: &KeyRange| Ok::<_, io::Error>(!s.tx.collect(range, 1, |_, _| Ok(()))?.is_empty());
    Ok(any(&keys::slices(ino, ByteOffset(0), ByteOffset(u64::MAX)))? || any(&keys::dentries_after(ino, 0))?)
}

fn correct_counters(s: &mut ApplyContext<'_>, op: v1::CountersOff) -> Line {
    let cluster = &mut s.cluster;
    cluster.files = cluster.files.wrapping_add_signed(op.files);
    cluster.chunks = cluster.chunks.wrapping_add_signed(op.chunks);
    cluster.live_bytes = cluster.live_bytes.wrapping_add_signed(op.live_bytes);
    if let Some(tree) = &mut cluster.tree {
        tree.snapshots = tree.snapshots.wrapping_add_signed(op.snapshots);
        tree.trash_entries = tree.trash_entries.wrapping_add_signed(op.trash_entries);
        tree.trash_bytes = tree.trash_bytes.wrapping_add_signed(op.trash_bytes);
        tree.retained_inodes = tree.retained_inodes.wrapping_add_signed(op.retained_inodes);
    }
    let v1::ClusterRow { files, chunks, live_bytes, .. } = cluster;
    Some(format!("the cluster counts {files} files, {chunks} chunks and {live_bytes} live bytes"))
}

/// Numbers that were assigned and freed look like unassigned ones, so this skips far past the highest number
/// in use.
fn skip_used_numbers(s: &mut ApplyContext<'_>) -> OpResult<Line> {
    let now = u64::try_from(s.now.seconds).unwrap_or(0);
    let greatest = |table| -> io::Result<u64> {
        let (from, to) = keys::table(table);
        let to = if table == tag::INODE { keys::inode(InodeNo(dfs_proto::tree::LIVE_END)) } else { to };
        s.tx.last(&from, &to)?.map_or(Ok(0), |(key, _)| number(&key, 0))
    };

    let chunk = greatest(tag::CHUNK)?.max(greatest(tag::RESERVED)?);
    let ino = greatest(tag::INODE)?;
    // Stored results of an ended session also occupy its number.
    let session = greatest(tag::SESSION)?.max(greatest(tag::ENDED)?).max(greatest(tag::ANSWER)?);
    let cluster = &mut s.cluster;

    let mut lifted = false;
    for (next, taken) in
        [(&mut cluster.next_ino, ino), (&mut cluster.next_chunk, chunk), (&mut cluster.next_session, session)]
    {
        if *next <= taken {
            *next = Base::of_second(now).lift(taken);
            lifted = true;
        }
    }

    let v1::ClusterRow { next_ino, next_chunk, next_session, .. } = cluster;
    Ok(lifted.then(|| {
        format!("the next inode is {next_ino}, the next chunk {next_chunk}, the next session {next_session}")
    }))
}

/// Records a pending replication change for a file whose factor exceeds that of one of its chunks. The leader
/// completes it.
fn schedule_replication_change(s: &mut ApplyContext<'_>, ino: InodeNo) -> OpResult<Line> {
    let Some(inode) = s.tx.find_inode(ino)?.filter(Inode::is_file) else { return Ok(None) };
    if replication_factor::is_noted(s, ino)? || !replication_factor::lacks(s, &inode)? {
        return Ok(None);
    }
    replication_factor::note(s, &inode);
    Ok(Some(format!(
        "inode {ino} has a pending replication change: its chunks will get its replication factor"
    )))
}

/// Reads the slice of an inode at a file offset.
fn slice_at(s: &ApplyContext<'_>, ino: InodeNo, at: ByteOffset) -> io::Result<Option<v1::SliceRow>> {
    let key = keys::slice(ino, at);
    s.tx.get(&key)?.map(|value| decode(&key, &value)).transpose()
}
