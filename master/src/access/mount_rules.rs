//! The decisions about mount credentials, without I/O.
//!
//! A mount credential is an identity that another one has created for itself. It has no more rights than its
//! parent's secret key, and ends with that key.
//!
//! A mount credential is no second certificate of the parent, because chunk daemons bar identities, so that
//! could not be revoked alone.

use super::identity_rules::IDENTITIES_MAX;
use dfs_proto::access::{NAME_MAX, check_name};
use dfs_proto::v1::{IdentityKeysRow, IdentityRow, Role};
use tonic::Status;

const ACTIVE_MAX: usize = 10;
/// Revoked identities keep their rows.
const CREATED_MAX: usize = 100;
const LABEL_MAX: usize = 24;
const INFIX: &str = ".mount.";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MountError {
    #[error("a mount credential has no keys of its own to manage")]
    IsMount,
    /// On a mount it could leave set-user-id programs and device nodes, which no gateway creates.
    #[error("an identity that can act as root gets its credential from an admin")]
    ActsAsRoot,
    /// The new identity would escape the alert's measures.
    #[error("an intrusion alert has made this identity read-only")]
    UnderAlert,
    #[error("an identity has at most {ACTIVE_MAX} mount credentials: revoke one")]
    TooManyActive,
    #[error("an identity can create {CREATED_MAX} mount credentials in all: ask an admin for a credential")]
    TooManyCreated,
    #[error("the cluster's remaining identities are kept for admins: ask one for a credential")]
    TooManyIdentities,
    #[error("a computer's name has 1 to {LABEL_MAX} ASCII letters, digits or characters of . _ - @")]
    InvalidLabel,
}

impl From<MountError> for Status {
    fn from(error: MountError) -> Self {
        Self::failed_precondition(error.to_string())
    }
}

/// Whether an identity may create any.
pub fn check_parent(parent: &IdentityRow, keys: &IdentityKeysRow) -> Result<(), MountError> {
    let is_ordinary_user = parent.user.as_ref().is_some_and(|user| user.uid != 0);
    if keys.parent != 0 {
        Err(MountError::IsMount)
    } else if is_ordinary_user || parent.role() == Role::Admin {
        Ok(())
    } else {
        Err(MountError::ActsAsRoot)
    }
}

pub const fn check_room(active: usize, created: usize, identities: usize) -> Result<(), MountError> {
    if created >= CREATED_MAX {
        Err(MountError::TooManyCreated)
    } else if active >= ACTIVE_MAX {
        Err(MountError::TooManyActive)
    } else if identities >= IDENTITIES_MAX / 2 {
        Err(MountError::TooManyIdentities)
    } else {
        Ok(())
    }
}

/// The parent's rule and expiry, without the right to administer.
pub fn derive_rule(parent: &IdentityRow, label: &str) -> Result<IdentityRow, MountError> {
    if label.len() > LABEL_MAX || check_name(label).is_err() {
        return Err(MountError::InvalidLabel);
    }

    let room = NAME_MAX - INFIX.len() - label.len();
    let role = if parent.role() == Role::Admin { Role::Machine } else { parent.role() };
    Ok(IdentityRow {
        name: format!("{:.room$}{INFIX}{label}", parent.name),
        role: role.into(),
        ..parent.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Cred;

    fn identity(role: Role, uid: Option<u32>) -> IdentityRow {
        let user = uid.map(|uid| Cred { uid, ..Cred::default() });
        IdentityRow { name: "ann".into(), role: role.into(), user, ..IdentityRow::default() }
    }

    #[test]
    fn only_admins_and_ordinary_users_create_them() {
        for (role, uid, parent, expected) in [
            (Role::Admin, None, 0, Ok(())),
            (Role::User, Some(7), 0, Ok(())),
            (Role::User, Some(7), 1, Err(MountError::IsMount)),
            (Role::User, Some(0), 0, Err(MountError::ActsAsRoot)),
            (Role::Machine, None, 0, Err(MountError::ActsAsRoot)),
        ] {
            let keys = IdentityKeysRow { parent, ..IdentityKeysRow::default() };
            assert_eq!(check_parent(&identity(role, uid), &keys), expected);
        }
    }

    #[test]
    fn the_rule_keeps_every_restriction() {
        let parent = IdentityRow { root: 5, read_only: true, expires_ms: 9, ..identity(Role::User, Some(7)) };
        assert_eq!(derive_rule(&parent, "pc"), Ok(IdentityRow { name: "ann.mount.pc".into(), ..parent }));
        assert_eq!(derive_rule(&identity(Role::Admin, None), "pc").unwrap().role(), Role::Machine);
    }

    #[test]
    fn the_name_is_always_valid() {
        let parent = IdentityRow { name: "n".repeat(NAME_MAX), ..IdentityRow::default() };
        assert!(check_name(&derive_rule(&parent, &"l".repeat(LABEL_MAX)).unwrap().name).is_ok());
        for label in ["", "a b", "é", &"l".repeat(LABEL_MAX + 1)] {
            assert_eq!(derive_rule(&parent, label), Err(MountError::InvalidLabel));
        }
    }

    #[test]
    fn users_cannot_use_up_the_identities() {
        assert_eq!(check_room(ACTIVE_MAX - 1, CREATED_MAX - 1, 0), Ok(()));
        assert_eq!(check_room(ACTIVE_MAX, 0, 0), Err(MountError::TooManyActive));
        assert_eq!(check_room(0, CREATED_MAX, 0), Err(MountError::TooManyCreated));
        assert_eq!(check_room(0, 0, IDENTITIES_MAX / 2), Err(MountError::TooManyIdentities));
    }
}
