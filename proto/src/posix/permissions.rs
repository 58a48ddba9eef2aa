//! Permission checks by mode and ACL. The state machine decides with [`Attr::permits`]. A client acts by
//! itself only where [`Permissions`] is certain that the state machine will agree.

use super::acl::{Acl, Acls, Verdict};
use super::attr::{CAPABILITY, FLAG_IMMUTABLE, POLICY_PREFIX, STICKY};
use super::capabilities::Capability;
use super::credentials::{GROUP_EXEC, SET_GID, SET_UID};
use crate::limits::XATTR_NAME_MAX;
use crate::v1::{Attr, Cred, Kind};
use std::borrow::Cow;
use std::sync::Arc;

/// Bits of a permission mask, as in access(2).
pub const READ: u32 = 4;
pub const WRITE: u32 = 2;
pub const EXEC: u32 = 1;

const ANY_EXEC: u32 = 0o111;

impl Attr {
    /// Whether [`Attr::permits`] may need the access ACL for this caller. As in Linux, an empty mask turns the
    /// ACL off.
    #[must_use]
    pub fn consults_acl(&self, cred: &Cred) -> bool {
        self.has_acl
            && self.mode & 0o070 != 0
            && cred.uid != self.uid
            && !cred.is_capable(Capability::DacOverride, self)
    }

    /// Whether mode and ACL let the caller do all of `mask` (`generic_permission` of the kernel). `acl`: the
    /// access ACL, if [`Attr::consults_acl`].
    #[must_use]
    pub fn permits(&self, cred: &Cred, mask: u32, acl: Option<&Acl>) -> bool {
        let is_dir = self.kind() == Kind::Dir;
        if cred.is_capable(Capability::DacOverride, self) {
            // Everything except executing a file without any execute bit.
            return is_dir || mask & EXEC == 0 || self.mode & ANY_EXEC != 0;
        }

        let only_reads = if is_dir { mask & WRITE == 0 } else { mask == READ };
        if only_reads && cred.is_capable(Capability::DacReadSearch, self) {
            return true;
        }

        let granted = match acl {
            _ if cred.uid == self.uid => self.mode >> 6,
            Some(acl) => return acl.check(cred, self, mask) == Verdict::Granted,
            None if cred.in_group(self.gid) => self.mode >> 3,
            None => self.mode,
        };
        granted & mask == mask
    }

    /// Whether this directory's sticky bit keeps the caller from removing the entry of `victim`.
    #[must_use]
    pub fn is_sticky_for(&self, cred: &Cred, victim: &Self) -> bool {
        self.mode & STICKY != 0 && !cred.owns_or_capable(victim) && cred.uid != self.uid
    }

    /// Whether `fs.protected_hardlinks` lets a user who may read and write it, but does not own it, link it.
    #[must_use]
    pub fn is_safe_to_link(&self) -> bool {
        let runs_as_group = self.mode & (SET_GID | GROUP_EXEC) == SET_GID | GROUP_EXEC;
        self.kind() == Kind::File && self.mode & SET_UID == 0 && !runs_as_group
    }
}

/// An inode's attributes, with its ACLs if they are known. Where a check returns false, only the leader can
/// decide.
#[derive(Clone, Debug)]
pub struct Permissions {
    pub attr: Attr,
    /// They may predate a chmod or the removal of an ACL, which `attr` shows.
    pub acls: Option<Arc<Acls>>,
}

impl From<Attr> for Permissions {
    fn from(attr: Attr) -> Self {
        Self { attr, acls: None }
    }
}

impl Permissions {
    /// Whether the inode has an ACL that is not known.
    #[must_use]
    pub fn lacks_acls(&self) -> bool {
        let acls = self.acls.as_deref();
        let lacks_access = self.attr.has_acl && acls.is_none_or(|acls| acls.access.is_none());
        lacks_access || (self.attr.has_default_acl && self.default_acl().is_none())
    }

    /// The access ACL, if there is one and it is known.
    #[must_use]
    pub fn access_acl(&self) -> Option<Cow<'_, Acl>> {
        if !self.attr.has_acl {
            return None;
        }

        let mut acl = Cow::Borrowed(self.acls.as_ref()?.access.as_ref()?);
        if acl.mode() != self.attr.mode & 0o777 {
            acl.to_mut().chmod(self.attr.mode);
        }
        Some(acl)
    }

    /// The same for the default ACL.
    #[must_use]
    pub fn default_acl(&self) -> Option<&Acl> {
        if self.attr.has_default_acl { self.acls.as_ref()?.default.as_ref() } else { None }
    }

    /// Whether the caller may certainly do all of `mask`.
    #[must_use]
    pub fn allows(&self, cred: &Cred, mask: u32) -> bool {
        if mask & WRITE != 0 && self.attr.flags & FLAG_IMMUTABLE != 0 {
            return false;
        }
        if !self.attr.consults_acl(cred) {
            return self.attr.permits(cred, mask, None);
        }
        self.access_acl().is_some_and(|acl| self.attr.permits(cred, mask, Some(&acl)))
    }

    /// Whether the caller may look names up in this directory.
    #[must_use]
    pub fn lets_search(&self, cred: &Cred) -> bool {
        self.attr.kind() == Kind::Dir && self.allows(cred, EXEC)
    }

    /// The same for a listing with attributes. The leader checks the two rights apart, and two groups of an
    /// ACL may grant one each.
    #[must_use]
    pub fn lets_list(&self, cred: &Cred) -> bool {
        self.lets_search(cred) && self.allows(cred, READ)
    }

    /// Whether the caller may read this file.
    #[must_use]
    pub fn lets_read(&self, cred: &Cred) -> bool {
        self.attr.kind() == Kind::File && self.allows(cred, READ)
    }

    /// Whether the caller may write this file anywhere.
    #[must_use]
    pub fn lets_write(&self, cred: &Cred) -> bool {
        self.attr.kind() == Kind::File && self.attr.flags == 0 && self.allows(cred, WRITE)
    }

    /// Whether the caller may add names to this directory, and remove those that its sticky bit does not
    /// protect.
    #[must_use]
    pub fn lets_change_names(&self, cred: &Cred) -> bool {
        let is_plain = self.attr.nlink > 0 && self.attr.flags == 0;
        is_plain && self.lets_search(cred) && self.allows(cred, WRITE | EXEC)
    }

    /// Whether the caller may give this inode another name.
    #[must_use]
    pub fn lets_link(&self, cred: &Cred) -> bool {
        let may_use = self.attr.is_safe_to_link() && self.allows(cred, READ | WRITE);
        self.attr.kind() != Kind::Dir && (may_use || cred.owns_or_capable(&self.attr))
    }

    /// Whether the caller may set and remove an extended attribute of this name, of which nothing else
    /// follows.
    #[must_use]
    pub fn lets_label(&self, cred: &Cred, name: &[u8]) -> bool {
        let attr = &self.attr;
        let is_plain = attr.flags == 0 && name.len() <= XATTR_NAME_MAX && !name.contains(&0);
        let Some(dot) = name.iter().position(|byte| *byte == b'.').filter(|dot| dot + 1 < name.len()) else {
            return false;
        };

        let allowed = match (&name[..dot], attr.kind()) {
            (b"user", Kind::File) => self.allows(cred, WRITE),
            (b"user", Kind::Dir) => {
                self.allows(cred, WRITE) && (cred.owns_or_capable(attr) || attr.mode & STICKY == 0)
            }
            (b"trusted" | b"security", _) => cred.is_root(),
            _ => false,
        };
        // Capabilities end with the next write, and `user.dfs.` is about chunks.
        is_plain && allowed && name != CAPABILITY && !name.starts_with(POLICY_PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::posix::acl::{AclEntry, Tag};

    const TEAM: u32 = 2000;

    fn team_dir(mode: u32) -> Permissions {
        let entry = |tag, perm, id| AclEntry { tag, perm, id };
        let unnamed = |tag, perm| entry(tag, perm, u32::MAX);
        let entries = vec![
            unnamed(Tag::UserObj, 7),
            entry(Tag::User, 0, 6),
            unnamed(Tag::GroupObj, 0),
            entry(Tag::Group, 7, TEAM),
            unnamed(Tag::Mask, 7),
            unnamed(Tag::Other, 0),
        ];
        let acls = Acls { access: Acl::from_entries(entries).ok(), default: None };
        let attr = Attr { kind: Kind::Dir.into(), nlink: 2, mode, has_acl: true, ..Attr::default() };
        Permissions { attr, acls: Some(Arc::new(acls)) }
    }

    fn member(uid: u32) -> Cred {
        Cred { uid, gid: uid, groups: vec![TEAM] }
    }

    #[test]
    fn a_known_acl_decides_with_the_current_mode_as_its_mask() {
        assert!(team_dir(0o770).lets_change_names(&member(5)));
        assert!(!team_dir(0o777).lets_search(&member(6)), "a named user has less than the others");
        assert!(team_dir(0o750).lets_list(&member(5)) && !team_dir(0o750).lets_change_names(&member(5)));
        assert!(team_dir(0o701).lets_search(&member(6)), "an empty mask");
    }

    #[test]
    fn an_unknown_acl_allows_nothing_that_it_could_forbid() {
        let unknown = Permissions::from(team_dir(0o777).attr);
        assert!(unknown.lacks_acls() && !unknown.lets_search(&member(5)));
        assert!(unknown.lets_change_names(&Cred::default()));
    }

    #[test]
    fn a_removed_acl_grants_nothing() {
        let mut dir = team_dir(0o770);
        dir.attr.has_acl = false;
        assert!(!dir.lacks_acls() && !dir.lets_search(&member(5)));
    }
}
