//! The permissions of an inode, and their translation from and to grants.
//!
//! | grantee | in the POSIX ACL |
//! |---|---|
//! | `AuthenticatedUsers` | others |
//! | `AllUsers` | others, and an entry for the user nobody |
//! | an identity, `uid:N`, `gid:N` | an entry for that user or group |

use super::grants::{Grantee, Grants, READ, WRITE};
use dfs_client::{Attr, Cred, FsResult, Inode};
use dfs_proto::posix::acl::{self, Acl, AclEntry, Tag, Verdict};
use std::collections::BTreeMap;

pub const SEARCH: u32 = 1;
pub const ALL: u32 = READ | WRITE | SEARCH;
/// The group of a sealed ACL that stands for others, because no mask applies to their own entry.
const SEALED_OTHERS: u32 = u32::MAX - 1;
/// A `chmod` of a sealed file replaces this mask, and so ends the sealed permissions too.
const SEALED_MASK: u32 = WRITE | SEARCH;

/// What each entry permits under the ACL's mask.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Access {
    pub owner: u32,
    pub group: u32,
    pub other: u32,
    pub users: BTreeMap<u32, u32>,
    pub groups: BTreeMap<u32, u32>,
}

impl Access {
    pub fn of_mode(mode: u32) -> Self {
        Self { owner: mode >> 6 & ALL, group: mode >> 3 & ALL, other: mode & ALL, ..Self::default() }
    }

    fn of_acl(acl: &Acl) -> Self {
        let mut access = Self::of_mode(acl.mode());
        let has_seal = acl.entries().iter().any(|entry| (entry.tag, entry.id) == (Tag::Group, SEALED_OTHERS));
        let mask = if has_seal && access.group == SEALED_MASK { ALL } else { access.group };
        for &AclEntry { tag, perm, id } in acl.entries() {
            match tag {
                Tag::GroupObj => access.group = perm & mask,
                Tag::User => access.users.extend([(id, perm & mask)]),
                Tag::Group => access.groups.extend([(id, perm & mask)]),
                Tag::UserObj | Tag::Mask | Tag::Other => {}
            }
        }

        access.other |= access.groups.remove(&SEALED_OTHERS).unwrap_or(0);
        access
    }

    fn to_acl(&self) -> FsResult<Acl> {
        self.to_masked_acl(None)
    }

    fn to_sealed_acl(&self) -> FsResult<Acl> {
        let mut sealed = self.clone();
        if sealed.clone().map(|permission| permission & !READ) == sealed {
            return self.to_acl();
        }

        sealed.groups.insert(SEALED_OTHERS, self.other);
        sealed.other &= !READ;
        sealed.to_masked_acl(Some(SEALED_MASK))
    }

    fn to_masked_acl(&self, mask: Option<u32>) -> FsResult<Acl> {
        let unnamed = |tag, perm| AclEntry { tag, perm, id: u32::MAX };
        let mut entries = vec![unnamed(Tag::UserObj, self.owner), unnamed(Tag::GroupObj, self.group)];
        for (tag, named) in [(Tag::User, &self.users), (Tag::Group, &self.groups)] {
            entries.extend(named.iter().map(|(&id, &perm)| AclEntry { tag, perm, id }));
        }

        if self.has_named_entries() {
            entries.push(unnamed(Tag::Mask, mask.unwrap_or(self.mode() >> 3 & ALL)));
        }
        entries.push(unnamed(Tag::Other, self.other));
        entries.sort_by_key(|entry| entry.tag);
        Acl::from_entries(entries)
    }

    async fn read(inode: &Inode, name: &[u8]) -> FsResult<Option<Self>> {
        let stored = inode.xattr(name).await?.unwrap_or_default();
        Ok(Acl::parse(&stored)?.as_ref().map(Self::of_acl))
    }

    pub async fn load(inode: &Inode) -> FsResult<Self> {
        let listed = if inode.attr().has_acl { Self::read(inode, acl::ACCESS).await? } else { None };
        Ok(listed.unwrap_or_else(|| Self::of_mode(inode.attr().mode)))
    }

    /// What a directory's new entries get.
    pub async fn load_default(dir: &Inode) -> FsResult<Option<Self>> {
        if dir.attr().has_default_acl { Self::read(dir, acl::DEFAULT).await } else { Ok(None) }
    }

    /// Also sets the mode.
    pub async fn store(&self, inode: &Inode) -> FsResult<()> {
        inode.set_xattr(acl::ACCESS, Some(self.to_acl()?.encode().into())).await
    }

    /// Stores them so that the masters let only the owner read, while [`Access::load`] returns them all.
    pub async fn store_sealed(&self, file: &Inode) -> FsResult<()> {
        file.set_xattr(acl::ACCESS, Some(self.to_sealed_acl()?.encode().into())).await
    }

    pub async fn store_default(&self, dir: &Inode) -> FsResult<()> {
        dir.set_xattr(acl::DEFAULT, Some(self.to_acl()?.encode().into())).await
    }

    /// Changes what all but the owner may do.
    pub fn map(mut self, change: impl Fn(u32) -> u32) -> Self {
        let named = self.users.values_mut().chain(self.groups.values_mut());
        for permission in named.chain([&mut self.group, &mut self.other]) {
            *permission = change(*permission);
        }
        self
    }

    pub fn permits(&self, user: &Cred, inode: &Attr, wanted: u32) -> bool {
        self.to_acl().is_ok_and(|acl| acl.check(user, inode, wanted) == Verdict::Granted)
    }

    /// Takes from all but the owner what `limit` does not give them. `is_same_group`: both files have one group.
    pub fn within(mut self, limit: &Self, is_same_group: bool) -> Self {
        // A user who may not read could be in a group that may.
        if self.groups.values().chain([&self.group]).any(|permission| permission & READ != 0) {
            for (&uid, _) in limit.users.iter().filter(|(_, allowed)| **allowed & READ == 0) {
                self.users.entry(uid).or_insert(self.other);
            }
        }

        for (own, limits) in [(&mut self.users, &limit.users), (&mut self.groups, &limit.groups)] {
            // An entry can also keep someone from what all others may do.
            for (&id, _) in limits.iter().filter(|(_, allowed)| self.other & !**allowed != 0) {
                own.entry(id).or_insert(self.other);
            }
            for (id, permission) in own {
                *permission &= limits.get(id).unwrap_or(&limit.other);
            }
        }

        self.group &= if is_same_group { limit.group } else { limit.other };
        self.other &= limit.other;
        self
    }

    /// The mode that [`Access::store`] sets.
    pub fn mode(&self) -> u32 {
        let mask = self.users.values().chain(self.groups.values()).fold(self.group, |all, one| all | one);
        self.owner << 6 | mask << 3 | self.other
    }

    pub fn has_named_entries(&self) -> bool {
        !self.users.is_empty() || !self.groups.is_empty()
    }

    /// Nobody may execute an object.
    pub fn for_file(self) -> Self {
        Self { owner: READ | WRITE, ..self.map(|permission| permission & !SEARCH) }
    }

    /// In a directory, a grant needs the permission to search.
    pub fn with_grants(mut self, grants: &Grants, inode: &Attr) -> Self {
        let search = if inode.kind() == dfs_client::v1::Kind::Dir { SEARCH } else { 0 };
        for (&grantee, &granted) in &grants.0 {
            let permission = match grantee {
                Grantee::User(uid) if uid == inode.uid => continue,
                Grantee::Group(gid) if gid == inode.gid => &mut self.group,
                Grantee::User(uid) => self.users.entry(uid).or_default(),
                Grantee::Group(gid) => self.groups.entry(gid).or_default(),
                Grantee::Everyone => self.users.entry(Cred::NOBODY).or_default(),
                Grantee::Authenticated => &mut self.other,
            };
            *permission |= granted | search;
        }

        // The entry for others does not apply to whom another entry names.
        let public = [Grantee::Everyone, Grantee::Authenticated].map(|grantee| grants.0.get(&grantee));
        let for_all = public.into_iter().flatten().fold(0, |all, granted| all | granted | search);
        let for_nobody = self.users.get(&Cred::NOBODY).copied();
        let mut access = self.map(|permission| permission | for_all);
        access.users.extend(for_nobody.map(|permission| (Cred::NOBODY, permission)));
        access
    }

    /// What an unsigned request may do.
    pub fn anonymous(&self) -> u32 {
        self.users.get(&Cred::NOBODY).copied().unwrap_or(0)
    }

    /// An entry shows what it permits beyond the entry for others, if anything.
    pub fn to_grants(&self, inode: &Attr) -> Grants {
        let for_all = self.other & !SEARCH;
        let for_anonymous = self.anonymous() & !SEARCH;
        let own_part = |permission: u32| match permission & !SEARCH & !for_all {
            0 => permission & !SEARCH,
            beyond => beyond,
        };

        let mut grants = Grants::default();
        grants.add(Grantee::Everyone, for_anonymous);
        grants.add(Grantee::Authenticated, for_all & !for_anonymous);
        grants.add(Grantee::Group(inode.gid), self.group & !SEARCH & !for_all);
        for (&uid, &permission) in
            self.users.iter().filter(|(uid, _)| ![Cred::NOBODY, inode.uid].contains(uid))
        {
            grants.add(Grantee::User(uid), own_part(permission));
        }
        for (&gid, &permission) in &self.groups {
            grants.add(Grantee::Group(gid), own_part(permission));
        }
        grants
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::Kind;
    use proptest::prelude::*;

    const OWNER: u32 = 1;

    fn inode(kind: Kind) -> Attr {
        Attr { kind: kind.into(), uid: OWNER, gid: OWNER, ..Attr::default() }
    }

    fn any_grants() -> impl Strategy<Value = Grants> {
        let grantees = vec![
            Grantee::Everyone,
            Grantee::Authenticated,
            Grantee::User(2),
            Grantee::Group(OWNER),
            Grantee::Group(3),
        ];
        let permissions = proptest::sample::select(vec![READ, WRITE, READ | WRITE]);
        proptest::collection::btree_map(proptest::sample::select(grantees), permissions, 0..4)
            .prop_map(Grants)
    }

    proptest! {
        #[test]
        fn a_user_may_do_exactly_what_is_granted(grants in any_grants()) {
            let file = inode(Kind::File);
            let access = Access::of_mode(0o600).with_grants(&grants, &file);
            let acl = access.to_acl().unwrap();
            let granted = |grantee| grants.0.get(&grantee).copied().unwrap_or(0);
            let for_all = granted(Grantee::Everyone) | granted(Grantee::Authenticated);

            for (uid, gid, own) in [(2, 9, Grantee::User(2)), (9, OWNER, Grantee::Group(OWNER)), (9, 3, Grantee::Group(3)), (9, 9, Grantee::Everyone)] {
                for wanted in [READ, WRITE] {
                    let verdict = acl.check(&Cred { uid, gid, groups: Vec::new() }, &file, wanted);
                    prop_assert_eq!(verdict == Verdict::Granted, (granted(own) | for_all) & wanted != 0);
                }
            }
            prop_assert_eq!(access.anonymous(), granted(Grantee::Everyone));

            // Reading an ACL and putting it back changes nothing.
            prop_assert_eq!(&Access::of_acl(&acl), &access);
            prop_assert_eq!(Access::of_mode(0o600).with_grants(&access.to_grants(&file), &file), access);
        }

        #[test]
        fn only_the_owner_reads_a_sealed_file(grants in any_grants()) {
            let file = inode(Kind::File);
            let access = Access::of_mode(0o600).with_grants(&grants, &file);
            let sealed = access.to_sealed_acl().unwrap();
            prop_assert_eq!(&Access::of_acl(&sealed), &access);

            for (uid, gid) in [(2, 9), (9, OWNER), (9, 3), (9, 9), (Cred::NOBODY, 9)] {
                let user = Cred { uid, gid, groups: Vec::new() };
                prop_assert!(sealed.check(&user, &file, READ) != Verdict::Granted);
            }
        }

        #[test]
        fn narrowed_permissions_exceed_neither(own in any_grants(), limit in any_grants()) {
            let file = inode(Kind::File);
            let [own, limit] = [own, limit].map(|grants| Access::of_mode(0o600).with_grants(&grants, &file));
            prop_assert_eq!(&own.clone().within(&own, true), &own);

            let narrowed = own.clone().within(&limit, true);
            for (uid, gid) in [(2, 9), (9, OWNER), (9, 3), (9, 9)] {
                let user = Cred { uid, gid, groups: Vec::new() };
                let [own, limit, narrowed] = [&own, &limit, &narrowed].map(|one| one.permits(&user, &file, READ));
                prop_assert!(!narrowed || (own && limit));
            }
        }
    }

    #[test]
    fn a_public_directory_can_be_searched() {
        let grants = Grants([(Grantee::Authenticated, READ)].into());
        assert_eq!(Access::of_mode(0o700).with_grants(&grants, &inode(Kind::Dir)), Access::of_mode(0o755));
        assert_eq!(Access::of_mode(0o711).to_grants(&inode(Kind::Dir)), Grants::default());
    }
}
