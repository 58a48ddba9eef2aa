//! The signed-in user, through whom a handler reaches the cluster.

use super::messages::Json;
use super::{outer_snapshots, session};
use crate::Gateway;
use crate::http::Failure;
use crate::s3::{Arrival, OwnFiles, store_retained};
use crate::tenants::{Caller, Tenant};
use axum::extract::FromRequestParts;
use dfs_client::v1::Role;
use dfs_client::{Admin, Cred, FileSystem, FsResult, Inode};
use hyper::StatusCode;
use hyper::http::request::Parts;
use percent_encoding::percent_decode;
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::Arc;

/// The name that the page shows. A browser's tabs share one cookie, so another may have replaced the session.
const EXPECTED_HEADER: &str = "x-dfs-identity";

/// Extracting it checks the session cookie.
#[derive(Clone)]
pub struct User {
    gateway: Arc<Gateway>,
    pub tenant: Arc<Tenant>,
    pub fs: FileSystem,
    /// What this request has written, for [`User::store`].
    pub own_files: OwnFiles,
}

impl FromRequestParts<()> for User {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, (): &()) -> Result<Self, Failure> {
        let caller: &Arc<Caller> = head.extensions.get().expect("set before routing");
        let (tenant, _) = session::authenticate(caller, &head.headers).await?;

        let expected = head.headers.get(EXPECTED_HEADER).map(|name| percent_decode(name.as_bytes()));
        if expected.is_some_and(|name| name.ne(tenant.delegation.identity.name.bytes())) {
            let line = "This browser is now signed in as someone else. Reload the page.";
            return Err(Failure::new(StatusCode::PRECONDITION_FAILED, line));
        }

        let fs = tenant.fs().await?.clone();
        Ok(Self { gateway: Arc::clone(&caller.gateway), tenant, fs, own_files: OwnFiles::default() })
    }
}

impl User {
    /// Runs a change that stores files at these paths. In a bucket they get its default retention.
    pub async fn store<T: Send + 'static>(
        &self,
        paths: Vec<Vec<u8>>,
        change: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        self.place(paths.into_iter().map(|path| Arrival::new(path, None)).collect(), change).await
    }

    /// The same for a change that may move files.
    pub async fn place<T: Send + 'static>(
        &self,
        arrivals: Vec<Arrival>,
        change: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        let gateway = Arc::clone(&self.gateway);
        let tenant = Arc::clone(&self.tenant);
        store_retained(gateway, tenant, arrivals, self.own_files.clone(), Box::pin(change), |_| true).await
    }

    pub fn is_admin(&self) -> bool {
        self.tenant.delegation.identity.role() == Role::Admin
    }

    /// Administration under the user's own identity, which the audit log then names.
    ///
    /// The masters check the role too. Refusing here keeps a stray click from raising an intrusion alert.
    pub fn admin(&self) -> Result<&Admin, Failure> {
        if !self.is_admin() {
            return Err(Failure::new(StatusCode::FORBIDDEN, "This needs the admin role."));
        }
        Ok(&self.tenant.delegation.admin)
    }

    /// An admin manages quotas, policy and snapshots as root, whichever user it writes files as.
    pub async fn managed_inode(&self, path: &[u8]) -> FsResult<Inode> {
        if self.is_admin() {
            outer_snapshots::resolve(&self.fs.as_user(Cred::default()), path).await
        } else {
            outer_snapshots::resolve(&self.fs, path).await
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Session {
    name: String,
    admin: bool,
    read_only: bool,
}

pub async fn describe(user: User) -> Json<Session> {
    let identity = &user.tenant.delegation.identity;
    Json(Session { name: identity.name.clone(), admin: user.is_admin(), read_only: identity.read_only })
}
