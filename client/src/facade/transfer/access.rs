//! The permissions that a file takes over from its source, or from the one that it replaces. No I/O.
//!
//! Only root can give a file away, and a user only to a group of their own. So the new file may have another
//! owner or group, and must still be open to the same users.

use dfs_proto::posix::acl::{Acl, AclEntry, Tag};
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult};

/// Who may use a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
    /// The xattr of the access ACL.
    pub acl: Option<Vec<u8>>,
}

impl Access {
    /// The same permissions for a file of this owner and group.
    ///
    /// # Errors
    /// `ErrorNotPermitted` if the group differs, and anybody's rights depend on it.
    pub fn handed_to(&self, uid: u32, gid: u32) -> FsResult<Self> {
        let mut list = self.list()?;
        if gid != self.gid && self.depends_on_group()? {
            let cause = format!("the new file could not keep the group {}, which you are not in", self.gid);
            return Err(FsError::new(ErrorCode::ErrorNotPermitted, cause));
        }

        // An owner who has shared a file must not be locked out by those who write it.
        if uid != self.uid
            && let Some(shared) = list.as_ref().filter(|list| !list.is_minimal())
        {
            let mut entries = shared.entries().to_vec();
            entries.retain(|entry| (entry.tag, entry.id) != (Tag::User, self.uid));
            entries.push(AclEntry { tag: Tag::User, perm: self.mode >> 6 & 0o7, id: self.uid });
            entries.sort_by_key(|entry| (entry.tag, entry.id));
            list = Some(Acl::from_entries(entries)?);
        }
        Ok(Self { uid, gid, mode: self.mode & 0o777, acl: list.as_ref().map(Acl::encode) })
    }

    /// The mode that this file gets if that of its source is to be preserved. The source's group bits were
    /// meant for the source's group, so they give no new right to another group or to the entries of an ACL.
    #[must_use]
    pub fn preserved_mode(&self, source_mode: u32, source_gid: u32) -> u32 {
        if self.acl.is_some() || self.gid != source_gid {
            source_mode & (self.mode | !0o070)
        } else {
            source_mode
        }
    }

    /// The mode for a copy that does not get the ACL, with which nobody gains a right. With an ACL, the group
    /// bits are only a mask, and a named entry may deny what the group or others are allowed.
    #[must_use]
    pub fn mode_without_acl(&self) -> u32 {
        if self.acl.is_none() {
            return self.mode;
        }
        let Ok(Some(list)) = self.list() else { return self.mode & !0o77 };

        let mask = self.mode >> 3 & 0o7;
        let mut group = mask;
        let mut others = self.mode & 0o7;
        for entry in list.entries() {
            let granted = entry.perm & mask;
            if matches!(entry.tag, Tag::User | Tag::GroupObj) {
                group &= granted;
            }
            if matches!(entry.tag, Tag::User | Tag::Group) {
                others &= granted;
            }
        }
        self.mode & !0o77 | group << 3 | others
    }

    /// The mode for a file of another group, with which nobody gains a right.
    pub(crate) fn mode_for_other_group(&self) -> FsResult<u32> {
        if !self.depends_on_group()? {
            return Ok(self.mode & 0o777);
        }

        // Users move between "group" and "others" in both directions.
        let common = if self.acl.is_some() { 0 } else { self.mode & self.mode >> 3 & 0o7 };
        Ok(self.mode & 0o700 | common << 3 | common)
    }

    fn list(&self) -> FsResult<Option<Acl>> {
        Ok(self.acl.as_deref().map(Acl::parse).transpose()?.flatten())
    }

    /// Whether joining or leaving the file's group could change a user's rights.
    fn depends_on_group(&self) -> FsResult<bool> {
        let mask = self.mode >> 3 & 0o7;
        let others = self.mode & 0o7;
        let Some(list) = self.list()? else { return Ok(mask != others) };

        Ok(list.entries().iter().any(|entry| match entry.tag {
            Tag::GroupObj => entry.perm & mask != others,
            Tag::Group => others & !(entry.perm & mask) != 0,
            _ => false,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(mode: u32, entries: &[(Tag, u32, u32)]) -> Access {
        let entries: Vec<_> = entries.iter().map(|&(tag, id, perm)| AclEntry { tag, perm, id }).collect();
        Access { uid: 1, gid: 1, mode, acl: Acl::from_entries(entries).ok().map(|list| list.encode()) }
    }

    fn shared(named: &[(Tag, u32, u32)], group: u32, others: u32) -> Access {
        let own = [(Tag::UserObj, 6), (Tag::GroupObj, group), (Tag::Mask, 6), (Tag::Other, others)];
        let mut entries: Vec<_> = own.map(|(tag, perm)| (tag, u32::MAX, perm)).into();
        entries.extend(named);
        entries.sort_unstable();
        access(0o660 | others, &entries)
    }

    #[test]
    fn a_group_may_change_only_if_it_decides_nothing() {
        for (old, narrowed) in [
            (access(0o644, &[]), None),
            (access(0o640, &[]), Some(0o600)),
            (access(0o604, &[]), Some(0o600)),
            (access(0o664, &[]), Some(0o644)),
            (shared(&[(Tag::User, 5, 6)], 0, 0), None),
            (shared(&[(Tag::User, 5, 6)], 4, 0), Some(0o600)),
            (shared(&[(Tag::Group, 5, 0)], 4, 4), Some(0o600)),
        ] {
            assert_eq!(old.handed_to(1, 1), Ok(old.clone()));
            assert_eq!(old.handed_to(1, 2).is_err(), narrowed.is_some(), "{old:?}");
            assert_eq!(old.mode_for_other_group(), Ok(narrowed.unwrap_or(old.mode)));
        }
    }

    #[test]
    fn a_sources_group_bits_open_a_file_only_to_the_same_group() {
        let masked = Access { mode: 0o600, ..shared(&[(Tag::User, 5, 6)], 0, 0) };
        assert_eq!(masked.preserved_mode(0o760, 1), 0o700);
        assert_eq!(access(0o600, &[]).preserved_mode(0o660, 1), 0o660);
        assert_eq!(access(0o650, &[]).preserved_mode(0o1664, 2), 0o1644);
    }

    #[test]
    fn the_former_owner_of_a_shared_file_keeps_access() {
        let new = shared(&[(Tag::User, 5, 6)], 0, 0).handed_to(5, 1).unwrap();
        assert_eq!(new.acl, shared(&[(Tag::User, 1, 6), (Tag::User, 5, 6)], 0, 0).acl);
    }
}
