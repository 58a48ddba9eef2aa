//! Buffered attribute changes: attributes set on a file with uncommitted data go to the master in the same
//! commit. This serves archive extraction, which writes a file, sets its times, owner and mode, and closes
//! it. No I/O.

use super::RunNo;
use dfs_proto::posix::capabilities::Capability;
use dfs_proto::posix::credentials::{PRIVILEGED, SET_GID};
use dfs_proto::v1::{Attr, Cred, SetAttr, Timestamp};

/// The attributes that a commit can set along with its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttrSet {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: Option<Timestamp>,
    pub mtime: Option<Timestamp>,
}

impl AttrSet {
    /// The attributes that `change` sets at time `now`. None: it also changes something that cannot go with a
    /// commit.
    #[must_use]
    pub fn of(change: &SetAttr, now: Timestamp) -> Option<Self> {
        let SetAttr { mode, uid, gid, atime, mtime, atime_now, mtime_now, .. } = *change;
        let only = Self { mode, uid, gid, atime, mtime };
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
        let Self { mode, uid, gid, atime, mtime } = self;
        SetAttr { mode, uid, gid, atime, mtime, ..SetAttr::default() }
    }

    /// Whether the master is certain to allow the change, and the client can predict its result.
    #[must_use]
    pub fn is_certain(self, cred: &Cred, attr: &Attr) -> bool {
        let chowns = self.uid.is_some() || self.gid.is_some();
        let plain = attr.flags == 0 && !attr.has_acl && !attr.has_capability;
        // A chown clears suid and sgid, so the order of the merged changes would matter.
        let settled = !chowns || attr.mode & PRIVILEGED == 0;
        // The master checks merged changes against the old owner, so no step may depend on an earlier chown.
        let capable = cred.is_capable_of_chown(attr, self.uid, self.gid)
            && [Capability::Fowner, Capability::Fsetid].into_iter().all(|each| cred.is_capable(each, attr));
        let allowed =
            capable || (cred.uid == attr.uid && !chowns && self.mode.is_none_or(|mode| mode & SET_GID == 0));
        plain && settled && allowed
    }

    /// Merges a later change into this one.
    pub fn then(&mut self, later: Self) {
        self.mode = later.mode.or(self.mode);
        self.uid = later.uid.or(self.uid);
        self.gid = later.gid.or(self.gid);
        self.atime = later.atime.or(self.atime);
        self.mtime = later.mtime.or(self.mtime);
    }

    /// Applies the change to `attr`.
    pub fn show(self, attr: &mut Attr) {
        attr.mode = self.mode.unwrap_or(attr.mode);
        attr.uid = self.uid.unwrap_or(attr.uid);
        attr.gid = self.gid.unwrap_or(attr.gid);
        attr.atime = self.atime.or(attr.atime);
        attr.mtime = self.mtime.or(attr.mtime);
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
        let chown = AttrSet { uid: Some(5), ..AttrSet::default() };
        assert!(set.is_certain(&owner, &file) && set.is_certain(&Cred::default(), &file));
        assert!(!set.is_certain(&Cred { uid: 6, ..owner.clone() }, &file));
        assert!(!set.is_certain(&owner, &Attr { has_acl: true, ..file }));
        assert!(!set.is_certain(&Cred::default(), &Attr { flags: 16, ..file }));
        assert!(!AttrSet { mode: Some(0o2755), ..set }.is_certain(&owner, &file));
        assert!(!chown.is_certain(&owner, &file) && chown.is_certain(&Cred::default(), &file));
        assert!(!chown.is_certain(&Cred::default(), &Attr { mode: 0o4755, ..file }));
    }
}
