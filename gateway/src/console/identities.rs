//! Identities and their keys, for admins.

use super::messages::{Form, Json, Reply, text};
use super::user::User;
use crate::http::{Field, Parameters};
use crate::now_ms;
use dfs_client::Cred;
use dfs_client::v1::{AccessKey, IdentityRow, Role};
use dfs_env::settings::seconds;
use serde::Serialize;

#[derive(Default, Serialize)]
pub struct Identity {
    name: String,
    role: &'static str,
    path: String,
    read_only: bool,
    /// 0: never.
    expires: u64,
    user: Option<String>,
    revoked: bool,
    active: bool,
}

/// The identities of nodes come last.
pub async fn list(user: User) -> Reply<Vec<Identity>> {
    let mut rows = user.admin()?.identities().await?;
    rows.sort_by_key(|row| (row.role().is_node(), row.name.clone()));

    let identities = rows.iter().map(|row| Identity {
        name: row.name.clone(),
        role: row.role().name(),
        path: text(&row.path),
        read_only: row.read_only,
        expires: row.expires_ms,
        user: row.user.as_ref().map(|user| format!("{}:{}", user.uid, user.gid)),
        revoked: row.revoked_ms != 0,
        active: row.is_active(now_ms()),
    });
    Ok(Json(identities.collect()))
}

pub struct CreateRequest {
    name: String,
    /// The folder to which it is confined.
    path: Vec<u8>,
    user: Field<Cred>,
    admin: bool,
    read_only: bool,
    lifetime_s: Field<u64>,
}

impl From<&Parameters> for CreateRequest {
    fn from(form: &Parameters) -> Self {
        Self {
            name: form.text("name").into(),
            path: form.bytes("path").into(),
            user: form.parsed("user", |text| parse_user(text).ok_or("expected UID:GID, as in 1000:1000")),
            admin: form.has("admin"),
            read_only: form.has("read_only"),
            lifetime_s: form.parsed("expires", seconds),
        }
    }
}

pub fn parse_user(text: &str) -> Option<Cred> {
    let (uid, gid) = text.split_once(':')?;
    Some(Cred { uid: uid.parse().ok()?, gid: gid.parse().ok()?, groups: Vec::new() })
}

fn choose_role(is_admin: bool, user: Option<&Cred>) -> Role {
    match (is_admin, user) {
        (true, _) => Role::Admin,
        (false, Some(_)) => Role::User,
        (false, None) => Role::Machine,
    }
}

/// The masters take 0 for "never", which only an empty field may mean.
fn lifetime_ms(seconds: Option<u64>) -> u64 {
    seconds.map_or(0, |seconds| seconds.max(1).saturating_mul(1000))
}

#[derive(Default, Serialize)]
pub struct Keys {
    access_key: String,
    secret_key: String,
    /// Only of a new identity: its private key is stored nowhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<String>,
}

pub async fn create(user: User, Form(request): Form<CreateRequest>) -> Reply<Keys> {
    let admin = user.admin()?;
    let acts_as = request.user?;
    let root = user.managed_inode(&request.path).await?.attr().ino;

    let rule = IdentityRow {
        name: request.name.clone(),
        role: choose_role(request.admin, acts_as.as_ref()).into(),
        root,
        path: request.path.into(),
        read_only: request.read_only,
        user: acts_as,
        ..IdentityRow::default()
    };
    let credential = admin.create_identity(rule, lifetime_ms(request.lifetime_s?)).await?;

    let AccessKey { access_key, secret_key } = admin.access_key(&request.name).await?;
    Ok(Json(Keys { access_key, secret_key, credential: Some(credential) }))
}

pub struct NameRequest {
    name: String,
}

impl From<&Parameters> for NameRequest {
    fn from(form: &Parameters) -> Self {
        Self { name: form.text("name").into() }
    }
}

pub async fn show_keys(user: User, Form(request): Form<NameRequest>) -> Reply<Keys> {
    let AccessKey { access_key, secret_key } = user.admin()?.access_key(&request.name).await?;
    Ok(Json(Keys { access_key, secret_key, credential: None }))
}

pub async fn revoke(user: User, Form(request): Form<NameRequest>) -> Reply {
    user.admin()?.revoke_identity(&request.name).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::messages::assert_matches_typedef;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<Identity>();
        assert_matches_typedef::<Keys>();
    }

    #[test]
    fn a_mistyped_user_does_not_make_an_identity_that_acts_as_anyone() {
        let role = |form| {
            let request = CreateRequest::from(&Parameters::parse(form));
            Some(choose_role(request.admin, request.user.ok()?.as_ref()))
        };
        assert_eq!(role("user="), Some(Role::Machine));
        assert_eq!(role("user=1:2"), Some(Role::User));
        assert_eq!(role("user=1:2&admin=on"), Some(Role::Admin));
        for form in ["user=1", "user=1:", "user=1:2:3", "user=-1:0", "user=4294967296:0"] {
            assert_eq!(role(form), None, "{form}");
        }
    }

    #[test]
    fn a_lifetime_of_zero_is_not_endless() {
        assert_eq!([None, Some(0), Some(2), Some(u64::MAX)].map(lifetime_ms), [0, 1000, 2000, u64::MAX]);
    }
}
