//! Caller credentials, root squashing, and the mode bits whose handling depends on the caller.

use super::capabilities::Capability;
use crate::v1::{Attr, Cred};

pub const SET_UID: u32 = 0o4000;
pub const SET_GID: u32 = 0o2000;
pub const GROUP_EXEC: u32 = 0o010;
/// The bits that writes and chowns by others end.
pub const PRIVILEGED: u32 = SET_UID | SET_GID;

impl Cred {
    /// The number that users and groups without rights have.
    pub const NOBODY: u32 = 65_534;

    /// The credentials of an unprivileged user.
    #[must_use]
    pub fn nobody() -> Self {
        Self { uid: Self::NOBODY, gid: Self::NOBODY, groups: Vec::new() }
    }

    /// These credentials after root squashing (`root_squash`): no user or group id is 0, and there are no
    /// capabilities.
    #[must_use]
    pub fn squashed(mut self) -> Self {
        self = self.without_capabilities();
        for id in [&mut self.uid, &mut self.gid].into_iter().chain(&mut self.groups) {
            *id = if *id == 0 { Self::NOBODY } else { *id };
        }
        self
    }

    /// Uid 0 has every capability.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    #[must_use]
    pub fn in_group(&self, gid: u32) -> bool {
        // At feature level 1 the separator of the capabilities is a group like any other.
        let groups = if gid == u32::MAX { &self.groups[..] } else { self.supplementary_groups() };
        self.gid == gid || groups.contains(&gid)
    }

    /// Whether the caller may keep or set the set-group-id bit of an inode (`in_group_or_capable` of the
    /// kernel).
    #[must_use]
    pub fn in_group_or_capable(&self, attr: &Attr) -> bool {
        self.in_group(attr.gid) || self.is_capable(Capability::Fsetid, attr)
    }

    /// Whether the caller owns an inode or has `CAP_FOWNER` over it.
    #[must_use]
    pub fn owns_or_capable(&self, attr: &Attr) -> bool {
        self.uid == attr.uid || self.is_capable(Capability::Fowner, attr)
    }

    /// The mode of an inode after a write or chown by this caller. Unlike [`Cred::end_privileges`], it
    /// considers capabilities.
    #[must_use]
    pub fn mode_without_privileges(&self, attr: &Attr) -> u32 {
        without_privileges(attr.mode, self.in_group_or_capable(attr))
    }

    /// A mode, of a file of the group `gid`, without the bits that a write or chown by this caller ends
    /// (`setattr_should_drop_suidgid` of the kernel).
    #[must_use]
    pub fn end_privileges(&self, mode: u32, gid: u32) -> u32 {
        without_privileges(mode, self.is_root() || self.in_group(gid))
    }
}

fn without_privileges(mode: u32, member: bool) -> u32 {
    // Without execute permission for the group the bit means mandatory locking: members may keep it.
    let set_gid = if mode & GROUP_EXEC != 0 || !member { SET_GID } else { 0 };
    mode & !SET_UID & !set_gid
}
