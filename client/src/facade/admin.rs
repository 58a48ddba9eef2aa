//! Administration with an admin credential: the same calls to the leader that the `dfs` command makes.

use crate::ClientConfig;
use dfs_env::Env;
use dfs_env::rpc::{Tuning, connect_master, root_cause};
use dfs_env::tls::Credential;
use dfs_env::tls::credential::PrivateKey;
use dfs_env::tls::renewal::{self, Renewer};
use dfs_proto::limits::{MASTER_ADDRESSES_MAX, MESSAGE_MAX};
use dfs_proto::monitor::chain;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::change_node_request::Change;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::monitor_client::MonitorClient;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{FsError, FsResult};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A connection to the leading master. Its methods fail with `ErrorAccess` without the admin role, and with
/// `ErrorUnavailable` if no leader answers within the connect timeout.
#[derive(Clone)]
pub struct Admin {
    pub(super) env: Env,
    pub(super) config: ClientConfig,
    leader: Arc<Mutex<Option<Channel>>>,
}

pub(super) fn invalid(cause: impl std::fmt::Display) -> FsError {
    FsError::new(ErrorCode::ErrorInvalid, cause.to_string())
}

fn error_of(status: &Status) -> FsError {
    let code = match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => ErrorCode::ErrorAccess,
        Code::NotFound => ErrorCode::ErrorNotFound,
        Code::AlreadyExists => ErrorCode::ErrorExists,
        Code::InvalidArgument | Code::FailedPrecondition | Code::ResourceExhausted => ErrorCode::ErrorInvalid,
        Code::Unimplemented => ErrorCode::ErrorNotSupported,
        _ => ErrorCode::ErrorUnavailable,
    };
    FsError::new(code, root_cause(status))
}

pub(super) fn identities(channel: Channel) -> IdentitiesClient<Channel> {
    IdentitiesClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

fn monitor(channel: Channel) -> MonitorClient<Channel> {
    MonitorClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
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
        let leader = Arc::downgrade(&admin.leader);
        tokio::spawn(renewer.run(move || leader.strong_count() > 0));
        Ok(admin)
    }

    pub(super) fn over(env: Env, config: ClientConfig) -> Self {
        Self { env, config, leader: Arc::default() }
    }

    async fn channel(&self) -> Result<Channel, Status> {
        let mut leader = self.leader.lock().await;
        if let Some(channel) = &*leader {
            return Ok(channel.clone());
        }

        let ask = |address: String| async move { (renewal::ask(&self.env, &address, false).await, address) };
        let mut known = self.config.masters.clone();
        let mut cause = "no master leads".to_owned();
        let mut asking: FuturesUnordered<_> = known.clone().into_iter().map(ask).collect();
        while let Some((reply, address)) = asking.next().await {
            match reply {
                Ok(reply) if reply.leads => {
                    let channel = connect_master(&self.env, &address, Tuning::default())
                        .await
                        .map_err(|error| Status::unavailable(error.to_string()))?;
                    return Ok(leader.insert(channel).clone());
                }
                Ok(reply) => {
                    for address in reply.masters {
                        if !known.contains(&address) && known.len() < MASTER_ADDRESSES_MAX {
                            known.push(address.clone());
                            asking.push(ask(address));
                        }
                    }
                }
                Err(error) => cause = error.to_string(),
            }
        }

        Err(Status::unavailable(cause))
    }

    /// Sends a request that may be repeated.
    pub(super) async fn call<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: R,
        send: impl Fn(Channel, R) -> F,
    ) -> FsResult<T> {
        let deadline = Instant::now() + self.config.connect_timeout;
        let mut is_first = true;
        loop {
            let attempt =
                timeout(RESPONSE_TIMEOUT, async { send(self.channel().await?, request.clone()).await }).await;
            let status =
                match attempt.unwrap_or_else(|_| Err(Status::unavailable("the leader does not answer"))) {
                    Ok(response) => return Ok(response.into_inner()),
                    Err(status) => status,
                };

            // An old connection may have presented a certificate that has been renewed since.
            let is_transient = error_of(&status).code == ErrorCode::ErrorUnavailable
                || (is_first && status.code() == Code::Unauthenticated);
            if is_transient && let Ok(mut leader) = self.leader.try_lock() {
                *leader = None;
            }
            if !is_transient || Instant::now() >= deadline {
                return Err(error_of(&status));
            }

            is_first = false;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The cluster's state, with its sessions.
    pub async fn status(&self) -> FsResult<v1::StatusReply> {
        self.call(v1::StatusRequest { sessions: true }, |channel, request| async move {
            let reply =
                AdminClient::new(channel).max_decoding_message_size(MESSAGE_MAX).status(request).await?;
            if reply.get_ref().cluster_id.is_empty() {
                Err(Status::unavailable("the leader has changed"))
            } else {
                Ok(reply)
            }
        })
        .await
    }

    /// Measures the cluster's activity for two seconds.
    pub async fn activity(&self) -> FsResult<v1::TopReply> {
        let request = v1::TopRequest { interval_ms: 2000, ..v1::TopRequest::default() };
        self.call(request, |channel, request| async move { monitor(channel).top(request).await }).await
    }

    /// Drains, undrains or removes a chunk daemon.
    pub async fn change_node(&self, node: u64, change: Change) -> FsResult<()> {
        let request =
            v1::ChangeNodeRequest { node, change: change.into(), ..v1::ChangeNodeRequest::default() };
        self.call(
            request,
            |channel, request| async move { AdminClient::new(channel).change_node(request).await },
        )
        .await
        .map(drop)
    }

    pub async fn alerts(&self) -> FsResult<Vec<v1::Alert>> {
        Ok(self
            .call(v1::ListAlertsRequest::default(), |channel, request| async move {
                monitor(channel).list_alerts(request).await
            })
            .await?
            .alerts)
    }

    pub async fn clear_alert(&self, id: u64) -> FsResult<()> {
        let request = v1::ClearAlertRequest { id, ..v1::ClearAlertRequest::default() };
        self.call(request, |channel, request| async move { monitor(channel).clear_alert(request).await })
            .await
            .map(drop)
    }

    /// Passes each block of the audit log from a time on to `each`.
    pub async fn read_audit(&self, since_ms: u64, mut each: impl FnMut(v1::AuditBlock)) -> FsResult<()> {
        let request = v1::ReadAuditRequest { since_ms, ..v1::ReadAuditRequest::default() };
        let mut pages = self
            .call(request, |channel, request| async move { monitor(channel).read_audit(request).await })
            .await?;
        let mut end = None;

        loop {
            let page =
                timeout(RESPONSE_TIMEOUT, pages.message()).await.map_err(|_| ErrorCode::ErrorUnavailable)?;
            let page = page.map_err(|status| error_of(&status))?.ok_or(ErrorCode::ErrorUnavailable)?;
            for stored in &page.blocks {
                each(chain::decode(stored).map_err(|cause| FsError::new(ErrorCode::ErrorCorrupt, cause))?);
            }
            if page.next >= *end.get_or_insert(page.state.map_or(0, |state| state.next)) {
                return Ok(());
            }
        }
    }

    pub async fn identities(&self) -> FsResult<Vec<v1::IdentityRow>> {
        Ok(self
            .call(v1::ListIdentitiesRequest {}, |channel, request| async move {
                identities(channel).list(request).await
            })
            .await?
            .identities)
    }

    /// Returns the text of the new identity's credential file. A lifetime of 0 never ends.
    pub async fn create_identity(&self, rule: v1::IdentityRow, lifetime_ms: u64) -> FsResult<String> {
        let key = PrivateKey::generate()?;
        let request = v1::CreateIdentityRequest {
            identity: Some(rule),
            public_key: key.public().to_vec().into(),
            lifetime_ms,
        };
        let issued = self
            .call(request, |channel, request| async move { identities(channel).create(request).await })
            .await?;
        Ok(Credential::new(issued, key)?.to_text())
    }

    pub async fn revoke_identity(&self, name: &str) -> FsResult<()> {
        let request = v1::RevokeIdentityRequest { name: name.to_owned() };
        self.call(request, |channel, request| async move { identities(channel).revoke(request).await })
            .await
            .map(drop)
    }

    pub async fn access_key(&self, name: &str) -> FsResult<v1::AccessKey> {
        let request = v1::AccessKeyRequest { name: name.to_owned() };
        self.call(
            request,
            |channel, request| async move { identities(channel).get_access_key(request).await },
        )
        .await
    }
}
