//! JSON of identities, credentials and join tokens.

use super::values::{Name, Time};
use dfs_client::v1::{self, Cred};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An identity and its limits.
#[derive(Serialize, JsonSchema)]
pub struct Identity {
    /// Its name.
    pub name: String,
    /// `admin`, `machine`, `user`, `chunkd` or `master`.
    pub role: &'static str,
    /// `active`, `expired` or `revoked`.
    pub state: &'static str,
    /// The directory that it sees as `/`.
    pub path: Name,
    /// Whether its changes are refused.
    pub read_only: bool,
    /// Whether user and group 0 are mapped to nobody.
    pub root_squash: bool,
    /// The user that all its requests run as, if any.
    pub user: Option<User>,
    /// When it was created, if known.
    pub created: Option<Time>,
    /// When it ends. Null: never.
    pub expires: Option<Time>,
    /// When it was revoked, if it was.
    pub revoked: Option<Time>,
}

/// A user with its groups.
#[derive(Serialize, JsonSchema)]
pub struct User {
    /// The user.
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// The further groups.
    pub groups: Vec<u32>,
}

impl From<&Cred> for User {
    fn from(user: &Cred) -> Self {
        Self { uid: user.uid, gid: user.gid, groups: user.groups.clone() }
    }
}

/// The identity that was created.
#[derive(Serialize, JsonSchema)]
pub struct NewIdentity {
    /// Its name.
    pub name: String,
    /// `admin`, `machine` or `user`.
    pub role: &'static str,
    /// The file that was written.
    pub credential: String,
}

/// An identity's keys for S3, WebDAV and the console.
#[derive(Deserialize, Serialize, JsonSchema)]
pub struct AccessKey {
    /// The public part.
    pub access_key: String,
    /// The secret part.
    pub secret_key: String,
}

/// What an identity may protect with Object Lock.
#[derive(Serialize, JsonSchema)]
pub struct LockGrant {
    /// The identity's name.
    pub name: String,
    /// The longest retention in seconds. Null if it may lock nothing.
    pub max_retention_s: Option<u64>,
    /// The most bytes that it may have locked. Null if it may lock nothing.
    pub max_bytes: Option<u64>,
    /// Whether it may shorten a retention in governance mode.
    pub may_bypass_governance: bool,
    /// The bytes that count towards `max_bytes`.
    pub locked_bytes: u64,
}

/// The identity that was revoked.
#[derive(Serialize, JsonSchema)]
pub struct Revoked {
    /// Its name.
    pub name: String,
    /// False if it had been revoked before.
    pub revoked: bool,
}

/// The result of a renewal.
#[derive(Serialize, JsonSchema)]
pub struct Renewed {
    /// False if the credential was up to date.
    pub renewed: bool,
}

/// The state of a rotation of the certificate authority.
#[derive(Serialize, JsonSchema)]
pub struct Authorities {
    /// The number of trusted authorities.
    pub authorities: u32,
    /// The identities that have not renewed their credentials yet.
    pub waiting: Vec<String>,
}

/// A token with which machines can join.
#[derive(Serialize, JsonSchema)]
pub struct JoinToken {
    /// The argument for `dfs cluster join`. It is secret.
    pub token: String,
    /// `master`, `chunkd` or `client`, or several with commas.
    pub role: String,
    /// How many machines may join with it.
    pub uses: u32,
    /// When it ends.
    pub expires: Time,
}

/// The rate limits of an identity or a user, over all its clients.
#[derive(Serialize, JsonSchema)]
pub struct Limit {
    /// The identity, if they are those of one.
    pub identity: Option<String>,
    /// The user, if they are those of one.
    pub uid: Option<u32>,
    /// That user's name on this machine, or else the number.
    pub user: Option<String>,
    /// The limit on reads, if any.
    pub read_bytes_per_s: Option<u64>,
    /// The limit on writes, if any.
    pub write_bytes_per_s: Option<u64>,
    /// The limit on operations, if any.
    pub ops_per_s: Option<u64>,
}

impl From<&v1::RateLimit> for Limit {
    fn from(limit: &v1::RateLimit) -> Self {
        let rates = limit.rates.unwrap_or_default();
        Self {
            identity: limit.uid.is_none().then(|| limit.identity.clone()),
            uid: limit.uid,
            user: limit.uid.map(crate::format::accounts::user_name),
            read_bytes_per_s: rates.of(v1::Resource::Read),
            write_bytes_per_s: rates.of(v1::Resource::Write),
            ops_per_s: rates.of(v1::Resource::Ops),
        }
    }
}
