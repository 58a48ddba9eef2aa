//! Decides which attributes a copy can have, and in which order it gets them. No I/O.
//!
//! After each step of a plan, the inode grants nothing that neither its old nor its new attributes grant.

use crate::json::NotKept;
use dfs_client::transfer::Access;
use dfs_client::v1::{Cred, Timestamp};
use dfs_proto::posix::acl;
use dfs_proto::posix::attr::{CAPABILITY, FLAG_APPEND, FLAG_IMMUTABLE, FLAG_NOATIME};
use std::collections::BTreeMap;

/// The flags that forbid replacing or removing an inode.
pub const PROTECTING_FLAGS: u32 = FLAG_IMMUTABLE | FLAG_APPEND;
/// The flags that the cluster stores.
pub const STORED_FLAGS: u32 = PROTECTING_FLAGS | FLAG_NOATIME;
/// The kernel gives every file one, and refuses to remove it.
const SELINUX_LABEL: &[u8] = b"security.selinux";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    /// None for a symlink.
    pub mode: Option<u32>,
    pub atime: Timestamp,
    /// None for a new inode, whose times are set whatever they are.
    pub mtime: Option<Timestamp>,
    pub flags: u32,
    /// They include the ACLs and the file capabilities.
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Owner { uid: u32, gid: u32 },
    Mode(u32),
    SetXattr(Vec<u8>, Vec<u8>),
    RemoveXattr(Vec<u8>),
    Times { atime: Timestamp, mtime: Timestamp },
    Flags(u32),
}

impl Attributes {
    pub fn is_protected(&self) -> bool {
        self.flags & PROTECTING_FLAGS != 0
    }

    pub fn access(&self) -> Access {
        let acl = self.xattrs.get(acl::ACCESS).cloned();
        Access { uid: self.uid, gid: self.gid, mode: self.mode.unwrap_or(0), acl }
    }

    /// The mode for a copy that does not get the ACL.
    pub fn mode_without_acl(&self) -> Option<u32> {
        self.mode.map(|mode| Access { mode, ..self.access() }.mode_without_acl())
    }

    /// Gives up what only root could set on an inode that has `current`.
    pub fn limit_to_user(&mut self, user: &Cred, current: &Self) -> Vec<NotKept> {
        let mut lost = Vec::new();
        let gid = if user.in_group(self.gid) { self.gid } else { current.gid };
        if (self.uid, self.gid) != (current.uid, gid) {
            lost.extend(self.accept_owner(current.uid, gid));
        }

        if (self.flags ^ current.flags) & PROTECTING_FLAGS != 0 {
            self.flags = self.flags & !PROTECTING_FLAGS | current.flags & PROTECTING_FLAGS;
            lost.push(NotKept::Flags);
        }

        // The target's own policy labels a user's copy, so another label is no loss.
        self.xattrs.remove(SELINUX_LABEL);
        self.xattrs.retain(|name, value| {
            let needs_root = name.starts_with(b"trusted.") || name.starts_with(b"security.");
            let is_lost = needs_root && current.xattrs.get(name) != Some(value);
            lost.extend(is_lost.then(|| loss_of_xattr(name)));
            !is_lost
        });
        lost
    }

    /// Gives up what a refused step was to set. Nothing: the step was needed to keep others out.
    pub fn give_up(&mut self, step: &Step, current: &Self) -> Vec<NotKept> {
        match step {
            Step::Owner { .. } => self.accept_owner(current.uid, current.gid),
            Step::RemoveXattr(name) if name == acl::ACCESS || name == CAPABILITY => Vec::new(),
            Step::SetXattr(name, _) if name == acl::ACCESS => {
                self.drop_acl();
                vec![NotKept::Acls]
            }
            Step::SetXattr(name, _) => {
                self.xattrs.remove(name);
                vec![loss_of_xattr(name)]
            }
            Step::RemoveXattr(name) => {
                self.xattrs.extend(current.xattrs.get(name).map(|value| (name.clone(), value.clone())));
                vec![loss_of_xattr(name)]
            }
            Step::Mode(_) => {
                // Owner, ACL and capabilities are safe only with their mode.
                *self = Self { atime: self.atime, mtime: self.mtime, ..current.clone() };
                vec![NotKept::Modes]
            }
            Step::Times { .. } => {
                self.mtime = None;
                vec![NotKept::Times]
            }
            Step::Flags(_) if current.is_protected() => Vec::new(),
            Step::Flags(_) => {
                self.flags = current.flags;
                vec![NotKept::Flags]
            }
        }
    }

    /// Takes another owner and group, and drops the rights that were meant for the original ones.
    fn accept_owner(&mut self, uid: u32, gid: u32) -> Vec<NotKept> {
        let mut lost = vec![NotKept::Owners];
        if uid != self.uid {
            self.mode = self.mode.map(|mode| mode & !libc::S_ISUID);
        }

        if gid != self.gid {
            lost.extend(self.xattrs.contains_key(acl::ACCESS).then_some(NotKept::Acls));
            self.drop_acl();
            // Users move between "group" and "others" in both directions.
            self.mode = self.mode.map(|mode| {
                let common = mode & (mode >> 3) & 0o7;
                mode & !(libc::S_ISGID | 0o77) | (common << 3) | common
            });
        }

        self.uid = uid;
        self.gid = gid;
        lost
    }

    fn drop_acl(&mut self) {
        self.mode = self.mode_without_acl();
        self.xattrs.remove(acl::ACCESS);
    }
}

fn loss_of_xattr(name: &[u8]) -> NotKept {
    match name {
        acl::ACCESS | acl::DEFAULT => NotKept::Acls,
        CAPABILITY => NotKept::Capabilities,
        _ => NotKept::Xattrs,
    }
}

/// The steps from `current` to `wanted`. The access time alone is no reason for one.
pub fn plan(current: &Attributes, wanted: &Attributes) -> Vec<Step> {
    let mut steps = plan_access(current, wanted);
    if let Some(mtime) = wanted.mtime.filter(|_| wanted.mtime != current.mtime) {
        steps.push(Step::Times { atime: wanted.atime, mtime });
    }

    let mut flags = current.flags & STORED_FLAGS;
    let wanted_flags = wanted.flags & STORED_FLAGS;
    let has_changes = !steps.is_empty() || flags != wanted_flags;
    if has_changes && current.is_protected() {
        flags &= !PROTECTING_FLAGS;
        steps.insert(0, Step::Flags(flags));
    }
    if flags != wanted_flags {
        steps.push(Step::Flags(wanted_flags));
    }
    steps
}

/// The steps for the owner, the mode and the xattrs.
fn plan_access(current: &Attributes, wanted: &Attributes) -> Vec<Step> {
    let differs = |name: &[u8]| current.xattrs.get(name) != wanted.xattrs.get(name);
    let set = |name: &[u8]| wanted.xattrs.get(name).map(|value| Step::SetXattr(name.to_vec(), value.clone()));
    let changes_owner = (current.uid, current.gid) != (wanted.uid, wanted.gid);
    let mut steps = Vec::new();

    // Only the owner has access meanwhile, and needs the right to write for `user.` xattrs.
    let mut names = current.xattrs.keys().chain(wanted.xattrs.keys());
    let changes_user_xattrs = names.any(|name| name.starts_with(b"user.") && differs(name));
    let closes = changes_owner || differs(acl::ACCESS);
    let interim_mode = current.mode.zip(wanted.mode).map(|(mode, wanted_mode)| {
        let shared = if changes_user_xattrs { mode & (wanted_mode | 0o700) | 0o200 } else { mode };
        if closes { shared & 0o700 } else { shared }
    });
    steps.extend(interim_mode.filter(|_| interim_mode != current.mode).map(Step::Mode));

    let is_stale = |name: &[u8]| match name {
        SELINUX_LABEL => false,
        CAPABILITY => differs(name),
        _ => !wanted.xattrs.contains_key(name),
    };
    steps.extend(current.xattrs.keys().filter(|name| is_stale(name)).cloned().map(Step::RemoveXattr));
    if changes_owner {
        steps.push(Step::Owner { uid: wanted.uid, gid: wanted.gid });
    }

    let plain = wanted.xattrs.keys().filter(|name| *name != acl::ACCESS && *name != CAPABILITY);
    steps.extend(plain.filter(|name| differs(name)).filter_map(|name| set(name)));
    if differs(acl::ACCESS) {
        steps.extend(set(acl::ACCESS));
    }
    steps.extend(wanted.mode.filter(|_| wanted.mode != interim_mode).map(Step::Mode));

    // A change of owner clears the capabilities.
    if changes_owner || differs(CAPABILITY) {
        steps.extend(set(CAPABILITY));
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(id: u32, mode: u32) -> Attributes {
        Attributes { uid: id, gid: id, mode: Some(mode), ..Attributes::default() }
    }

    #[test]
    fn a_file_is_private_while_it_changes_hands() {
        let xattrs = BTreeMap::from([(CAPABILITY.to_vec(), vec![1])]);
        let current = Attributes { flags: FLAG_IMMUTABLE, xattrs, ..owned(1, 0o6750) };
        assert_eq!(plan(&current, &current), []);

        let expected = [
            Step::Flags(0),
            Step::Mode(0o700),
            Step::Owner { uid: 2, gid: 1 },
            Step::Mode(0o6750),
            Step::SetXattr(CAPABILITY.to_vec(), vec![1]),
            Step::Flags(FLAG_IMMUTABLE),
        ];
        assert_eq!(plan(&current, &Attributes { uid: 2, ..current.clone() }), expected);
    }

    #[test]
    fn the_mask_of_a_removed_acl_never_becomes_the_groups_rights() {
        let xattrs = BTreeMap::from([(acl::ACCESS.to_vec(), vec![1])]);
        let steps = plan(&Attributes { xattrs, ..owned(1, 0o660) }, &owned(1, 0o640));
        assert_eq!(steps, [Step::Mode(0o600), Step::RemoveXattr(acl::ACCESS.to_vec()), Step::Mode(0o640)]);
    }

    #[test]
    fn another_owner_gets_no_set_id_bit_and_another_group_no_rights() {
        for (groups, mode, expected) in
            [(vec![], 0o6754, 0o744), (vec![], 0o604, 0o600), (vec![1], 0o6750, 0o2750)]
        {
            let mut wanted = owned(1, mode);
            let lost = wanted.limit_to_user(&Cred { uid: 2, gid: 2, groups }, &owned(2, 0o600));
            assert_eq!(lost, [NotKept::Owners]);
            assert_eq!(wanted.mode, Some(expected));
        }
    }
}
