//! The ids of owners and grantees: the name of an identity, or else `uid:N` or `gid:N`.

use super::grants::{self, AUTHENTICATED_URI, EVERYONE_URI, Grantee, Grants, READ, WRITE};
use crate::identities::{Identity, root_of};
use crate::s3::Store;
use crate::s3::errors::{Result, refuse};
use dfs_client::InodeNo;
use s3s::dto;
use std::sync::Arc;

/// The identities that a caller may know of: those that have the same buckets.
pub struct Users {
    own_name: String,
    own_uid: u32,
    root: InodeNo,
    all: Arc<[Identity]>,
}

impl Store<'_> {
    pub fn owner(&self) -> dto::Owner {
        owner_named(self.tenant.delegation.identity.name.clone())
    }

    pub async fn users(&self) -> Result<Users> {
        Ok(Users { all: self.gateway.tenants.identities().await?, ..self.only_caller() })
    }

    /// Enough to name these owners.
    pub async fn users_for(&self, mut uids: impl Iterator<Item = u32>) -> Result<Users> {
        let is_needless = self.is_anonymous || uids.all(|uid| uid == self.uid());
        if is_needless { Ok(self.only_caller()) } else { self.users().await }
    }

    fn only_caller(&self) -> Users {
        let identity = &self.tenant.delegation.identity;
        Users {
            own_name: identity.name.clone(),
            own_uid: self.uid(),
            root: root_of(identity),
            all: Arc::new([]),
        }
    }

    /// For `x-amz-expected-bucket-owner`. A bucket that does not exist yet would be the caller's.
    pub async fn check_owner(&self, bucket: &str, expected: &str) -> Result<()> {
        let owner = match self.bucket_dir(bucket).await {
            Err(error) if error.has_code(&s3s::S3ErrorCode::NoSuchBucket) => self.uid(),
            dir => dir?.attr().uid,
        };
        if self.users().await?.find(expected) != Some(Grantee::User(owner)) {
            refuse!(AccessDenied, "The bucket has another owner.");
        }
        Ok(())
    }
}

fn owner_named(name: String) -> dto::Owner {
    dto::Owner { id: Some(name.clone()), display_name: Some(name) }
}

impl Users {
    fn peers(&self) -> impl Iterator<Item = &Identity> {
        self.all.iter().filter(|identity| identity.root == self.root)
    }

    fn name(&self, uid: u32) -> String {
        if uid == self.own_uid {
            return self.own_name.clone();
        }
        self.peers()
            .find(|peer| peer.uid == uid)
            .map_or_else(|| format!("uid:{uid}"), |peer| peer.name.clone())
    }

    pub fn owner(&self, uid: u32) -> dto::Owner {
        owner_named(self.name(uid))
    }

    pub fn find(&self, id: &str) -> Option<Grantee> {
        let number = |prefix| id.strip_prefix(prefix)?.parse().ok().filter(|number| *number != u32::MAX);
        let named = self.peers().find(|peer| peer.name == id).map(|peer| peer.uid);
        let uid = (id == self.own_name).then_some(self.own_uid).or(named).or(number("uid:"));
        uid.map(Grantee::User).or(number("gid:").map(Grantee::Group))
    }

    pub fn resolve(&self, grantee: &dto::Grantee) -> Result<Grantee> {
        match (grantee.id.as_deref(), grantee.uri.as_deref()) {
            (Some(id), _) => match self.find(id) {
                Some(found) => Ok(found),
                None => refuse!(InvalidArgument, "No identity with these buckets has the name {id:?}."),
            },
            (None, Some(EVERYONE_URI)) => Ok(Grantee::Everyone),
            (None, Some(AUTHENTICATED_URI)) => Ok(Grantee::Authenticated),
            (None, Some(_)) => refuse!(NotImplemented, "The groups are AllUsers and AuthenticatedUsers."),
            (None, None) => refuse!(UnresolvableGrantByEmailAddress, "Identities have no email addresses."),
        }
    }

    pub fn describe(&self, grants: &Grants, owner: u32) -> Vec<dto::Grant> {
        let mut described = Vec::new();
        for (&grantee, &permission) in grants.0.iter().chain([(&Grantee::User(owner), &(READ | WRITE))]) {
            let group =
                |uri: &str| dto::Grantee { uri: Some(uri.into()), ..grants::grantee(dto::Type::GROUP) };
            let user = |id: String| dto::Grantee {
                id: Some(id.clone()),
                display_name: Some(id),
                ..grants::grantee(dto::Type::CANONICAL_USER)
            };
            let grantee = match grantee {
                Grantee::Everyone => group(EVERYONE_URI),
                Grantee::Authenticated => group(AUTHENTICATED_URI),
                Grantee::User(uid) => user(self.name(uid)),
                Grantee::Group(gid) => user(format!("gid:{gid}")),
            };

            let names: &[&str] = match permission {
                READ => &[dto::Permission::READ],
                WRITE => &[dto::Permission::WRITE],
                _ if grantee.uri.is_some() => &[dto::Permission::READ, dto::Permission::WRITE],
                _ => &[dto::Permission::FULL_CONTROL],
            };
            described.extend(names.iter().map(|name| dto::Grant {
                grantee: Some(grantee.clone()),
                permission: Some(dto::Permission::from_static(name)),
            }));
        }
        described
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_identities_with_the_same_buckets_have_names() {
        let identity = |name: &str, root, uid| Identity {
            id: 0,
            name: name.into(),
            root: InodeNo(root),
            uid,
            is_read_only: false,
        };
        let all = Arc::new([identity("ben", 5, 2), identity("stranger", 6, 3)]);
        let users = Users { own_name: "ann".into(), own_uid: 1, root: InodeNo(5), all };

        assert_eq!([1, 2, 3].map(|uid| users.name(uid)), ["ann", "ben", "uid:3"]);
        for uid in 1..=3 {
            assert_eq!(users.find(&users.name(uid)), Some(Grantee::User(uid)));
        }
        assert_eq!(users.find("gid:4"), Some(Grantee::Group(4)));
        assert_eq!(users.find("stranger"), None);
    }
}
