//! The snapshots that mirrors keep at their source. They are the one change that a read-only identity may
//! make, so their number is bounded, and no other active identity's can be deleted.
//!
//! When an admin deletes such a snapshot, its hold records that. A missing snapshot without that record means
//! that the source has gone back in time, and the mirror stops.

use crate::context::{ApplyContext, Caller};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::ops::history::snapshots;
use crate::rows::{Inode, OpResult, decode, refused};
use dfs_proto::InodeNo;
use dfs_proto::mirror::SNAPSHOT_PREFIX;
use dfs_proto::v1::{CreateSnapshot, ErrorCode, IdentityRow, MirrorHold, TreeReport};
use std::io;

/// The most of a cluster, and of one identity. A mirror needs up to three. Confined identities leave half
/// of them to others.
const HOLDS_MAX: usize = 2048;
const OWN_MAX: usize = 128;
/// The source warns of a snapshot after this time at the latest, whatever its mirror asks for.
const LAG_MAX_S: u64 = 31 * 86_400;

fn key(dir: InodeNo, name: &[u8]) -> Vec<u8> {
    keys::key(tag::MIRROR_HOLD, &[dir.get()], name)
}

pub fn all(tx: &Tx<'_>) -> io::Result<Vec<(Vec<u8>, MirrorHold)>> {
    tx.collect(&keys::table(tag::MIRROR_HOLD), HOLDS_MAX, |key, value| {
        Ok((key.to_vec(), decode(key, value)?))
    })
}

pub fn take(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: Inode,
    op: &CreateSnapshot,
    identity: &str,
    lag_max_s: u64,
) -> OpResult<TreeReport> {
    let is_plain = op.name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-');
    if !is_plain || !op.name.starts_with(SNAPSHOT_PREFIX.as_bytes()) || op.locked_until.is_some() {
        return refused(ErrorCode::ErrorInvalid, "a mirror's snapshot has a name of its own, and no lock");
    }

    let present = all(&s.tx)?;
    let own = present.iter().filter(|(_, hold)| hold.identity == identity && !hold.is_deleted).count();
    let oldest_deleted =
        present.iter().filter(|(_, hold)| hold.is_deleted).min_by_key(|(_, hold)| hold.created_ms);
    let limit = if by.root == InodeNo::ROOT { HOLDS_MAX } else { HOLDS_MAX / 2 };
    let is_full = present.len() >= limit;
    if own >= OWN_MAX || (is_full && oldest_deleted.is_none()) {
        let text = format!("mirrors can keep {OWN_MAX} snapshots for each identity, and {limit} in all");
        return refused(ErrorCode::ErrorTooManyLinks, text);
    }
    if let Some((key, _)) = oldest_deleted.filter(|_| is_full) {
        s.tx.delete(key.clone());
    }

    let hold = MirrorHold {
        identity: identity.to_owned(),
        created_ms: s.now.millis(),
        lag_max_s: lag_max_s.min(LAG_MAX_S),
        is_deleted: false,
    };
    s.tx.put_row(key(dir.ino(), &op.name), &hold);
    snapshots::create(s, by, dir, op)
}

pub fn release(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: Inode,
    name: &[u8],
    identity: &str,
) -> OpResult<()> {
    let key = key(dir.ino(), name);
    let Some(hold) = s.tx.row::<MirrorHold>(&key)? else {
        return refused(ErrorCode::ErrorNotPermitted, "no mirror took this snapshot");
    };
    // This is no denial for the audit log: a mirror with a new credential asks until the old one has ended.
    if hold.identity != identity && !has_ended(s, &hold.identity)? {
        return refused(ErrorCode::ErrorBusy, "the mirror of another identity keeps this snapshot");
    }

    s.tx.delete(key);
    if hold.is_deleted { Ok(()) } else { snapshots::delete(s, by, dir, name) }
}

/// Whether the identities of a name are all revoked or expired.
fn has_ended(s: &ApplyContext<'_>, name: &str) -> io::Result<bool> {
    let is_active = |key: &[u8], value: &[u8]| {
        let row: IdentityRow = decode(key, value)?;
        Ok((row.name == name).then(|| row.is_active(s.now.millis())))
    };
    let namesakes = s.tx.collect(&keys::table(tag::IDENTITY), usize::MAX, is_active)?;
    Ok(namesakes.contains(&Some(false)) && !namesakes.contains(&Some(true)))
}

/// Records that a snapshot was deleted, if a mirror held it.
pub fn note_deletion(s: &mut ApplyContext<'_>, dir: InodeNo, name: &[u8]) -> io::Result<()> {
    if let Some(hold) = s.tx.row::<MirrorHold>(&key(dir, name))? {
        s.tx.put_row(key(dir, name), &MirrorHold { is_deleted: true, ..hold });
    }
    Ok(())
}
