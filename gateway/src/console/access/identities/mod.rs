//! Identities and their keys, for admins.

mod change;
mod creation;
mod dependents;
mod folder;
mod users;

pub use change::change;
pub use creation::create;
pub use users::add_user;

use crate::config::Config;
use crate::console::messages::{Form, Json, Reply, text};
use crate::console::request::request;
use crate::console::user::User;
use crate::console::user_database::look_up;
use crate::http::{Failure, Refusal};
use crate::tenants::Caller;
use axum::Extension;
use dependents::Dependents;
use dfs_client::users::accounts;
use dfs_client::v1::{AccessKey, Cred};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;

/// An identity and its rule.
#[derive(Serialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "they are the keys of a response")]
pub struct Identity {
    /// Its name.
    name: String,
    /// `admin`, `machine`, `user` or `chunkd`.
    role: &'static str,
    /// The folder that it sees as `/`, as that was named at its creation. Empty: the top folder.
    path: String,
    /// It can change nothing.
    read_only: bool,
    /// When it ends, in milliseconds since 1970. 0: never.
    expires: u64,
    /// The `UID:GID` that it acts as.
    user: Option<String>,
    /// The same with all its groups, by the names of the gateway's machine where it has them.
    user_names: Option<String>,
    /// It was revoked.
    revoked: bool,
    /// It is neither revoked nor expired.
    active: bool,
    /// Another identity has created it for mounting.
    mount_credential: bool,
    /// What its revocation would break. `/api/revoke` then needs `confirm`.
    warning: Option<&'static str>,
}

/// The identities of nodes come last.
async fn describe_all(user: &User, config: &Config) -> Result<Vec<Identity>, Failure> {
    let admin = user.admin()?;
    let mut rows = admin.identities().await?;
    rows.sort_by_key(|row| (row.role().is_node(), row.name.clone()));

    let keys = admin.identity_keys().await?;
    let mounts: BTreeSet<_> = keys.iter().flat_map(|row| row.mounts.clone()).collect();
    let dependents = Dependents {
        identities: &rows,
        gateways: keys.iter().filter(|row| row.runs_gateway).map(|row| row.identity).collect(),
        this_gateway: &config.identity,
        anonymous: config.anonymous.as_deref(),
        caller: &user.tenant.delegation.identity.name,
        now_ms: user.fs.now().millis(),
    };

    let users: Vec<Option<Cred>> = rows.iter().map(|row| row.user.clone()).collect();
    let describe = |user: Option<Cred>| user.as_ref().map(accounts::describe);
    let names: Vec<_> = look_up(move || users.into_iter().map(describe).collect()).await;

    let identities = rows.iter().zip(names).map(|(row, user_names)| Identity {
        name: row.name.clone(),
        role: row.role().name(),
        path: text(&row.path),
        read_only: row.read_only,
        expires: row.expires_ms,
        user: row.user.as_ref().map(|user| format!("{}:{}", user.uid, user.gid)),
        user_names,
        revoked: row.revoked_ms != 0,
        active: row.is_active(dependents.now_ms),
        mount_credential: mounts.contains(&row.id),
        warning: dependents.warning(row),
    });
    Ok(identities.collect())
}

pub async fn list(user: User, Extension(caller): Extension<Arc<Caller>>) -> Reply<Vec<Identity>> {
    describe_all(&user, &caller.gateway.config).await.map(Json)
}

request! {
    pub struct NameRequest {
        /// The identity.
        name: String,
    }
}

/// An identity's keys.
#[derive(Serialize, JsonSchema)]
pub struct Keys {
    /// The user name for S3, WebDAV and the console.
    pub access_key: String,
    /// Its password.
    pub secret_key: String,
}

pub async fn show_keys(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<NameRequest>,
) -> Reply<Keys> {
    let AccessKey { access_key, secret_key } = user.admin()?.access_key(&request.name).await?;

    // An admin's replaced key must not fetch its successor.
    let proved = caller.proved_key()?;
    if access_key == proved.access_key && !proved.has_secret(&secret_key) {
        return Err(Refusal::Denied.into());
    }
    Ok(Json(Keys { access_key, secret_key }))
}

request! {
    pub struct RevokeRequest {
        /// The identity.
        name: String,
        /// The name again. Without it, an identity that others are known to depend on is refused with 409.
        confirm: String,
    }
}

pub async fn revoke(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<RevokeRequest>,
) -> Reply {
    let RevokeRequest { name, confirm } = request;
    if confirm != name {
        // Identities can share a name, and are then revoked together.
        let all = describe_all(&user, &caller.gateway.config).await?;
        if let Some(warning) = all.iter().filter(|row| row.name == name).find_map(|row| row.warning) {
            let line =
                format!("{name} was not revoked. {warning} To revoke it anyway, confirm with its name.");
            return Err(Failure::new(StatusCode::CONFLICT, line));
        }
    }

    user.admin()?.revoke_identity(&name).await?;
    caller.gateway.tenants.expire_confirmations(&name);
    Ok(Json(()))
}
