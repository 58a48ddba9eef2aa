//! Asynchronous operations that arrive after their lease was lost, and after another client's change.
//!
//! They are refused. But a change of owner, or to a narrower mode, is applied all the same if no other client
//! has changed the mode or the owner, because later writes may rely on it.

use crate::state::{self, Kv};
use dfs_proto::InodeNo;
use dfs_proto::posix::acl::Acl;
use dfs_proto::v1::{self, Attr, Rights, Timestamp, mutation};

/// The permissions of the owner, who can grant them to itself anyway.
const OWNER_BITS: u32 = 0o700;

/// Whether an asynchronous operation would overwrite or remove an inode that has changed since it was
/// acknowledged. After a lost session (`is_replayed`) the state machine checks this for all but `Fallocate`.
pub fn is_overtaken(kv: &dyn Kv, op: &mutation::Op, behind: &v1::Behind, is_replayed: bool) -> bool {
    let target = match op {
        mutation::Op::Fallocate(allocate) => Some(InodeNo(allocate.ino)),
        _ if is_replayed => None,
        mutation::Op::SetAttr(v1::SetAttr { ino, .. })
        | mutation::Op::SetXattr(v1::SetXattr { ino, .. })
        | mutation::Op::RemoveXattr(v1::RemoveXattr { ino, .. }) => Some(InodeNo(*ino)),
        _ => op.describe().unlinked_inode(behind),
    };
    target.and_then(|ino| changed_since(kv, ino, behind)).is_some()
}

/// The later time at which an overtaken change of mode or owner takes effect all the same. The client's
/// next writes are committed, and may rely on it to stay private.
pub fn postponed_to(
    kv: &dyn Kv,
    op: &mutation::Op,
    behind: &v1::Behind,
    previous: Rights,
) -> Option<Timestamp> {
    let mutation::Op::SetAttr(change) = op else { return None };
    let inode = changed_since(kv, InodeNo(change.ino), behind)?;
    if !may_postpone(change, previous, &inode) || widens_acl(kv, change) {
        return None;
    }
    inode.ctime
}

/// Whether a change removes an ACL that grants some user less than the new mode does.
fn widens_acl(kv: &dyn Kv, change: &v1::SetAttr) -> bool {
    let (Some(mode), true) = (change.mode, change.removes_acl) else { return false };
    let Ok(Some(acls)) = state::acls_of(kv, InodeNo(change.ino)) else { return true };
    !Acl::parse(&acls.access).is_ok_and(|acl| acl.is_none_or(|acl| acl.covers(mode)))
}

fn changed_since(kv: &dyn Kv, ino: InodeNo, behind: &v1::Behind) -> Option<Attr> {
    let inode = state::attr(kv, ino).ok()??;
    (inode.ctime?.key() > behind.made?.key()).then_some(inode)
}

/// A wider mode may not: the other client's data may rely on the narrower one.
fn may_postpone(change: &v1::SetAttr, previous: Rights, inode: &Attr) -> bool {
    let v1::SetAttr { ino, mode, uid, gid, kill_priv, removes_acl, .. } = *change;
    let sets_only_rights =
        *change == v1::SetAttr { ino, mode, uid, gid, kill_priv, removes_acl, ..v1::SetAttr::default() };
    let rights_are_unchanged = previous == Rights { mode: inode.mode, uid: inode.uid, gid: inode.gid };
    let widens_mode = mode.is_some_and(|mode| mode & 0o6777 & !(inode.mode | OWNER_BITS) != 0);
    sets_only_rights && rights_are_unchanged && !widens_mode
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_undisputed_change_of_rights_that_widens_no_mode_is_postponed() {
        let inode = Attr { mode: 0o644, ..Attr::default() };
        let previous = Rights { mode: 0o644, uid: 0, gid: 0 };
        let chmod = |mode| v1::SetAttr { mode: Some(mode), ..v1::SetAttr::default() };
        let may = |change| may_postpone(&change, previous, &inode);

        assert_eq!([0o600, 0o700, 0o664, 0o4644].map(chmod).map(may), [true, true, false, false]);
        assert!(may(v1::SetAttr { gid: Some(7), ..v1::SetAttr::default() }));
        assert!(!may(v1::SetAttr { size: Some(0), ..chmod(0o600) }));
        assert!(!may_postpone(&chmod(0o600), previous, &Attr { mode: 0o640, ..inode }));
    }
}
