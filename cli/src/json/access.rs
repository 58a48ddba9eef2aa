//! JSON of users, identities, credentials and join tokens.

use super::values::{Name, Time};
use dfs_client::users;
use dfs_client::v1::{self, Cred, IdentityRow};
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

impl Identity {
    pub fn new(row: &IdentityRow, now_ms: u64) -> Self {
        Self {
            name: row.name.clone(),
            role: row.role().name(),
            state: match row.revoked_ms {
                0 if row.is_active(now_ms) => "active",
                0 => "expired",
                _ => "revoked",
            },
            path: Name::new(if row.root == 0 { b"/" } else { &row.path }),
            read_only: row.read_only,
            root_squash: row.root_squash,
            user: row.user.as_ref().map(User::from),
            created: Time::if_set(row.created_ms),
            expires: Time::if_set(row.expires_ms),
            revoked: Time::if_set(row.revoked_ms),
        }
    }
}

/// What `dfs access import` reads. It has no secrets.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityFile {
    /// One for each name.
    pub identities: Vec<ExportedIdentity>,
}

/// The rule of a user or a machine.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExportedIdentity {
    /// Its name.
    pub name: String,
    /// `user` or `machine`.
    pub role: String,
    /// The directory that it sees as `/`.
    pub path: Name,
    /// Whether its changes are refused.
    pub read_only: bool,
    /// Whether user and group 0 are mapped to nobody.
    pub root_squash: bool,
    /// The user that all its requests run as, if any.
    pub user: Option<User>,
    /// When it ends, in UTC as in RFC 3339. Null: never.
    pub expires: Option<String>,
    /// When it was revoked, if it was.
    pub revoked: Option<String>,
}

/// What an import does with one identity.
#[derive(Serialize, JsonSchema)]
pub struct Imported {
    /// Its name.
    pub name: String,
    /// `create`, `change`, `revoke` or `none`.
    pub action: &'static str,
    /// The file that was written, if any.
    pub credential: Option<String>,
}

/// A user's home and identity.
#[derive(Serialize, JsonSchema)]
pub struct Person {
    /// The name of both.
    pub name: String,
    /// The numbers of its identity, or without one those of its home.
    #[serde(flatten)]
    pub user: User,
    /// The teams among its groups.
    pub teams: Vec<String>,
    /// The home's path.
    pub home: String,
    /// The bytes in the home.
    pub used_bytes: u64,
    /// Their limit, if any.
    pub quota_bytes: Option<u64>,
    /// Whether it has an active identity.
    pub identity: bool,
}

impl From<&users::User> for Person {
    fn from(user: &users::User) -> Self {
        Self {
            name: user.name.clone(),
            user: User::from(&user.cred),
            teams: user.teams.clone(),
            home: user.home.clone(),
            used_bytes: user.used_bytes,
            quota_bytes: user.quota,
            identity: user.has_identity,
        }
    }
}

/// The user that was added.
#[derive(Serialize, JsonSchema)]
pub struct AddedUser {
    /// The user as it is now.
    #[serde(flatten)]
    pub person: Person,
    /// The file that was written. Null: it had an identity already, or gets none.
    pub credential: Option<String>,
}

/// The user that was removed.
#[derive(Serialize, JsonSchema)]
pub struct RemovedUser {
    /// Its name.
    pub name: String,
    /// False if it had been removed before.
    pub removed: bool,
    /// The home, which stays. Null: it has none.
    pub home: Option<String>,
}

/// A user with its groups.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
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
