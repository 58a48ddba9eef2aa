//! Why a user is not added or removed.

use super::accounts::AccountError;
use super::directories::Kept;
use dfs_proto::FsError;
use dfs_proto::access::{GROUPS_MAX, NAME_MAX};

/// Of the errors of an addition, only [`UserError::Incomplete`] comes after a change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UserError {
    #[error(
        "{0:?} is no valid name: use 1 to {NAME_MAX} ASCII letters, digits or characters of . _ - @, \
         and begin with neither . nor -"
    )]
    InvalidName(String),
    #[error("the uid {0} is reserved: choose another")]
    ReservedUid(u32),
    #[error("a user can have at most {GROUPS_MAX} further groups")]
    TooManyGroups,
    #[error("a user who is confined to the home cannot reach a team's directory")]
    ConfinedMember,
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error("{name} is the group {local} on this machine, but its team has the group {team}: give a number")]
    TwoGroups { name: String, local: u32, team: u32 },
    #[error("the identity {0} exists, and is not that of this user: choose another name")]
    OtherIdentity(String),
    #[error("the uid {uid} belongs to {holder}: choose another, or force it if that is the same person")]
    UidTaken { uid: u32, holder: String },
    #[error("{path} belongs to user {uid}: give that uid if it is the same person, or rename the directory")]
    OtherHome { path: String, uid: u32 },
    #[error("{path} exists, and {reason}: change its owner or rename it")]
    Occupied { path: String, reason: Kept },
    #[error("all numbers for new users and teams are in use: give one")]
    NoFreeId,
    #[error("there is no user {0}")]
    NotFound(String),
    #[error(transparent)]
    Cluster(#[from] FsError),
    #[error("{0}; a repeat continues")]
    Incomplete(FsError),
}

impl UserError {
    /// Whether the request makes no sense, whatever the cluster's state.
    #[must_use]
    pub const fn is_bad_input(&self) -> bool {
        matches!(
            self,
            Self::InvalidName(_)
                | Self::ReservedUid(_)
                | Self::TooManyGroups
                | Self::ConfinedMember
                | Self::Account(AccountError::UnknownUser(_) | AccountError::UnknownGroup(_))
        )
    }
}
