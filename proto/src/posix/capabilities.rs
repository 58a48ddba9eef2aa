//! Capabilities of callers other than uid 0, such as the root of a user namespace (capabilities(7),
//! user_namespaces(7)).
//!
//! A capability applies to an inode only if the caller's namespace maps its uid and its gid. The caller's id
//! ranges therefore travel with its credentials, and the state machine compares them with the inode as it is
//! then.
//!
//! Programs build [`Cred`] by literal, so it cannot gain a field. The capabilities follow the supplementary
//! groups instead, after the one value that is no valid gid:
//!
//! ```text
//! groups = gid… 0xffffffff set uid_range_count (first last)… (first last)…
//!                                              └─ uids ────┘ └─ gids ────┘
//! ```
//!
//! At feature level 1 the masters take these numbers for groups, so a client must send them only from
//! level 2.

use crate::v1::{Attr, Cred};
use std::ops::RangeInclusive;

/// Ends the supplementary groups.
const SEPARATOR: u32 = u32::MAX;

/// The capabilities that the masters honour, numbered as in linux/capability.h. A user namespace grants each
/// of them over the inodes that it maps. Those that need the initial namespace remain with uid 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    Chown = 0,
    DacOverride = 1,
    DacReadSearch = 2,
    Fowner = 3,
    Fsetid = 4,
    Setfcap = 31,
}

impl Capability {
    /// The bits of all variants.
    pub const ALL: u32 = 0x1f | Self::Setfcap.bit();

    /// Its bit in a capability set.
    #[must_use]
    pub const fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// A caller's effective capabilities, and the ids to which they apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// A union of [`Capability::bit`].
    pub set: u32,
    pub uids: Vec<RangeInclusive<u32>>,
    pub gids: Vec<RangeInclusive<u32>>,
}

impl Capabilities {
    /// Capabilities that apply to every inode.
    #[must_use]
    pub fn for_all_ids(set: u32) -> Self {
        let all = 0..=u32::MAX;
        Self { set, uids: vec![all.clone()], gids: vec![all] }
    }
}

impl Cred {
    /// These credentials with exactly these capabilities. Only for a cluster at feature level 2 or later.
    #[must_use]
    pub fn with_capabilities(self, capabilities: &Capabilities) -> Self {
        let Capabilities { set, uids, gids } = capabilities;
        let mut cred = self.without_capabilities();
        cred.groups.extend([SEPARATOR, *set, u32::try_from(uids.len()).unwrap_or(u32::MAX)]);
        cred.groups.extend(uids.iter().chain(gids).flat_map(|range| [*range.start(), *range.end()]));
        cred
    }

    /// These credentials with only the rights of their user and groups.
    #[must_use]
    pub fn without_capabilities(mut self) -> Self {
        self.groups.truncate(self.supplementary_groups().len());
        self
    }

    /// These credentials as a master of feature level 1 reads them: every number is a group.
    #[must_use]
    pub fn at_level_1(mut self) -> Self {
        self.groups.sort_by_key(|group| *group == SEPARATOR);
        self
    }

    /// The supplementary groups, without the capabilities that may follow them in `groups`.
    #[must_use]
    pub fn supplementary_groups(&self) -> &[u32] {
        self.groups.split(|group| *group == SEPARATOR).next().unwrap_or_default()
    }

    /// Whether the caller has a capability over an inode (`capable_wrt_inode_uidgid` of the kernel).
    #[must_use]
    pub fn is_capable(&self, capability: Capability, attr: &Attr) -> bool {
        self.is_capable_for(capability, attr.uid, attr.gid)
    }

    /// Whether the caller may give an inode this owner and group by `CAP_CHOWN`. `None` leaves an id
    /// unchanged.
    #[must_use]
    pub fn is_capable_of_chown(&self, attr: &Attr, uid: Option<u32>, gid: Option<u32>) -> bool {
        self.is_capable(Capability::Chown, attr)
            && self.is_capable_for(Capability::Chown, uid.unwrap_or(attr.uid), gid.unwrap_or(attr.gid))
    }

    fn is_capable_for(&self, capability: Capability, uid: u32, gid: u32) -> bool {
        if self.is_root() {
            return true;
        }
        let [_, set, uid_ranges, ranges @ ..] = &self.groups[self.supplementary_groups().len()..] else {
            return false;
        };
        let Some((uids, gids)) = ranges.as_chunks::<2>().0.split_at_checked(*uid_ranges as usize) else {
            return false;
        };
        let maps =
            |ranges: &[[u32; 2]], id| ranges.iter().any(|[first, last]| (*first..=*last).contains(&id));
        set & capability.bit() != 0 && maps(uids, uid) && maps(gids, gid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned_by(uid: u32, gid: u32) -> Attr {
        Attr { uid, gid, ..Attr::default() }
    }

    fn container_root() -> Cred {
        let uids = vec![7..=7, 100..=199];
        let groups = 300..=399;
        let gids = vec![groups];
        let capabilities = Capabilities { set: Capability::Chown.bit(), uids, gids };
        Cred { uid: 7, gid: 300, groups: vec![8] }.with_capabilities(&capabilities)
    }

    #[test]
    fn a_capability_needs_both_ids_of_the_inode_mapped() {
        let cred = container_root();
        let ids = [(7, 300), (100, 399), (199, 300), (200, 300), (100, 299), (300, 100), (0, 0)];
        let capable = ids.map(|(uid, gid)| cred.is_capable(Capability::Chown, &owned_by(uid, gid)));
        assert_eq!(capable, [true, true, true, false, false, false, false]);
        assert!(!cred.is_capable(Capability::Fowner, &owned_by(100, 300)));
        assert!(cred.is_capable_of_chown(&owned_by(100, 300), Some(7), None));
        assert!(!cred.is_capable_of_chown(&owned_by(100, 300), None, Some(0)));
        assert!(!cred.is_capable_of_chown(&owned_by(0, 300), Some(7), None));
    }

    #[test]
    fn capabilities_are_not_groups_and_do_not_survive_squashing() {
        let cred = container_root();
        assert!(cred.in_group(8) && !cred.in_group(100) && !cred.in_group(1));
        assert_eq!(cred.squashed(), Cred { uid: 7, gid: 300, groups: vec![8] });
    }

    #[test]
    fn truncated_capabilities_grant_nothing() {
        let mut cred = container_root();
        while cred.groups.pop().is_some() {
            assert!(!cred.is_capable(Capability::Chown, &owned_by(100, 300)), "{cred:?}");
        }
    }
}
