//! Whether a restore would let a user in who was kept out. No I/O.
//!
//! Permissions are compared by trying them: the users differ only in which of the named users and groups they
//! are, so a few of them stand for all.

use dfs_proto::posix::acl::{Acl, Tag, Verdict};
use dfs_proto::v1::{Attr, ClosedAncestor, Cred};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const READ: u32 = 4;
pub(super) const WRITE: u32 = 2;
pub(super) const SEARCH: u32 = 1;

/// Stands for each user and group that no permission names. No inode can have it.
const UNNAMED: u32 = u32::MAX;
const GROUP_BITS: u32 = 0o070;
const OTHER_BITS: u32 = 0o007;

/// Who may do what with one inode.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Permissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    acl: Option<Acl>,
}

impl From<&ClosedAncestor> for Permissions {
    fn from(dir: &ClosedAncestor) -> Self {
        Self::new(&Attr { uid: dir.uid, gid: dir.gid, mode: dir.mode, ..Attr::default() }, &dir.acl)
    }
}

impl Permissions {
    /// `acl`: the value of its xattr, or nothing.
    pub fn new(attr: &Attr, acl: &[u8]) -> Self {
        Self { uid: attr.uid, gid: attr.gid, mode: attr.mode, acl: Acl::parse(acl).ok().flatten() }
    }

    /// The same after a chmod.
    pub fn with_mode(&self, mode: u32) -> Self {
        let mut changed = Self { mode, ..self.clone() };
        if let Some(acl) = &mut changed.acl {
            acl.chmod(mode);
        }
        changed
    }

    /// The owner has every right, because it can change the mode.
    fn grants(&self, user: &Cred, right: u32) -> bool {
        if user.uid == self.uid {
            return true;
        }

        if let Some(acl) = &self.acl
            && self.mode & GROUP_BITS != 0
        {
            let owner = Attr { uid: self.uid, gid: self.gid, ..Attr::default() };
            return matches!(acl.check(user, &owner, right), Verdict::Granted);
        }
        let class = if user.gid == self.gid || user.groups.contains(&self.gid) { 3 } else { 0 };
        self.mode >> class & right != 0
    }

    /// Whether they give some user one of these rights that `limit` denies.
    pub fn exceed(&self, limit: &Self, rights: &[u32]) -> bool {
        let gains =
            |user: &Cred| rights.iter().any(|right| self.grants(user, *right) && !limit.grants(user, *right));
        self != limit && typical_users([self, limit]).iter().any(gains)
    }

    /// Whether they give a user this right, whichever groups it is in.
    pub fn surely_grant(&self, uid: u32, right: u32) -> bool {
        let users = typical_users([self, &Self { uid, ..self.clone() }]);
        users.iter().filter(|user| user.uid == uid).all(|user| self.grants(user, right))
    }

    /// Their mode, without as many classes as it takes to stay within `limit`. Their owner is not judged.
    pub fn mode_within(&self, limit: &Self, rights: &[u32]) -> u32 {
        let limit = Self { uid: self.uid, ..limit.clone() };
        let common = self.mode & (limit.mode | !(GROUP_BITS | OTHER_BITS));
        let private = self.mode & !(GROUP_BITS | OTHER_BITS);
        let group_as_others = common & (!GROUP_BITS | (common & OTHER_BITS) << 3);

        let choices = [self.mode, common, group_as_others, common & !GROUP_BITS, common & !OTHER_BITS];
        choices.into_iter().find(|mode| !self.with_mode(*mode).exceed(&limit, rights)).unwrap_or(private)
    }

    /// Their mode, without the classes that let a user in who passes `guards`, and not `former`. Their owner is
    /// not judged.
    pub fn mode_behind(&self, guards: &Guards, former: &Guards, rights: &[u32]) -> u32 {
        if former.0.iter().all(|dir| guards.0.contains(dir)) {
            return self.mode;
        }

        let mut kept_out = typical_users(guards.0.iter().chain(former.0.iter()).chain([self]));
        kept_out.retain(|user| user.uid != self.uid && guards.admit(user) && !former.admit(user));

        let is_closed = |mode: &u32| {
            let changed = self.with_mode(*mode);
            !kept_out.iter().any(|user| rights.iter().any(|right| changed.grants(user, *right)))
        };
        let choices = [self.mode, self.mode & !OTHER_BITS, self.mode & !GROUP_BITS];
        choices.into_iter().find(is_closed).unwrap_or(self.mode & !(GROUP_BITS | OTHER_BITS))
    }

    /// Whether they give one of these rights to a user who passes `guards`, and not `present`. That may be their
    /// owner.
    pub fn admit_more_behind(&self, guards: &Guards, present: &Guards, rights: &[u32]) -> bool {
        let users = typical_users(guards.0.iter().chain(present.0.iter()).chain([self]));
        let mut kept_out = users.iter().filter(|user| guards.admit(user) && !present.admit(user));
        kept_out.any(|user| rights.iter().any(|right| self.grants(user, *right)))
    }
}

/// The directories above a name that keep some user out.
#[derive(Clone, Debug, Default)]
pub(super) struct Guards(Arc<[Permissions]>);

impl Guards {
    /// They admit only root.
    pub fn closed() -> Self {
        Self::default().with(Permissions { uid: 0, gid: 0, mode: 0o700, acl: None })
    }

    /// The same with one more directory.
    pub fn with(&self, dir: Permissions) -> Self {
        let search_by_all = SEARCH << 3 | SEARCH;
        if dir.acl.is_none() && dir.mode & search_by_all == search_by_all {
            return self.clone();
        }
        Self(self.0.iter().cloned().chain([dir]).collect())
    }

    fn admit(&self, user: &Cred) -> bool {
        self.0.iter().all(|dir| dir.grants(user, SEARCH))
    }
}

/// One user for each named one and for all others, in none, one, all but one, and all of the named groups.
/// Root is left out.
fn typical_users<'p>(all: impl IntoIterator<Item = &'p Permissions>) -> Vec<Cred> {
    let mut uids = BTreeSet::from([UNNAMED]);
    let mut gids = BTreeSet::new();
    for permissions in all {
        uids.insert(permissions.uid);
        gids.insert(permissions.gid);
        for entry in permissions.acl.iter().flat_map(Acl::entries) {
            match entry.tag {
                Tag::User => uids.insert(entry.id),
                Tag::Group => gids.insert(entry.id),
                _ => continue,
            };
        }
    }
    uids.remove(&0);

    let mut memberships = BTreeSet::from([Vec::new(), Vec::from_iter(gids.iter().copied())]);
    for gid in &gids {
        memberships.insert(vec![*gid]);
        memberships.insert(gids.iter().copied().filter(|other| other != gid).collect());
    }

    let mut users = Vec::new();
    for uid in uids {
        users.extend(memberships.iter().map(|groups| Cred { uid, gid: UNNAMED, groups: groups.clone() }));
    }
    users
}

/// Whether a user other than `caller` can pass all directories of a path, and could not pass `former`.
pub(super) fn bypasses(path: &[&Permissions], former: &Permissions, caller: u32) -> bool {
    if path.contains(&former) {
        return false;
    }

    let users = typical_users(path.iter().copied().chain([former]));
    let mut kept_out = users.iter().filter(|user| user.uid != caller && !former.grants(user, SEARCH));
    kept_out.any(|user| path.iter().all(|dir| dir.grants(user, SEARCH)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::posix::acl::AclEntry;

    const ALL: &[u32] = &[READ, WRITE, SEARCH];

    fn plain(uid: u32, gid: u32, mode: u32) -> Permissions {
        Permissions { uid, gid, mode, acl: None }
    }

    /// Of user 1 and group 1, with an entry for user 7.
    fn with_entry(mode: u32, perm: u32) -> Permissions {
        let tags =
            [(Tag::UserObj, 7), (Tag::User, perm), (Tag::GroupObj, 5), (Tag::Mask, 7), (Tag::Other, 0)];
        let entries = tags.map(|(tag, perm)| AclEntry { tag, perm, id: 7 });
        Permissions { acl: Some(Acl::from_entries(entries.into()).unwrap()), ..plain(1, 1, 0) }
            .with_mode(mode)
    }

    #[test]
    fn a_mode_an_owner_a_group_or_an_acl_can_let_a_user_in() {
        let limit = plain(1, 1, 0o750);
        for wider in [plain(1, 1, 0o755), plain(2, 1, 0o750), plain(1, 2, 0o750), with_entry(0o750, 5)] {
            assert!(wider.exceed(&limit, ALL), "{wider:?}");
        }
        for narrower in [plain(1, 1, 0o550), plain(0, 1, 0o750), plain(1, 2, 0o700), with_entry(0o750, 0)] {
            assert!(!narrower.exceed(&limit, ALL), "{narrower:?}");
        }
        assert!(plain(1, 1, 0o755).exceed(&with_entry(0o755, 0), ALL));
    }

    #[test]
    fn a_mode_loses_only_what_it_must() {
        assert_eq!(plain(1, 1, 0o2775).mode_within(&plain(1, 1, 0o750), ALL), 0o2750);
        assert_eq!(plain(1, 2, 0o775).mode_within(&plain(1, 1, 0o750), ALL), 0o700);
        assert_eq!(plain(1, 1, 0o664).mode_within(&plain(2, 2, 0o644), &[READ]), 0o664);
        assert_eq!(plain(1, 2, 0o775).mode_within(&plain(1, 1, 0o775), ALL), 0o755);
    }

    #[test]
    fn a_mode_keeps_out_whom_a_directory_has_kept_out() {
        let open = Guards::default().with(plain(0, 0, 0o755));
        let team = open.with(plain(1, 5, 0o750));
        let private = open.with(plain(1, 1, 0o700));
        let mode = |gid, guards, former| plain(1, gid, 0o664).mode_behind(guards, former, &[READ, WRITE]);

        assert_eq!([mode(5, &open, &team), mode(6, &open, &team)], [0o660, 0o600]);
        assert_eq!([mode(5, &team, &private), mode(5, &private, &team)], [0o604, 0o664]);
        assert_eq!(mode(5, &open, &open), 0o664);
    }

    #[test]
    fn a_further_name_can_let_a_user_in() {
        let open = Guards::default();
        let own = open.with(plain(1, 1, 0o700));
        let roots = open.with(plain(0, 0, 0o700));
        let admits = |mode, guards, present| plain(1, 1, mode).admit_more_behind(guards, present, ALL);

        assert!(admits(0o644, &open, &own));
        assert!(admits(0o600, &own, &roots));
        assert!(!admits(0o600, &open, &own));
        assert!(!admits(0o644, &own, &own));
        assert!(!admits(0o644, &roots, &open));
    }

    #[test]
    fn any_directory_of_a_path_can_keep_a_user_out() {
        let open = plain(0, 0, 0o755);
        let private = plain(1, 1, 0o700);
        assert!(bypasses(&[&open, &plain(1, 1, 0o755)], &private, 0));
        assert!(!bypasses(&[&plain(1, 5, 0o500), &open], &private, 0));

        assert!(bypasses(&[&plain(2, 2, 0o700)], &private, 0));
        assert!(!bypasses(&[&plain(2, 2, 0o700)], &private, 2));
        assert!(bypasses(&[&plain(0, 3, 0o750), &plain(0, 4, 0o750)], &plain(0, 5, 0o750), 0));
    }
}
