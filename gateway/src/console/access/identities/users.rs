//! Adds a user, as `dfs user add` does.

use crate::console::messages::{Form, Json, Reply};
use crate::console::request::{Size, request};
use crate::console::user::User;
use crate::console::user_database::look_up;
use crate::http::{Failure, Field, explain};
use crate::tenants::Caller;
use axum::Extension;
use dfs_client::Cred;
use dfs_client::users::{Layout, NewUser, UserError, Users, accounts};
use dfs_client::v1::AccessKey;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::Arc;

request! {
    pub struct AddRequest {
        /// The name of the identity, and of the home in `/home`.
        name: String,
        /// By default that of the name on the gateway's machine, or else a free one.
        uid: String,
        /// Further groups, by name or number, separated by commas.
        groups: String,
        /// The same, each with a folder in `/teams` that only its members can use.
        teams: String,
        /// The most data in the home, such as `100GiB`.
        quota: Field<Size>,
        /// The identity sees the home as `/`.
        confine: bool,
        /// Accept a uid that somebody of another name has.
        force: bool,
    }
}

/// A user who was just added, or who was there already.
#[derive(Serialize, JsonSchema)]
pub struct AddedUser {
    uid: u32,
    /// The home's path.
    home: String,
    /// The names of the user's teams.
    teams: Vec<String>,
    /// Empty if the user was there already, or if it could not be read, which a warning then says.
    access_key: String,
    /// Likewise.
    secret_key: String,
    /// The text of the credential file, if the identity is new. There is no other copy.
    credential: Option<String>,
    /// What may be a mistake, or does not work yet.
    warnings: Vec<String>,
}

impl From<UserError> for Failure {
    fn from(error: UserError) -> Self {
        match error {
            UserError::Cluster(error) => error.into(),
            UserError::Incomplete(error) => Self::from(error).after("The user is incomplete: add it again."),
            error if error.is_bad_input() => Self::bad_request(error.to_string()),
            error => Self::new(StatusCode::CONFLICT, error.to_string()),
        }
    }
}

pub fn users_of(admin: &User) -> Result<Users, Failure> {
    Ok(Users::new(admin.fs.as_user(Cred::default()), Some(admin.admin()?.clone()), Layout::default()))
}

/// The items of a list with commas.
pub fn items(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

pub async fn add_user(
    admin: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<AddRequest>,
) -> Reply<AddedUser> {
    let users = users_of(&admin)?;
    let AddRequest { name, uid, groups, teams, quota, confine, force } = request;
    let uid = if uid.is_empty() { None } else { Some(look_up(move || accounts::uid(&uid)).await) };
    let new = NewUser {
        name: name.clone(),
        uid: uid.transpose().map_err(UserError::from)?,
        groups: items(&groups),
        teams: items(&teams),
        quota: quota?.map(|Size(bytes)| bytes),
        confine,
        force,
    };

    let added = users.add(new, None).await?;
    caller.gateway.tenants.expire_confirmations(&name);

    // From here on the call succeeds: its answer has the only copy of the credential.
    let mut warnings = Vec::from_iter(added.warning);
    let keys = match added.credential {
        Some(_) => admin.admin()?.access_key(&name).await,
        None => Ok(AccessKey::default()),
    };
    let AccessKey { access_key, secret_key } = keys.unwrap_or_else(|error| {
        warnings.push(format!("The keys could not be read: ask for them again. {}", explain(&error)));
        AccessKey::default()
    });

    Ok(Json(AddedUser {
        uid: added.user.cred.uid,
        home: added.user.home,
        teams: added.user.teams,
        access_key,
        secret_key,
        credential: added.credential,
        warnings,
    }))
}
