//! Administration with an admin credential: the same calls to the leader that the `dfs` command makes.

use crate::ClientConfig;
use dfs_admin::{Answer, Policy, Request};
use dfs_env::Env;
use dfs_proto::monitor::chain;
use dfs_proto::v1::change_node_request::Change;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{FsError, FsResult};
use dfs_transport::tls::Credential;
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::renewal::Renewer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// A connection to the leading master. Its methods fail with `ErrorAccess` without the admin role, and with
/// `ErrorUnavailable` if no leader answers within the connect timeout.
///
/// A call that gets no answer is repeated until then, so it may have taken effect even if it fails. Clones
/// share the connection.
#[derive(Clone)]
pub struct Admin {
    pub(super) env: Env,
    pub(super) config: ClientConfig,
    pub(super) client: Arc<dfs_admin::Client>,
}

pub(super) fn invalid(cause: impl std::fmt::Display) -> FsError {
    FsError::new(ErrorCode::ErrorInvalid, cause.to_string())
}

impl Admin {
    /// Reads the credential, and renews it in the background. It connects at the first call.
    ///
    /// # Errors
    /// The settings name no valid credential.
    pub fn new(config: ClientConfig) -> FsResult<Self> {
        let admin = Self::over(config.secured(Env::real()).map_err(invalid)?, config);
        let renewer = Renewer::new(&admin.env, &admin.config.masters)
            .ok_or_else(|| invalid("a credential is missing"))?;
        let client = Arc::downgrade(&admin.client);
        tokio::spawn(renewer.run(move || client.strong_count() > 0));
        Ok(admin)
    }

    pub(super) fn over(env: Env, config: ClientConfig) -> Self {
        let policy = Policy::Service { leader_timeout: config.connect_timeout };
        let client = Arc::new(dfs_admin::Client::new(env.clone(), &config.masters, policy));
        Self { env, config, client }
    }

    /// Sends a request that is safe to repeat.
    pub(super) async fn call<R: Request>(&self, request: R) -> FsResult<R::Reply> {
        Ok(self.client.call(request).await?)
    }

    /// The cluster's state, with its sessions.
    pub async fn status(&self) -> FsResult<v1::StatusReply> {
        self.call(v1::StatusRequest { sessions: true }).await
    }

    /// [`Admin::status`], with more, such as which sessions are dormant.
    pub async fn overview(&self) -> FsResult<v1::OverviewReply> {
        self.call(v1::OverviewRequest { sessions: true, recount_space: false }).await
    }

    /// Measures the cluster's activity for two seconds.
    pub async fn activity(&self) -> FsResult<v1::TopReply> {
        self.call(v1::TopRequest { interval_ms: 2000, ..Default::default() }).await
    }

    /// Drains, undrains or removes a chunk daemon, by its id in [`Admin::status`]. A drain continues in the
    /// background. It is refused if it would lower the write quorum of the cluster or of a file. To know that,
    /// the leader may read all inodes, and this call waits for it.
    pub async fn change_node(&self, node: u64, change: Change) -> FsResult<()> {
        self.send_node_change(node, change, false).await
    }

    /// [`Admin::change_node`], also if that lowers a write quorum.
    pub async fn force_node_change(&self, node: u64, change: Change) -> FsResult<()> {
        self.send_node_change(node, change, true).await
    }

    /// A repeated request would begin the leader's scan again, so this one has no time limit. The connection's
    /// keep-alive notices a leader that has stopped.
    async fn send_node_change(&self, node: u64, change: Change, force: bool) -> FsResult<()> {
        let client = dfs_admin::Client::new(self.env.clone(), self.client.masters(), self.client.policy())
            .with_response_timeout(Duration::MAX);

        let request = v1::ChangeNodeRequest { node, change: change.into(), force, ..Default::default() };
        client.call(request).await?;
        Ok(())
    }

    /// The intrusion alerts, both open and closed.
    pub async fn alerts(&self) -> FsResult<Vec<v1::Alert>> {
        Ok(self.call(v1::ListAlertsRequest::default()).await?.alerts)
    }

    /// Closes an alert: expiry continues, and its identity can write again. This does not delete its
    /// snapshot.
    ///
    /// # Errors
    /// `ErrorInvalid` if a history allowance would then delete what the alert protects.
    pub async fn clear_alert(&self, id: u64) -> FsResult<()> {
        self.call(v1::ClearAlertRequest { id, spare_history: true, ..Default::default() }).await.map(drop)
    }

    /// [`Admin::clear_alert`], also if a history allowance then deletes what the alert protects.
    pub async fn force_clear_alert(&self, id: u64) -> FsResult<()> {
        self.call(v1::ClearAlertRequest { id, ..Default::default() }).await.map(drop)
    }

    /// Passes each block of the audit log to `each`, from `since_ms` (Unix time) to the log's present end.
    ///
    /// # Errors
    /// `ErrorCorrupt` for a damaged block. `ErrorUnavailable` if the leader changes during the read.
    pub async fn read_audit(&self, since_ms: u64, mut each: impl FnMut(v1::AuditBlock)) -> FsResult<()> {
        let request = v1::ReadAuditRequest { since_ms, ..Default::default() };
        let Answer { reply: mut pages, leader, .. } = self.client.exchange(request).await?;
        let mut end = None;

        loop {
            let page = timeout(self.client.policy().response_timeout(), pages.message())
                .await
                .map_err(|_| ErrorCode::ErrorUnavailable)?
                .map_err(|source| dfs_admin::Error::Rpc { leader: leader.clone(), source })?
                .ok_or(ErrorCode::ErrorUnavailable)?;
            for stored in &page.blocks {
                each(chain::decode(stored).map_err(|cause| FsError::new(ErrorCode::ErrorCorrupt, cause))?);
            }

            // The first page fixes the end, because a busy log may grow faster than it is read.
            let end = *end.get_or_insert(page.state.map_or(0, |state| state.next));
            if page.next >= end {
                return Ok(());
            }
        }
    }

    /// All identities, including revoked and expired ones.
    pub async fn identities(&self) -> FsResult<Vec<v1::IdentityRow>> {
        Ok(self.call(v1::ListIdentitiesRequest {}).await?.identities)
    }

    /// Creates an identity with the name, role and limits in `rule`. A lifetime of 0 never ends.
    ///
    /// Returns the text of its credential file, which has the only copy of its private key.
    pub async fn create_identity(&self, rule: v1::IdentityRow, lifetime_ms: u64) -> FsResult<String> {
        self.create_identity_with_key(rule, lifetime_ms, PrivateKey::generate()?).await
    }

    /// The same with a key that the caller keeps. A repeat with that key returns the same identity.
    #[doc(hidden)]
    pub async fn create_identity_with_key(
        &self,
        rule: v1::IdentityRow,
        lifetime_ms: u64,
        key: PrivateKey,
    ) -> FsResult<String> {
        let request = v1::CreateIdentityRequest {
            identity: Some(rule),
            public_key: key.public().to_vec().into(),
            lifetime_ms,
        };

        let issued = self.call(request).await?;
        Ok(Credential::new(issued, key)?.to_text())
    }

    /// Changes the root or the groups of an identity, and of its mount credentials. Their running clients
    /// follow. It needs feature level 8.
    pub async fn change_identity(&self, change: v1::ChangeIdentityRequest) -> FsResult<v1::IdentityRow> {
        self.call(change).await
    }

    /// Ends an identity's sessions, and refuses its credential from now on. Revoking it again succeeds.
    pub async fn revoke_identity(&self, name: &str) -> FsResult<()> {
        self.call(v1::RevokeIdentityRequest { name: name.to_owned() }).await.map(drop)
    }

    /// A secret that admins share with the machines that are confined to exactly this directory. Such a
    /// machine may call this too, for its root.
    pub async fn directory_key(&self, ino: u64) -> FsResult<bytes::Bytes> {
        Ok(self.call(v1::DirectoryKeyRequest { ino }).await?.secret)
    }

    /// An identity's access key and secret key, for S3, WebDAV and the console.
    pub async fn access_key(&self, name: &str) -> FsResult<v1::AccessKey> {
        self.call(v1::AccessKeyRequest { name: name.to_owned() }).await
    }
}
