//! Buffered attribute changes: attributes set on a file with uncommitted data go to the master in the same
//! commit. This serves archive extraction, which writes a file, sets its times, owner and mode, and closes
//! it. No I/O.

use super::RunNo;
use dfs_proto::posix::capabilities::Capability;
use dfs_proto::posix::credentials::{PRIVILEGED, SET_GID};
use dfs_proto::v1::{Attr, Cred, Kind, SetAttr, Timestamp};

/// The attributes that a commit can set along with its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttrSet {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: Option<Timestamp>,
    pub mtime: Option<Timestamp>,
    /// With a mode: the access ACL is removed.
    pub removes_acl: bool,
}

impl AttrSet {
    /// The attributes that `change` sets at time `now`. None: it also changes something that cannot go with a
    /// commit.
    #[must_use]
    pub fn of(change: &SetAttr, now: Timestamp) -> Option<Self> {
        let SetAttr { mode, uid, gid, atime, mtime, atime_now, mtime_now, removes_acl, .. } = *change;
        let only = Self { mode, uid, gid, atime, mtime, removes_acl: removes_acl && mode.is_some() };
        let rest = SetAttr { ino: change.ino, atime_now, mtime_now, ..only.change() };
        let atime = if atime_now { Some(now) } else { atime };
        let mtime = if mtime_now { Some(now) } else { mtime };
        (rest == *change).then_some(Self { atime, mtime, ..only })
    }

    /// Whether it sets a mode, owner or group.
    pub(crate) fn changes_rights(&self) -> bool {
        self.mode.or(self.uid).or(self.gid).is_some()
    }

    /// Converts to the master's request type.
    #[must_use]
    pub fn change(self) -> SetAttr {
        let Self { mode, uid, gid, atime, mtime, removes_acl } = self;
        SetAttr { mode, uid, gid, atime, mtime, removes_acl, ..SetAttr::default() }
    }

    /// The change as the master applies it, if the master is certain to allow it and the client can predict
    /// the result.
    #[must_use]
    pub fn if_certain(self, cred: &Cred, attr: &Attr) -> Option<Self> {
        let is_valid = ![self.uid, self.gid].contains(&Some(u32::MAX))
            && [self.atime, self.mtime].into_iter().flatten().all(|time| time.nanos < 1_000_000_000)
            && (self.mode.is_none() || attr.kind() != Kind::Symlink);
        let is_plain = attr.flags == 0 && !attr.has_capability;
        // A chown clears a file's suid and sgid, so the order of the merged changes would matter.
        let chowns = self.uid.is_some() || self.gid.is_some();
        let is_settled = !chowns || attr.mode & PRIVILEGED == 0 || attr.kind() == Kind::Dir;

        // The master checks merged changes against the old owner, so no step may depend on an earlier chown.
        let is_capable = cred.is_capable_of_chown(attr, self.uid, self.gid)
            && [Capability::Fowner, Capability::Fsetid].into_iter().all(|each| cred.is_capable(each, attr));
        let stays_owner = cred.uid == attr.uid
            && self.uid.is_none_or(|uid| uid == attr.uid)
            && self.gid.is_none_or(|gid| gid == attr.gid || cred.in_group(gid));
        if !is_valid || !is_plain || !is_settled || !(is_capable || stays_owner) {
            return None;
        }

        let mut result = *attr;
        self.show(&mut result);
        let kept = if cred.in_group_or_capable(&result) { 0o7777 } else { 0o7777 & !SET_GID };
        Some(Self { mode: self.mode.map(|mode| mode & kept), ..self })
    }

    /// Merges a later change into this one.
    pub fn then(&mut self, later: Self) {
        self.mode = later.mode.or(self.mode);
        self.uid = later.uid.or(self.uid);
        self.gid = later.gid.or(self.gid);
        self.atime = later.atime.or(self.atime);
        self.mtime = later.mtime.or(self.mtime);
        self.removes_acl |= later.removes_acl;
    }

    /// Applies the change to `attr`.
    pub fn show(self, attr: &mut Attr) {
        attr.mode = self.mode.unwrap_or(attr.mode);
        attr.uid = self.uid.unwrap_or(attr.uid);
        attr.gid = self.gid.unwrap_or(attr.gid);
        attr.atime = self.atime.or(attr.atime);
        attr.mtime = self.mtime.or(attr.mtime);
        attr.has_acl &= !self.removes_acl;
    }

    /// Clears the privileged mode bits that were set earlier, because an unprivileged user has written since.
    pub fn kill_priv(&mut self) {
        self.mode = self.mode.map(|mode| mode & !PRIVILEGED);
    }
}

/// Attributes that wait for a commit.
#[derive(Clone, Debug)]
pub struct PendingAttrs {
    /// Its position among the inode's runs. Earlier runs are committed before it or with it.
    pub run: RunNo,
    /// The credentials of the caller that set them.
    pub cred: Cred,
    pub set: AttrSet,
    /// When it was set last, in the master's time.
    pub ctime: Timestamp,
}

impl PendingAttrs {
    /// Merges a later change into this one and takes its position.
    pub fn then(&mut self, later: &Self) {
        self.run = later.run;
        self.set.then(later.set);
        self.ctime = later.ctime;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_certain_waits_for_the_bytes() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let change = SetAttr { ino: 7, mode: Some(0o644), mtime: Some(at(1)), ..SetAttr::default() };
        let set = AttrSet::of(&change, at(2)).unwrap();
        assert_eq!((set.mode, set.mtime, set.uid), (Some(0o644), Some(at(1)), None));

        for other in [
            SetAttr { size: Some(0), ..change },
            SetAttr { kill_priv: true, ..change },
            SetAttr { flags: Some(0), ..change },
            SetAttr { replicas: Some(2), ..change },
        ] {
            assert_eq!(AttrSet::of(&other, at(2)), None);
        }

        let touch = SetAttr { mtime: None, mtime_now: true, ..change };
        assert_eq!(AttrSet::of(&touch, at(2)), Some(AttrSet { mtime: Some(at(2)), ..set }));
        let owner = Cred { uid: 5, gid: 5, ..Cred::default() };
        let file = Attr { uid: 5, gid: 5, mode: 0o600, ..Attr::default() };
        let is_certain = |set: AttrSet, cred: &Cred, attr: &Attr| set.if_certain(cred, attr) == Some(set);
        let root = Cred::default();
        assert!(is_certain(set, &owner, &file) && is_certain(set, &root, &file));
        assert!(!is_certain(set, &Cred { uid: 6, ..owner.clone() }, &file));
        assert!(is_certain(set, &owner, &Attr { has_acl: true, ..file }));
        assert!(!is_certain(set, &root, &Attr { flags: 16, ..file }));

        let chown = |uid, gid| AttrSet { uid: Some(uid), gid: Some(gid), ..AttrSet::default() };
        assert!(is_certain(chown(5, 5), &owner, &Attr { gid: 9, ..file }));
        assert!(!is_certain(chown(6, 5), &owner, &file) && !is_certain(chown(5, 6), &owner, &file));
        assert!(is_certain(chown(6, 6), &root, &file));
        assert!(!is_certain(chown(5, 5), &root, &Attr { mode: 0o4755, ..file }));
        assert!(is_certain(chown(5, 5), &owner, &Attr { mode: 0o2755, kind: Kind::Dir.into(), ..file }));

        let set_gid = AttrSet { mode: Some(0o2755), ..set };
        assert!(is_certain(set_gid, &owner, &file));
        assert_eq!(
            set_gid.if_certain(&owner, &Attr { gid: 9, ..file }).and_then(|set| set.mode),
            Some(0o755)
        );
    }
}
