//! Directory policies: the commands that set a quota, a trash retention, a snapshot schedule or the auditing
//! of opens.

use super::links::guests;
use super::links::shifts::Shifts;
use super::{allowance, owner_quotas};
use crate::access::author::Author;
use crate::context::{ApplyContext, Caller};
use crate::kv::Tx;
use crate::permissions;
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::tree::{KEEP_MAX, TRASH_SECONDS_MAX};
use dfs_proto::v1::{Cred, DirectoryRow, ErrorCode, HistoryAccount, Quota, Schedule, TreeChange};

/// Requires an existing directory that the caller owns.
pub fn require_owner(by: &Caller<'_>, dir: &Inode) -> OpResult<()> {
    require_own(by.cred, dir)
}

fn require_own(cred: &Cred, dir: &Inode) -> OpResult<()> {
    if !dir.is_dir() {
        return Err(ErrorCode::ErrorNotDir.into());
    }
    if dir.attr.nlink == 0 {
        return refused(ErrorCode::ErrorNotFound, "the directory was removed");
    }
    if !permissions::owns(cred, &dir.attr) {
        return refused(ErrorCode::ErrorNotPermitted, "only the directory's owner or root may do this");
    }
    Ok(())
}

/// Whether a directory belongs in the policy index.
pub const fn is_listed(row: &DirectoryRow) -> bool {
    has_quotas(row) || row.schedule.is_some()
}

pub const fn has_quotas(row: &DirectoryRow) -> bool {
    row.quota.is_some() || row.owner_quotas > 0
}

pub(super) fn update(
    s: &mut ApplyContext<'_>,
    dir: InodeNo,
    change: impl FnOnce(&mut DirectoryRow),
) -> OpResult<()> {
    let row = s.directories.get_mut(&s.tx, dir)?;
    let had_quotas = has_quotas(row);
    change(row);

    match (had_quotas, has_quotas(row)) {
        (false, true) => Shifts::of_new_quota(s, dir)?.apply(s)?,
        (true, false) => guests::forget(&mut s.tx, s.cluster.tree.get_or_insert_default(), dir)?,
        _ => {}
    }
    reindex(s, dir)
}

/// Makes the policy index agree with a directory's row.
pub fn reindex(s: &mut ApplyContext<'_>, dir: InodeNo) -> OpResult<()> {
    if is_listed(s.directories.get(&s.tx, dir)?) {
        s.tx.put(super::policy_key(dir), Vec::new());
    } else {
        s.tx.delete(super::policy_key(dir));
    }
    Ok(())
}

/// Whether the caller is root, or the owner of the cluster's root directory, who runs a cluster without being
/// root.
fn is_operator(tx: &Tx<'_>, cred: &Cred) -> OpResult<bool> {
    Ok(cred.is_root() || cred.uid == tx.inode(InodeNo::ROOT)?.attr.uid)
}

pub fn set_audit_opens(s: &mut ApplyContext<'_>, by: &Caller<'_>, dir: &Inode, on: bool) -> OpResult<()> {
    if by.root != InodeNo::ROOT || !is_operator(&s.tx, by.cred)? {
        return refused(
            ErrorCode::ErrorNotPermitted,
            "only root, with an identity for the whole cluster, may change what is audited",
        );
    }
    require_owner(by, dir)?;
    let was_on = s.directories.get(&s.tx, dir.ino())?.audit_opens;
    let count = &mut s.cluster.audit.get_or_insert_default().open_directories;
    *count = (*count + u64::from(on)).saturating_sub(was_on.into());
    update(s, dir.ino(), |row| row.audit_opens = on)
}

pub fn require_quota_setter(tx: &Tx<'_>, (cred, root): (&Cred, InodeNo), dir: &Inode) -> OpResult<()> {
    if !is_operator(tx, cred)? {
        return refused(ErrorCode::ErrorNotPermitted, "only root may change a quota");
    }
    if root != InodeNo::ROOT && root == dir.ino() {
        return refused(
            ErrorCode::ErrorNotPermitted,
            "an identity cannot change the quota of its own subtree",
        );
    }
    require_own(cred, dir)
}

pub fn set_quota(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    change: &TreeChange,
    quota: Quota,
) -> OpResult<()> {
    require_quota_setter(&s.tx, (by.cred, by.root), dir)?;
    let quota = Some(quota).filter(|quota| *quota != Quota::default());
    s.tree().uses_quotas |= quota.is_some();

    let dir = dir.ino();
    let account = Account::from_number_at(change.account, s.level()).ok_or(ErrorCode::ErrorInvalid)?;
    let row = s.directories.get(&s.tx, dir)?;
    let count = row.owner_quotas;
    let had_quota = owner_quotas::get(&s.tx, dir, row, account)?.is_some();
    if account != Account::All {
        super::require_owner_counters(s.tree())?;
        let most = if by.root == InodeNo::ROOT { owner_quotas::MAX } else { owner_quotas::CONFINED_MAX };
        if quota.is_some() && !had_quota && count >= most {
            let text = format!("a directory can have at most {most} quotas of users and groups");
            return refused(ErrorCode::ErrorNoSpace, text);
        }
    }

    let history = HistoryAccount { dir: dir.get(), subject: change.account };
    if account != Account::EachUser {
        allowance::quota_changed(s, by, history, had_quota, quota, change.allowance)?;
    } else if change.allowance.is_some_and(|wish| !wish.off) {
        return refused(ErrorCode::ErrorInvalid, "the quota for each user cannot have a history allowance");
    }
    if account == Account::All {
        return update(s, dir, |row| row.quota = quota);
    }

    let key = owner_quotas::key(dir, change.account);
    match quota {
        Some(quota) => s.tx.put_row(key, &quota),
        None => s.tx.delete(key),
    }
    update(s, dir, |row| row.owner_quotas = count + u64::from(quota.is_some()) - u64::from(had_quota))
}

/// Makes a directory's row and the policy index agree with the rows of its user and group quotas.
pub fn count_owner_quotas(s: &mut ApplyContext<'_>, dir: InodeNo) -> OpResult<()> {
    let count = owner_quotas::list(&s.tx, dir, 0, usize::MAX)?.len() as u64;
    if s.directories.get(&s.tx, dir)?.owner_quotas == count {
        return reindex(s, dir);
    }
    update(s, dir, |row| row.owner_quotas = count)
}

pub fn set_trash(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    seconds: Option<u64>,
) -> OpResult<()> {
    require_owner(by, dir)?;
    if seconds > Some(TRASH_SECONDS_MAX) {
        return refused(ErrorCode::ErrorInvalid, "the trash keeps files for at most ten years");
    }
    s.tree().uses_trash |= seconds > Some(0);
    update(s, dir.ino(), |row| row.trash_s = seconds)
}

pub fn set_schedule(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    schedule: Schedule,
) -> OpResult<()> {
    require_owner(by, dir)?;
    let most = schedule.hourly.max(schedule.daily).max(schedule.weekly);
    if most > KEEP_MAX {
        return refused(
            ErrorCode::ErrorInvalid,
            format!("a schedule keeps at most {KEEP_MAX} snapshots of each period"),
        );
    }

    let belongs_to_another = !by.cred.is_root()
        && s.directories.get(&s.tx, dir.ino())?.schedule.is_some_and(|old| old.uid != by.cred.uid);
    if belongs_to_another {
        return refused(ErrorCode::ErrorNotPermitted, "another user set this schedule");
    }
    if let DirectoryRow { schedule: Some(old), schedule_scope, .. } = *s.directories.get(&s.tx, dir.ino())? {
        Author { uid: old.uid, scope: schedule_scope }.admit(s, by, "schedule")?;
    }

    let author = Author::calling(s, by);
    update(s, dir.ino(), |row| {
        row.schedule = (most > 0).then_some(Schedule { uid: author.uid, ..schedule });
        row.schedule_scope = if most > 0 { author.scope } else { 0 };
    })
}
