//! What the holder of a personal certificate may do. No I/O.

use crate::access::identity_rules::{GROUPS_MAX, IdentityError};
use crate::namespace::confinement::AccessRule;
use dfs_proto::InodeNo;
use dfs_proto::access::id_of_key;
use dfs_proto::v1::{IdentityRow, PersonalRequest, Role};
use dfs_transport::tls::Personal;
use prost::Message;
use tonic::Status;

/// The calls of a master that it may make. The others would act on the identity itself, as on its keys and
/// links. `Renew` only finds the leader.
pub fn may_call(service: &str, method: &str) -> bool {
    matches!((service, method), ("Session", _) | ("Identities", "Renew") | ("Monitor", "Top" | "Watch"))
}

/// The rule for a user of a mount. The caller must check that the mount can reach its root.
pub fn derive(mount: &IdentityRow, rule: &AccessRule, request: &PersonalRequest) -> Result<Personal, Status> {
    let user = rule.cred(request.user.clone()).without_capabilities();
    if user.groups.len() > GROUPS_MAX {
        return Err(Status::invalid_argument(format!("the user has more than {GROUPS_MAX} groups")));
    }

    let root = if InodeNo(request.root) == InodeNo::ROOT { rule.root().get() } else { request.root };
    Ok(Personal { user, root, read_only: request.read_only || mount.read_only, origin: origin(mount) })
}

/// The identity as its certificate narrows it.
pub fn narrow(identity: IdentityRow, personal: &Personal) -> Result<IdentityRow, IdentityError> {
    if personal.origin != origin(&identity) {
        return Err(IdentityError::Changed(identity.name));
    }

    Ok(IdentityRow {
        role: Role::User.into(),
        root: if InodeNo(personal.root) == InodeNo::ROOT { 0 } else { personal.root },
        user: Some(personal.user.clone()),
        read_only: personal.read_only,
        ..identity
    })
}

fn origin(identity: &IdentityRow) -> u64 {
    let IdentityRow { role, root, read_only, root_squash, user, .. } = identity.clone();
    let rule = IdentityRow { role, root, read_only, root_squash, user, ..IdentityRow::default() };
    id_of_key(&rule.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Cred;

    fn user(uid: u32) -> Cred {
        Cred { uid, gid: uid, groups: Vec::new() }
    }

    fn machine() -> IdentityRow {
        IdentityRow { role: Role::Machine.into(), ..IdentityRow::default() }
    }

    fn derived(mount: &IdentityRow, uid: u32, root: u64) -> Personal {
        let request = PersonalRequest { user: Some(user(uid)), root, ..PersonalRequest::default() };
        derive(mount, &AccessRule::new(mount, false), &request).unwrap()
    }

    #[test]
    fn a_user_gets_no_more_than_the_mount_has() {
        let confined = IdentityRow { root: 70, read_only: true, root_squash: true, ..machine() };
        let of_root = derived(&confined, 0, 1);
        assert_eq!((of_root.user.uid, of_root.root, of_root.read_only), (Cred::NOBODY, 70, true));

        let ann = IdentityRow { role: Role::User.into(), user: Some(user(1000)), ..IdentityRow::default() };
        assert_eq!(derived(&ann, 1001, 1).user, user(1000));
    }

    #[test]
    fn a_user_of_an_admins_mount_is_no_admin() {
        let admin = IdentityRow { role: Role::Admin.into(), ..IdentityRow::default() };
        let row = narrow(admin.clone(), &derived(&admin, 1000, 80)).unwrap();
        assert_eq!((row.role(), row.root, row.user), (Role::User, 80, Some(user(1000))));
    }

    #[test]
    fn a_change_of_the_identitys_rule_ends_the_certificate() {
        let personal = derived(&machine(), 1000, 1);
        assert!(narrow(IdentityRow { renewed_ms: 5, ..machine() }, &personal).is_ok());
        assert!(narrow(IdentityRow { root: 70, ..machine() }, &personal).is_err());
        assert!(narrow(IdentityRow { read_only: true, ..machine() }, &personal).is_err());
    }
}
