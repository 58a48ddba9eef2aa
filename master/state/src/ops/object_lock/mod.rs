//! Object Lock: a file that nobody can change or remove until a date, or during a legal hold
//! (`docs/design/history.md`).
//!
//! A locked file has the immutable flag, which every operation and every client already obeys. The lock in
//! its row keeps root from clearing that flag.
//!
//! The directories from the bucket down are *pinned*: they can be removed when empty, but not renamed. No job
//! runs when a lock ends; a removal releases it. A file that is restored from a snapshot has no lock, and a
//! restored backup has the locks of its time.

pub(crate) mod charges;

use crate::access::parent_index;
use crate::context::{ApplyContext, Caller, entry};
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx};
use crate::ops::data::replication_factor;
use crate::permissions::{self, WRITE, acl};
use crate::rows::{Inode, OpResult, refused};
use crate::time::{Reading, start_of_extended_lock};
use dfs_proto::InodeNo;
use dfs_proto::object_lock::{FLAG_PINNED, ObjectLock};
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::tree::S3_TAGS_XATTR;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::retention::Mode;
use dfs_proto::v1::{
    self, ChangeLock, ErrorCode, LockCharge, LockGrant, LockRow, Retention, SnapshotRow, Timestamp,
    system_answer,
};
use std::io;

fn grant_key(identity: u64) -> Vec<u8> {
    keys::key(tag::LOCK_GRANT, &[identity], &[])
}

/// What an identity may lock.
///
/// # Errors
/// The store's.
pub fn grant(kv: &dyn Kv, identity: u64) -> io::Result<Option<LockGrant>> {
    Tx::new(kv).row(&grant_key(identity))
}

/// What counts towards an identity's limit.
///
/// # Errors
/// The store's.
pub fn locked_bytes(kv: &dyn Kv, identity: u64, time: &Reading) -> io::Result<u64> {
    let grant = grant(kv, identity)?.unwrap_or(LockGrant { identity, ..LockGrant::default() });
    charges::total(&Tx::new(kv), &grant, time)
}

/// Whether a file has a lock that is in force at a time.
///
/// # Errors
/// The store's.
pub fn is_locked(kv: &dyn Kv, ino: InodeNo, time: &Reading) -> io::Result<bool> {
    let lock = Tx::new(kv).find_inode(ino)?.and_then(|inode| inode.file_lock());
    Ok(lock.is_some_and(|lock| is_in_force(time, &lock)))
}

/// Existing locks are not affected.
pub(crate) fn set_grant(s: &mut ApplyContext<'_>, grant: &LockGrant) -> system_answer::Body {
    if grant.retention_max_s == 0 {
        s.tx.delete(grant_key(grant.identity));
    } else {
        s.tx.put_row(grant_key(grant.identity), grant);
    }
    system_answer::Body::Empty(v1::Empty {})
}

fn not_permitted<T>(message: impl Into<String>) -> OpResult<T> {
    refused(ErrorCode::ErrorNotPermitted, message)
}

fn time_of(s: &ApplyContext<'_>) -> Reading {
    Reading { now_ms: s.now.millis(), steps: s.cluster.time.clone().unwrap_or_default() }
}

/// A retention runs as the lock of a snapshot does: time that the cluster has skipped does not count (I20).
fn period_of(lock: &LockRow) -> SnapshotRow {
    SnapshotRow {
        locked_since: Some(Timestamp::from_millis(lock.since_ms)),
        locked_until: lock.retention.map(|retention| Timestamp::from_millis(retention.until_ms)),
        ..SnapshotRow::default()
    }
}

/// The retention, unless it has ended.
fn running_retention(time: &Reading, lock: &LockRow) -> Option<Retention> {
    lock.retention.filter(|_| time.is_locked(&period_of(lock)))
}

fn is_in_force(time: &Reading, lock: &LockRow) -> bool {
    lock.legal_hold || running_retention(time, lock).is_some()
}

/// The value of the attribute that shows a file's lock.
pub(crate) fn shown(inode: &Inode) -> Option<Vec<u8>> {
    let lock = inode.file_lock()?;
    Some(ObjectLock::new(lock.retention, lock.legal_hold).to_string().into_bytes())
}

pub(crate) fn change(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    ino: InodeNo,
    op: &ChangeLock,
) -> OpResult<Body> {
    let mut inode = s.tx.inode(ino)?;
    let Some(grant) = s.tx.row::<LockGrant>(&grant_key(op.identity))? else {
        return not_permitted("Object Lock is not enabled for this identity: see `dfs access lock`");
    };
    if !may_lock(s, by, &inode)? {
        return Err(ErrorCode::ErrorAccess.into());
    }

    if inode.is_dir() && op.retention.is_none() && op.legal_hold.is_none() {
        inode.object_lock = Some(LockRow::default());
        inode.attr.flags |= FLAG_PINNED;
    } else {
        change_file(s, &grant, &mut inode, op)?;
    }

    inode.changed(s.now);
    s.tx.put_inode(&inode);
    Ok(entry(&inode, false))
}

/// Besides the owner, those who may write it, if it is in a bucket with Object Lock.
fn may_lock(s: &ApplyContext<'_>, by: &Caller<'_>, inode: &Inode) -> OpResult<bool> {
    if permissions::owns(by.cred, &inode.attr) {
        return Ok(true);
    }

    let parent = if inode.is_dir() {
        Some(InodeNo(inode.attr.parent))
    } else {
        // A writer could have linked it into a bucket of its own.
        parent_index::next_parent(&s.tx, inode.ino(), InodeNo(0))?.filter(|_| inode.attr.nlink == 1)
    };
    let Some(parent) = parent else { return Ok(false) };
    Ok(s.tx.inode(parent)?.has_flag(FLAG_PINNED) && permissions::permits(&s.tx, by.cred, inode, WRITE)?)
}

fn change_file(
    s: &mut ApplyContext<'_>,
    grant: &LockGrant,
    file: &mut Inode,
    op: &ChangeLock,
) -> OpResult<()> {
    if !file.is_file() {
        return refused(ErrorCode::ErrorInvalid, "only a regular file can be locked");
    }
    if file.object_lock.is_none() && file.has_flag(FLAG_IMMUTABLE | FLAG_APPEND) {
        return not_permitted("the immutable or append-only flag is set");
    }
    if file.prepared.is_some() {
        return refused(ErrorCode::ErrorBusy, "the file is being written");
    }

    let old = file.object_lock.unwrap_or_default();
    let time = time_of(s);
    let running = running_retention(&time, &old);
    let mut new = LockRow { legal_hold: op.legal_hold.unwrap_or(old.legal_hold), ..old };
    if let Some(wanted) = op.retention {
        new.retention = Some(wanted).filter(|wanted| wanted.mode() != Mode::None);
        check_retention(running, new.retention, op.bypasses_governance, grant, time.now_ms)?;

        let extends = running.is_some_and(|running| wanted.until_ms >= running.until_ms);
        let kept_start = start_of_extended_lock(&time.steps, &period_of(&old), wanted.until_ms);
        new.since_ms = kept_start.filter(|_| extends).unwrap_or(time.now_ms);
    }

    release(s, file)?;
    if new.retention.is_none() && !new.legal_hold {
        return Ok(());
    }

    new.charge = Some(charge(s, grant, &old, &new, file.attr.size)?);
    file.object_lock = Some(new);
    file.attr.flags |= FLAG_IMMUTABLE;
    Ok(())
}

/// Whether a running retention may give way to the wanted one.
fn check_retention(
    running: Option<Retention>,
    wanted: Option<Retention>,
    bypasses: bool,
    grant: &LockGrant,
    now_ms: u64,
) -> OpResult<()> {
    if let Some(running) = running {
        let keeps = wanted.is_some_and(|new| new.mode == running.mode && new.until_ms >= running.until_ms);
        if !keeps && running.mode() != Mode::Governance {
            return not_permitted("Object Lock: a retention in compliance mode can only be extended");
        }
        if !keeps && !bypasses {
            return not_permitted("Object Lock: only a request that bypasses governance can do this");
        }
        if !keeps && !grant.may_bypass_governance {
            return not_permitted("Object Lock: this identity may not bypass governance");
        }
    }

    let Some(wanted) = wanted.filter(|wanted| Some(*wanted) != running) else { return Ok(()) };
    if wanted.until_ms <= now_ms {
        return refused(ErrorCode::ErrorInvalid, "a retention must end in the future");
    }
    if (wanted.until_ms - now_ms) / 1000 > grant.retention_max_s {
        let seconds = grant.retention_max_s;
        return not_permitted(format!(
            "Object Lock: this identity may retain a file for at most {seconds} s"
        ));
    }
    Ok(())
}

/// Charges a lock whose former charge has been removed. The identity that makes it last longer pays.
fn charge(
    s: &mut ApplyContext<'_>,
    grant: &LockGrant,
    old: &LockRow,
    new: &LockRow,
    size: u64,
) -> OpResult<LockCharge> {
    let now_ms = s.now.millis();
    let end_ms = |lock: &LockRow| lock.retention.map_or(0, |retention| retention.until_ms);
    let lasts_longer = end_ms(new) > end_ms(old) || (new.legal_hold && !old.legal_hold);
    let former = old.charge.unwrap_or_default();

    let charge = LockCharge {
        identity: if lasts_longer { grant.identity } else { former.identity },
        until_s: if new.legal_hold { u64::MAX } else { charges::end_s(end_ms(new), now_ms) },
        bytes: size.max(charges::BYTES_MIN),
    };
    charges::add(&mut s.tx, charge)?;

    if lasts_longer && charges::total(&s.tx, grant, &time_of(s))? > grant.bytes_max {
        let text = format!("Object Lock: this identity may lock at most {} bytes", grant.bytes_max);
        return refused(ErrorCode::ErrorQuota, text);
    }
    Ok(charge)
}

/// Takes a file's lock away, with its charge and its flag. The caller writes the inode.
pub(crate) fn release(s: &mut ApplyContext<'_>, file: &mut Inode) -> io::Result<()> {
    let Some(lock) = file.file_lock() else { return Ok(()) };
    file.object_lock = None;
    file.attr.flags &= !FLAG_IMMUTABLE;
    lock.charge.map_or(Ok(()), |charge| charges::remove(&mut s.tx, charge))
}

/// Refuses to remove a locked file, and releases a lock that has ended.
pub(crate) fn before_removal(s: &mut ApplyContext<'_>, file: &mut Inode) -> OpResult<()> {
    if file.file_lock().is_some_and(|lock| is_in_force(&time_of(s), &lock)) {
        return not_permitted("Object Lock protects the file");
    }
    Ok(release(s, file)?)
}

/// Whether a change of a locked file only adds replicas, brings data back from its tier, or is a mirror's
/// copy of an access time.
pub(crate) fn spares_policy(s: &ApplyContext<'_>, inode: &Inode, op: &v1::SetAttr) -> bool {
    if inode.file_lock().is_none() {
        return false;
    }

    let access =
        v1::SetAttr { ino: op.ino, atime: op.atime, mtime: inode.attr.mtime, ..v1::SetAttr::default() };
    if s.tx.is_mirroring && *op == access {
        return true;
    }

    let policy = v1::SetAttr { ino: op.ino, replicas: op.replicas, tier: op.tier, ..v1::SetAttr::default() };
    let factor = replication_factor::of(&s.cluster, &inode.attr);
    let only_warms = |new: v1::TierPolicy| {
        inode.attr.tier.is_some_and(|old| old == v1::TierPolicy { warm_until_s: old.warm_until_s, ..new })
    };
    *op == policy
        && op.replicas.is_none_or(|replicas| replicas >= factor)
        && op.tier.is_none_or(|new| new.tier == 0 || only_warms(new))
}

/// Refuses any other change of a locked file, except `chattr -i` once the lock has ended.
pub(crate) fn before_set_attr(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    inode: &mut Inode,
    op: &v1::SetAttr,
) -> OpResult<()> {
    let clears_flag = op.flags.is_some_and(|flags| flags & FLAG_IMMUTABLE == 0);
    match inode.file_lock() {
        None => Ok(()),
        Some(_) if clears_flag && permissions::is_root(by.cred) => before_removal(s, inode),
        Some(_) => not_permitted("Object Lock protects the file"),
    }
}

pub(crate) fn before_move(inode: &Inode) -> OpResult<()> {
    match inode.object_lock {
        None => Ok(()),
        Some(_) if inode.is_dir() => not_permitted("Object Lock pins the directory"),
        Some(_) => not_permitted("Object Lock protects the file"),
    }
}

/// As in S3, a lock covers neither tags nor permissions.
pub(crate) fn spares_xattr(inode: &Inode, name: &[u8]) -> bool {
    inode.file_lock().is_some() && [S3_TAGS_XATTR, acl::ACCESS].contains(&name)
}
