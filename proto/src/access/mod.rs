//! Access control: roles, identities and the `authentication` setting.

pub mod access_key;
mod inode_numbers;
pub mod join_token;
pub mod placed_token;
mod range_lease;
pub mod rates;
pub mod scoped_token;
mod sign_outs;

use crate::v1::{ChangeAccess, ChangeSharing, Cred, IdentityRow, Role};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// The longest name of an identity, in bytes.
pub const NAME_MAX: usize = 64;
/// The most supplementary groups of a user identity.
pub const GROUPS_MAX: usize = 256;
/// The default lifetime of a certificate.
pub const CERTIFICATE_LIFETIME_S: u64 = 365 * 86_400;
/// The file of the revocation list in a data directory.
pub const REVOCATIONS_FILE: &str = "REVOCATIONS";
/// The largest message with revocation lists.
pub const REVOCATIONS_MESSAGE_MAX: usize = 64 << 20;

/// Whether a server demands a credential of its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Authentication {
    #[default]
    Off,
    /// Peers with and without a credential are served. This is the state during a migration.
    Optional,
    Required,
}

impl Authentication {
    /// The value as in a settings file.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Optional => "optional",
            Self::Required => "required",
        }
    }
}

impl Role {
    /// Every role that an identity can have.
    pub const ALL: [Self; 5] = [Self::Admin, Self::Machine, Self::User, Self::Chunkd, Self::Master];

    /// The name in certificates, tokens and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Admin => "admin",
            Self::Machine => "machine",
            Self::User => "user",
            Self::Chunkd => "chunkd",
            Self::Master => "master",
        }
    }

    /// The inverse of [`Role::name`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Whether this is the role of a server.
    #[must_use]
    pub const fn is_node(self) -> bool {
        matches!(self, Self::Chunkd | Self::Master)
    }
}

impl IdentityRow {
    /// Whether the identity is neither revoked nor expired.
    #[must_use]
    pub const fn is_active(&self, now_ms: u64) -> bool {
        self.revoked_ms == 0 && (self.expires_ms == 0 || now_ms < self.expires_ms)
    }

    /// Whether its role can have its restrictions.
    #[must_use]
    pub fn fits_role(&self) -> bool {
        let is_restricted = self.root != 0 || self.read_only || self.root_squash;
        match (self.role(), &self.user) {
            (Role::Admin | Role::Chunkd, None) => !is_restricted,
            (Role::Machine, None) => true,
            (Role::User, Some(user)) => {
                // The highest number introduces capabilities.
                let has_reserved_id = user.uid == u32::MAX || user.all_groups().any(|gid| gid == u32::MAX);
                user.groups.len() <= GROUPS_MAX && !has_reserved_id
            }
            _ => false,
        }
    }

    /// Whether it has the root and all the groups of another rule.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let has_group = |gid| self.user.as_ref().is_some_and(|user| user.in_group(gid));
        self.root == other.root && other.user.iter().flat_map(Cred::all_groups).all(has_group)
    }
}

impl Cred {
    /// A user with these groups, each once. The first is the primary one. None: there is no group.
    #[must_use]
    pub fn with_groups(uid: u32, groups: impl IntoIterator<Item = u32>) -> Option<Self> {
        let mut seen = BTreeSet::new();
        let mut groups = groups.into_iter().filter(|gid| seen.insert(*gid));
        Some(Self { uid, gid: groups.next()?, groups: groups.collect() })
    }

    /// The primary group, and then the others.
    pub fn all_groups(&self) -> impl Iterator<Item = u32> {
        [self.gid].into_iter().chain(self.groups.iter().copied())
    }
}

impl ChangeAccess {
    /// Whether it writes fields of level 8.
    #[must_use]
    pub fn records_renewals(&self) -> bool {
        self.identities.iter().any(|row| row.renewed_ms != 0 || row.has_copies)
    }

    /// Whether it writes the fields of level 8 for a changed or revoked identity.
    #[must_use]
    pub fn records_changes(&self) -> bool {
        self.identities.iter().any(|row| row.changed_ms != 0 || !row.last_addresses.is_empty())
    }

    #[must_use]
    pub fn has_limits(&self) -> bool {
        self.access.as_ref().is_some_and(|row| !row.limits.is_empty())
    }
}

impl ChangeSharing {
    /// Whether it writes fields of level 8.
    #[must_use]
    pub fn records_renewals_or_sign_outs(&self) -> bool {
        self.access.iter().any(ChangeAccess::records_renewals)
            || self.keys.iter().any(|row| row.sign_outs.is_some())
    }
}

/// Whether a character may be part of an identity's name.
#[must_use]
pub const fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-' | '@')
}

/// Checks the name of an identity.
///
/// # Errors
/// A line that states the rule.
pub fn check_name(name: &str) -> Result<String, String> {
    if (1..=NAME_MAX).contains(&name.len()) && name.chars().all(is_name_character) {
        return Ok(name.to_owned());
    }
    Err(format!("a name has 1 to {NAME_MAX} ASCII letters, digits or characters of . _ - @"))
}

/// SHA-256.
#[must_use]
pub fn digest(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// The id of the identity that has this public key. It is never 0.
#[must_use]
pub fn id_of_key(public_key: &[u8]) -> u64 {
    u64::from_be_bytes(*digest(public_key).first_chunk().expect("32 bytes")).max(1)
}
