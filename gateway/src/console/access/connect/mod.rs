//! A user's own keys and mount credentials, and how to connect with them.

mod commands;
mod endpoints;

use super::identities::Keys;
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::session::{self, WithCookie};
use crate::console::user::User;
use crate::http::{self, Failure};
use crate::tenants::Caller;
use axum::Extension;
use commands::ClientCommands;
use dfs_client::{ErrorCode, FsError};
use endpoints::Endpoint;
use hyper::{HeaderMap, StatusCode};
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::Arc;

/// A credential that the caller has created for mounting.
#[derive(Serialize, JsonSchema)]
pub struct MountCredential {
    /// The name of its identity.
    name: String,
    /// In milliseconds since 1970.
    created: u64,
    /// Mounts at `~/dfs`, with `NAME.credential` in the current directory.
    command: String,
}

/// The caller's keys, and where to use them.
#[derive(Serialize, JsonSchema)]
pub struct Connection {
    /// The user name for S3, WebDAV and the console.
    access_key: String,
    /// Its password.
    secret_key: String,
    /// When the secret key was last replaced, in milliseconds since 1970.
    replaced: Option<u64>,
    /// Always true.
    replaceable: bool,
    /// The active ones, oldest first.
    mounts: Vec<MountCredential>,
    /// Why this identity can create no mount credential.
    mount_refusal: Option<String>,
    /// The uid that the user of a mount must have on its computer. Null: the identity can act as any user.
    uid: Option<u32>,
    /// The group of that user's new files.
    gid: Option<u32>,
    /// Null if it is not served.
    s3: Option<Endpoint>,
    /// Null if it is not served.
    webdav: Option<Endpoint>,
    /// They contain the secret key.
    commands: ClientCommands,
}

pub async fn describe(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    headers: HeaderMap,
) -> Reply<Connection> {
    let own = &user.tenant.delegation;
    let key = caller.proved_key()?;
    let state = own.admin.own_keys().await?;

    let host = http::host_name(&headers);
    let s3 = endpoints::s3(&caller.gateway.config, &host);
    let webdav = endpoints::webdav(&caller.gateway.config, &host);
    let mounts = state.mounts.into_iter().map(|row| MountCredential {
        command: commands::mount(&row.name),
        name: row.name,
        created: row.created_ms,
    });

    Ok(Json(Connection {
        access_key: key.access_key.clone(),
        secret_key: key.secret_key.clone(),
        replaced: Some(state.replaced_ms).filter(|time| *time != 0),
        replaceable: state.is_replaceable,
        mounts: mounts.collect(),
        mount_refusal: Some(state.mount_refusal).filter(|line| !line.is_empty()),
        uid: own.identity.user.as_ref().map(|user| user.uid),
        gid: own.identity.user.as_ref().map(|user| user.gid),
        commands: ClientCommands::new(&own.identity.name, key, s3.as_ref(), webdav.as_ref()),
        s3,
        webdav,
    }))
}

/// A command that the leader has not answered may have taken effect.
fn explain_doubt(error: FsError, advice: &str) -> Failure {
    if error.code != ErrorCode::ErrorUnavailable {
        return error.into();
    }
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, format!("The cluster did not confirm this. {advice}"))
}

request! {
    pub struct ReplaceRequest {
        /// For admins: another identity. By default, the caller.
        name: String,
    }
}

pub async fn replace_secret(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<ReplaceRequest>,
) -> Result<WithCookie<Keys>, Failure> {
    const IN_DOUBT: &str = "The secret key may have been replaced: `dfs access key` prints the valid one.";

    let own = &user.tenant.delegation;
    let proved = caller.proved_key()?;
    let is_own = request.name.is_empty() || request.name == own.identity.name;

    let replaced = if is_own {
        own.admin.replace_secret("", proved).await
    } else {
        user.admin()?.replace_secret(&request.name, proved).await
    };
    caller.gateway.tenants.expire_confirmations(if is_own { &own.identity.name } else { &request.name });
    let key = replaced.map_err(|error| explain_doubt(error, IN_DOUBT))?;

    let body = Keys { access_key: key.access_key.clone(), secret_key: key.secret_key.clone() };
    Ok(session::begin_session(&caller, if is_own { &key } else { proved }, body))
}

request! {
    pub struct CreateMountRequest {
        /// The computer that it is for: up to 24 letters, digits or characters of `._-@`.
        label: String,
    }
}

/// A mount credential that was just created.
#[derive(Serialize, JsonSchema)]
pub struct NewMountCredential {
    /// The name of its identity.
    name: String,
    /// The text of the file `NAME.credential`. There is no other copy.
    credential: String,
    /// Mounts at `~/dfs`, with that file in the current directory.
    command: String,
}

pub async fn create_mount(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<CreateMountRequest>,
) -> Reply<NewMountCredential> {
    const IN_DOUBT: &str = "If the credential is listed later, revoke it: nobody has its file.";

    let created =
        user.tenant.delegation.admin.create_mount_credential(&request.label, caller.proved_key()?).await;
    let credential = created.map_err(|error| explain_doubt(error, IN_DOUBT))?;

    let name = credential.subject.name.clone();
    Ok(Json(NewMountCredential { command: commands::mount(&name), name, credential: credential.to_text() }))
}

request! {
    pub struct RevokeMountRequest {
        /// One of the caller's mount credentials.
        name: String,
    }
}

pub async fn revoke_mount(user: User, Form(request): Form<RevokeMountRequest>) -> Reply {
    user.tenant.delegation.admin.revoke_mount_credential(&request.name).await?;
    Ok(Json(()))
}
