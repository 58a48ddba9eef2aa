//! The mode of a copy, in all three protocols.
//!
//! As with `cp` and with Amazon's CopyObject, a copy does not get its source's ACL, but the permissions of a
//! new file in its directory. Its mode then loses whatever would open it to users whom the source shuts out.

use super::grants::{Grantee, READ, WRITE};
use super::posix::{Access, SEARCH};
use dfs_client::v1::SetAttr;
use dfs_client::{Attr, FsResult, Inode};
use serde::{Deserialize, Serialize};

/// The rights that lead to a source's data.
const SEEING: u32 = READ | SEARCH;

/// The permissions of a copy's source. They are part of a stored format: the record of a copied S3 part.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Permissions {
    mode: u32,
    gid: u32,
    has_acl: bool,
    /// Users and groups, each with the rights that its entry withholds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    denied: Vec<(Grantee, u32)>,
}

impl Permissions {
    pub async fn of(source: &Inode) -> FsResult<Self> {
        Ok(Self::new(&Access::load(source).await?, source.attr()))
    }

    pub fn new(access: &Access, source: &Attr) -> Self {
        let users = access.users.iter().map(|(&uid, &rights)| (Grantee::User(uid), rights));
        let mut groups = access.groups.clone();
        *groups.entry(source.gid).or_default() |= access.group;
        let entries = users.chain(groups.into_iter().map(|(gid, rights)| (Grantee::Group(gid), rights)));

        // What the mode withholds from everybody needs no entry.
        let mode = access.mode();
        let shared = (mode >> 3 | mode) & SEEING;
        let denied = entries.map(|(grantee, rights)| (grantee, shared & !rights));
        let denied = denied.filter(|(_, rights)| *rights != 0).collect();
        Self { mode, gid: source.gid, has_acl: access.has_named_entries(), denied }
    }

    /// For a copy whose usual permissions are no wider than the source's, except for those that it denies.
    pub fn only_denials(self) -> Self {
        Self { mode: self.mode | 0o066, has_acl: false, ..self }
    }

    /// Keeps the copy of a private file private.
    pub async fn restrict(&self, copy: &Inode) -> FsResult<()> {
        let mode = self.restricted_mode(copy.attr(), &Access::load(copy).await?);
        if mode != copy.attr().mode {
            copy.set(SetAttr { mode: Some(mode), ..SetAttr::default() }).await?;
        }
        Ok(())
    }

    fn restricted_mode(&self, copy: &Attr, access: &Access) -> u32 {
        let mut denied = !self.mode & 0o077;

        // If the copy's group bits apply to other users than the source's, they grant only what everyone had.
        // With an ACL, those bits are its mask, and the owning group may have had less.
        let loses_acl = self.has_acl && !copy.has_acl;
        if copy.gid != self.gid || loses_acl {
            denied |= (denied & 0o007) << 3;
        }

        // A mode cannot single anybody out, so the group and others both lose such a right. Those who may
        // not read the copy may not change it either.
        for &(grantee, withheld) in &self.denied {
            let gained = most_rights(access, copy, grantee) & withheld;
            let lost = if gained & READ == 0 { gained } else { gained | WRITE };
            denied |= lost << 3 | lost;
        }
        copy.mode & !denied
    }
}

/// What a user or a group may get from a copy. A user without an entry may be in any group.
fn most_rights(access: &Access, copy: &Attr, grantee: Grantee) -> u32 {
    let of_anybody = (access.mode() >> 3 | access.other) & SEEING;
    match grantee {
        Grantee::User(uid) => access.users.get(&uid).copied().unwrap_or(of_anybody),
        Grantee::Group(gid) if gid == copy.gid => access.group | access.groups.get(&gid).unwrap_or(&0),
        Grantee::Group(gid) => access.groups.get(&gid).copied().unwrap_or(access.other),
        Grantee::Everyone | Grantee::Authenticated => of_anybody,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of a copy that has the mode 0644 and the group 1.
    fn mode_after(source: &Access, gid: u32) -> u32 {
        let copy = Attr { mode: 0o644, gid: 1, ..Attr::default() };
        let permissions = Permissions::new(source, &Attr { gid, ..Attr::default() });
        permissions.restricted_mode(&copy, &Access::of_mode(copy.mode))
    }

    #[test]
    fn a_copy_has_no_more_readers_than_its_source() {
        for (mode, gid, wanted) in
            [(0o777, 2, 0o644), (0o400, 1, 0o600), (0o640, 1, 0o640), (0o640, 2, 0o600), (0o604, 2, 0o600)]
        {
            assert_eq!(mode_after(&Access::of_mode(mode), gid), wanted, "{mode:o}");
        }

        for (mode, rights, wanted) in [(0o600, READ, 0o600), (0o644, READ, 0o644), (0o644, 0, 0o600)] {
            let source = Access { users: [(7, rights)].into(), ..Access::of_mode(mode) };
            assert_eq!(mode_after(&source, 1), wanted, "{source:?}");
        }
    }
}
