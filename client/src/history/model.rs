//! The attributes that a restore gives an inode: those of its source, unless they open what is closed now.
//! No I/O.

use super::diff::is_same_inode;
use super::exposure::{Permissions, READ, SEARCH, WRITE};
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

/// The right to execute a file opens nothing.
pub(super) fn rights_on(attr: &Attr) -> &'static [u32] {
    if is_dir(attr) { &[READ, WRITE, SEARCH] } else { &[READ, WRITE] }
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

    fn opens(&self, live: &Self) -> bool {
        let rights = rights_on(&self.attr);
        let opens_new_files = match (self.inherited(), live.inherited()) {
            (Some(own), Some(present)) => own.exceed(&present, rights),
            (own, present) => own.is_some() != present.is_some(),
        };
        let loses_sticky_bit = is_dir(&self.attr) && live.attr.mode & !self.attr.mode & STICKY != 0;

        opens_new_files || loses_sticky_bit || self.permissions().exceed(&live.permissions(), rights)
    }

    /// What to restore in place of `live`. None: its own permissions open nothing.
    ///
    /// The present owner, group and ACLs stay, with the mode bits that both have. Another user's file of the
    /// same name does not get this one's content, and only limits its mode.
    pub fn kept_closed(&self, live: &Self) -> Option<Self> {
        let has_permissions = self.attr.kind == live.attr.kind && self.attr.kind() != Kind::Symlink;
        if !has_permissions || !self.opens(live) {
            return None;
        }

        let rights = rights_on(&self.attr);
        let is_same = is_same_inode(&self.attr, &live.attr);
        let has_same_owner = self.attr.uid == live.attr.uid;
        let mut closed = self.clone();
        if is_same || has_same_owner {
            closed.take_access_of(live);
        }

        closed.chmod(closed.permissions().mode_within(&live.permissions(), rights));

        // As after an earlier restore: its users have this content already.
        let is_clone =
            has_same_owner && (self.attr.size, self.attr.mtime) == (live.attr.size, live.attr.mtime);
        if !is_same && !is_clone {
            closed.chmod(closed.permissions().mode_within(&self.permissions(), rights));
        }
        (closed != *self).then_some(closed)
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

    /// The inode number, the owner, the group and the mode.
    type File = (u64, u32, u32, u32);

    fn restored(source: File, live: File) -> Option<(u32, u32, u32)> {
        let [source, live] = [source, live].map(|(ino, uid, gid, mode)| Model {
            attr: Attr { ino, uid, gid, mode, size: ino, kind: Kind::File.into(), ..Attr::default() },
            xattrs: BTreeMap::new(),
        });
        source.kept_closed(&live).map(|Model { attr, .. }| (attr.uid, attr.gid, attr.mode))
    }

    #[test]
    fn narrower_permissions_and_the_owners_own_rights_return() {
        assert_eq!(restored((5, 1, 1, 0o600), (5, 1, 2, 0o666)), None);
        assert_eq!(restored((5, 1, 1, 0o4755), (5, 1, 1, 0o444)), None);
    }

    #[test]
    fn what_was_closed_since_stays_closed() {
        assert_eq!(restored((5, 1, 1, 0o644), (5, 1, 1, 0o060)), Some((1, 1, 0o640)));
        assert_eq!(restored((5, 1, 1, 0o4660), (5, 2, 3, 0o660)), Some((2, 3, 0o660)));
    }

    #[test]
    fn the_users_of_another_file_do_not_get_the_old_content() {
        assert_eq!(restored((5, 1, 1, 0o644), (6, 2, 2, 0o600)), Some((1, 1, 0o600)));
        assert_eq!(restored((5, 1, 1, 0o660), (6, 1, 2, 0o660)), Some((1, 2, 0o600)));
    }
}
