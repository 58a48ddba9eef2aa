//! Backup retention: a chunk that a backup refers to is not dropped while the backup's *hold* exists (I14).
//!
//! A backup refers only to chunks that existed and had live bytes when it was taken. So a hold needs no list
//! of them: it covers the chunks below its bound that became idle after it began.
//!
//! ```text
//!   BeginHold ──▶ unbounded ──BoundHold──▶ bounded ──ReleaseHold──▶ gone
//!                 the backup is exported   chunks made from here on are not covered
//! ```
//!
//! The state machine has no clock: the leader releases a hold when it expires (`backup/chunk_holds/`).

use super::automatic_backups;
use super::context::ApplyContext;
use super::keys::{self, tag};
use super::kv::{Kv, Tx};
use super::rows::{OpResult, decode, refused};
use dfs_proto::ChunkId;
use dfs_proto::limits::BACKUP_HOLDS_MAX;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, BackupHold, ErrorCode, Timestamp};
use std::io;

/// The bound of a hold whose backup may still be being exported.
pub const UNBOUNDED: u64 = u64::MAX;

/// Whole seconds: a hold also covers what became idle earlier in the second in which it began.
fn seconds(time: Option<Timestamp>) -> u64 {
    time.map_or(0, |time| u64::try_from(time.seconds).unwrap_or(0))
}

/// The key of a hold's row.
#[must_use]
pub fn key_of(hold: &BackupHold) -> Vec<u8> {
    keys::hold(seconds(hold.taken), hold.id)
}

fn all(tx: &Tx<'_>) -> io::Result<Vec<BackupHold>> {
    tx.collect(&keys::table(tag::HOLD), BACKUP_HOLDS_MAX, decode)
}

/// The hold of every explicit backup, the oldest first.
///
/// # Errors
/// When the store cannot be read.
pub fn holds(kv: &dyn Kv) -> io::Result<Vec<BackupHold>> {
    all(&Tx::new(kv))
}

/// Whether a hold covers a chunk. False for one that is not idle, or never had bytes.
///
/// # Errors
/// When the store cannot be read.
pub fn is_held(kv: &dyn Kv, chunk: ChunkId) -> io::Result<bool> {
    covers(&Tx::new(kv), chunk)
}

pub(super) fn covers(tx: &Tx<'_>, chunk: ChunkId) -> io::Result<bool> {
    Ok(find_holder(tx, chunk)?.is_some())
}

/// The kind of backup that holds a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// Its hold never gives way. Automatic backups may hold the chunk too.
    Explicit,
    Automatic,
}

/// As [`is_held`], with the kind of backup.
///
/// # Errors
/// When the store cannot be read.
pub fn holder(kv: &dyn Kv, chunk: ChunkId) -> io::Result<Option<Holder>> {
    find_holder(&Tx::new(kv), chunk)
}

fn find_holder(tx: &Tx<'_>, chunk: ChunkId) -> io::Result<Option<Holder>> {
    let Some(idle_since) = tx.row::<Timestamp>(&keys::idle(chunk))? else { return Ok(None) };
    let idle_since_s = seconds(Some(idle_since));

    let holder = if explicit_hold_covers(tx, chunk, idle_since_s)? {
        Holder::Explicit
    } else if automatic_backups::covers(tx, chunk, idle_since_s)? {
        Holder::Automatic
    } else {
        return Ok(None);
    };
    Ok(tx.find_chunk(chunk)?.is_some_and(|chunk| chunk.committed > 0).then_some(holder))
}

fn explicit_hold_covers(tx: &Tx<'_>, chunk: ChunkId, idle_since_s: u64) -> io::Result<bool> {
    // Backups are taken one after another, so the newest hold before that time has a bound above all that the
    // earlier backups name.
    let from = keys::table(tag::HOLD).0;
    let to = keys::hold(idle_since_s + 1, 0);
    let Some((key, value)) = tx.last(&from, &to)? else { return Ok(false) };
    Ok(chunk.get() < decode::<BackupHold>(&key, &value)?.chunk_bound)
}

pub(super) fn begin(s: &mut ApplyContext<'_>, op: &v1::BeginHold) -> OpResult<Body> {
    let holds = all(&s.tx)?;
    // At the limit the two oldest holds become one that covers both: no backup fails, and none loses its
    // chunks early.
    if let [first, second, ..] = holds[..]
        && holds.len() >= BACKUP_HOLDS_MAX
    {
        let until = [first.until, second.until].into_iter().flatten().max_by_key(Timestamp::key);
        let merged = BackupHold {
            taken: first.taken,
            until,
            chunk_bound: first.chunk_bound.max(second.chunk_bound),
            ..second
        };
        s.tx.delete(key_of(&first));
        s.tx.delete(key_of(&second));
        s.tx.put_row(key_of(&merged), &merged);
    }

    s.cluster.last_hold += 1;
    let hold =
        BackupHold { id: s.cluster.last_hold, taken: Some(s.now), until: op.until, chunk_bound: UNBOUNDED };
    s.tx.put_row(key_of(&hold), &hold);
    Ok(Body::Hold(hold))
}

fn find(s: &ApplyContext<'_>, id: u64) -> OpResult<BackupHold> {
    match all(&s.tx)?.into_iter().find(|hold| hold.id == id) {
        Some(hold) => Ok(hold),
        None => refused(ErrorCode::ErrorNotFound, format!("backup {id} holds nothing")),
    }
}

pub(super) fn bound(s: &mut ApplyContext<'_>, op: &v1::BoundHold) -> OpResult<Body> {
    let mut hold = find(s, op.id)?;
    hold.chunk_bound = hold.chunk_bound.min(s.cluster.next_chunk);
    s.tx.put_row(key_of(&hold), &hold);
    Ok(Body::Hold(hold))
}

pub(super) fn release(s: &mut ApplyContext<'_>, op: &v1::ReleaseHold) -> OpResult<Body> {
    if automatic_backups::release(s, op.id)? {
        return Ok(Body::Empty(v1::Empty {}));
    }

    let hold = find(s, op.id)?;
    s.tx.delete(key_of(&hold));
    Ok(Body::Hold(hold))
}
