//! The attributes that a restore gives an inode: those of its source, unless they open what is closed now.
//! No I/O.

use super::exposure::{Guards, Permissions, READ, SEARCH, WRITE};
use super::is_dir;
use bytes::Bytes;
use dfs_proto::posix::acl;
use dfs_proto::posix::attr::STICKY;
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::v1::{Attr, Kind};
use std::collections::BTreeMap;

/// An inode's attributes and xattrs.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Model {
    pub attr: Attr,
    pub xattrs: BTreeMap<Bytes, Bytes>,
}

/// What a live inode is to the one that is restored in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// A file whose users have the restored content already.
    SameContent,
    /// The same inode, whose present owner could read the restored content.
    Successor,
    Other,
}

/// The right to execute a file opens nothing, unless it then runs as its owner or its group.
pub(super) fn rights_on(attr: &Attr) -> &'static [u32] {
    if is_dir(attr) || attr.mode & PRIVILEGED != 0 { &[READ, WRITE, SEARCH] } else { &[READ, WRITE] }
}

impl Model {
    pub fn permissions(&self) -> Permissions {
        Permissions::new(&self.attr, self.xattrs.get(acl::ACCESS).map_or(&[], |value| &value[..]))
    }

    /// What its default ACL grants on a new file.
    fn inherited(&self) -> Option<Permissions> {
        let value = self.xattrs.get(acl::DEFAULT)?;
        let mode = acl::Acl::parse(value).ok().flatten()?.mode();
        Some(Permissions::new(&Attr { mode, ..self.attr }, value))
    }

    /// Whether a user could read its content, or its entries.
    pub fn was_open_to(&self, uid: u32) -> bool {
        let permissions = self.permissions();
        permissions.surely_grant(uid, READ) && (!is_dir(&self.attr) || permissions.surely_grant(uid, SEARCH))
    }

    /// Whether it lets a user in whom `live` keeps out.
    pub fn opens(&self, live: &Self) -> bool {
        if self.attr.kind != live.attr.kind || self.attr.kind() == Kind::Symlink {
            return false;
        }

        let rights = rights_on(&self.attr);
        let opens_new_files = match (self.inherited(), live.inherited()) {
            (Some(own), Some(present)) => own.exceed(&present, rights),
            (own, present) => own.is_some() != present.is_some(),
        };

        // The owner of a sticky directory may remove the files of others too.
        let gains_owner = self.attr.uid != live.attr.uid && self.attr.uid != 0;
        let is_sticky = is_dir(&self.attr) && live.attr.mode & STICKY != 0;
        let ends_stickiness = is_sticky && (self.attr.mode & STICKY == 0 || gains_owner);
        let regains_privilege = !is_dir(&self.attr) && self.attr.mode & !live.attr.mode & PRIVILEGED != 0;

        opens_new_files
            || ends_stickiness
            || regains_privilege
            || self.permissions().exceed(&live.permissions(), rights)
    }

    /// What to restore in place of `live`, which it [opens](Self::opens).
    ///
    /// The present owner, group and ACLs stay, with the mode bits that both have. Another user's file does not
    /// get this one's content, and only limits its mode. Nor do the other users of `live` gain that content.
    pub fn kept_closed(&self, live: &Self, relation: Relation) -> Self {
        let rights = rights_on(&self.attr);
        let mut closed = self.clone();
        if relation != Relation::Other || self.attr.uid == live.attr.uid {
            closed.take_access_of(live);
        }

        if !is_dir(&self.attr) {
            closed.attr.mode &= live.attr.mode | !PRIVILEGED;
        }
        closed.chmod(closed.permissions().mode_within(&live.permissions(), rights));
        if relation != Relation::SameContent {
            closed.chmod(closed.permissions().mode_within(&self.permissions(), rights));
        }
        closed
    }

    /// What to restore behind `guards`, so that it admits no user who can get to none of `places`.
    pub fn kept_behind(&self, guards: &Guards, places: &[Guards]) -> Self {
        let permissions = self.permissions();
        let modes = places.iter().map(|place| permissions.mode_behind(guards, place, rights_on(&self.attr)));

        let mut closed = self.clone();
        if let Some(mode) = modes.reduce(|one, other| one | other)
            && mode != self.attr.mode
            && self.attr.kind() != Kind::Symlink
        {
            closed.chmod(mode);
        }
        closed
    }

    fn take_access_of(&mut self, live: &Self) {
        let mut mode = self.attr.mode & (live.attr.mode | !0o077);
        if is_dir(&self.attr) {
            mode |= live.attr.mode & STICKY;
        } else if (self.attr.uid, self.attr.gid) != (live.attr.uid, live.attr.gid) {
            mode &= !PRIVILEGED;
        }

        self.attr.uid = live.attr.uid;
        self.attr.gid = live.attr.gid;
        for name in [acl::ACCESS, acl::DEFAULT] {
            self.xattrs.remove(name);
            self.xattrs.extend(live.xattrs.get(name).map(|value| (Bytes::from_static(name), value.clone())));
        }
        self.chmod(mode);
    }

    fn chmod(&mut self, mode: u32) {
        self.attr.mode = mode;
        if let Some(value) = self.xattrs.get_mut(acl::ACCESS)
            && let Ok(Some(mut list)) = acl::Acl::parse(value)
        {
            list.chmod(mode);
            *value = list.encode().into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The owner, the group and the mode.
    type File = (u32, u32, u32);

    fn model((uid, gid, mode): File) -> Model {
        Model {
            attr: Attr { uid, gid, mode, kind: Kind::File.into(), ..Attr::default() },
            xattrs: BTreeMap::new(),
        }
    }

    fn restored(source: File, live: File, relation: Relation) -> File {
        let Model { attr, .. } = model(source).kept_closed(&model(live), relation);
        (attr.uid, attr.gid, attr.mode)
    }

    #[test]
    fn narrower_permissions_and_the_owners_own_rights_return() {
        assert!(!model((1, 1, 0o600)).opens(&model((1, 2, 0o666))));
        assert!(!model((1, 1, 0o755)).opens(&model((1, 1, 0o444))));
    }

    #[test]
    fn a_program_does_not_run_as_its_owner_again() {
        for live in [(0, 0, 0o755), (0, 0, 0o4744)] {
            assert!(model((0, 0, 0o4755)).opens(&model(live)));
            assert_eq!(restored((0, 0, 0o4755), live, Relation::SameContent), live);
        }
    }

    #[test]
    fn a_sticky_directory_does_not_return_to_its_former_owner() {
        let dir = |uid| {
            let file = model((uid, 0, 0o1777));
            Model { attr: Attr { kind: Kind::Dir.into(), ..file.attr }, ..file }
        };
        assert!(dir(1).opens(&dir(0)) && !dir(1).opens(&dir(1)));
    }

    #[test]
    fn what_was_closed_since_stays_closed() {
        assert_eq!(restored((1, 1, 0o644), (1, 1, 0o060), Relation::Successor), (1, 1, 0o640));
        assert_eq!(restored((1, 1, 0o4660), (2, 3, 0o660), Relation::SameContent), (2, 3, 0o660));
    }

    #[test]
    fn the_users_of_other_content_do_not_get_the_old_one() {
        assert_eq!(restored((1, 1, 0o644), (2, 2, 0o600), Relation::Other), (1, 1, 0o600));
        assert_eq!(restored((1, 1, 0o660), (1, 2, 0o660), Relation::Other), (1, 2, 0o600));
        assert_eq!(restored((1, 1, 0o640), (1, 2, 0o640), Relation::Successor), (1, 2, 0o600));
        assert!(model((1, 1, 0o644)).was_open_to(2));
        assert!(!model((1, 1, 0o604)).was_open_to(2));
    }
}
