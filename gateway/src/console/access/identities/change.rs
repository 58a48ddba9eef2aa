//! Changes the folder and the groups of an identity, as `dfs access set` does.

use super::folder::Folder;
use super::users::{items, users_of};
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::tenants::Caller;
use axum::Extension;
use dfs_client::v1::ChangeIdentityRequest;
use std::sync::Arc;

request! {
    pub struct ChangeRequest {
        /// The identity.
        name: String,
        /// The folder to which it is confined from now on. By default it stays.
        path: Vec<u8>,
        /// All its groups, by name or number, separated by commas, the primary one first. By default they
        /// stay.
        groups: String,
    }
}

pub async fn change(
    admin: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<ChangeRequest>,
) -> Reply {
    let users = users_of(&admin)?;
    let ChangeRequest { name, path, groups } = request;

    let mut change = ChangeIdentityRequest { name: name.clone(), ..ChangeIdentityRequest::default() };
    for group in items(&groups) {
        change.groups.push(users.gid(&group).await?);
    }
    if !path.is_empty() {
        change.root = Folder::new(&admin.fs, &path).open().await?.attr().ino;
        change.path = path.into();
    }

    admin.admin()?.change_identity(change).await?;
    caller.gateway.tenants.expire_confirmations(&name);
    Ok(Json(()))
}
