//! The call with which a machine joins. It has no credential to find the leader with, so the masters
//! redirect the call itself.

use crate::policy::RETRY_INTERVAL;
use dfs_env::Env;
use dfs_proto::access::join_token::JoinToken;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::{JoinReply, JoinRequest};
use dfs_transport::rpc::{Tuning, connect_master, root_cause};
use dfs_transport::tls::WithTls;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the last master that was asked did not admit this machine.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The source names the address.
    #[error(transparent)]
    Connect(#[from] io::Error),
    #[error("{address}: {}", root_cause(.source))]
    Rpc { address: String, source: Status },
    #[error("{address}: it does not lead, and names {leader}")]
    Redirected { address: String, leader: String },
    #[error("{address}: no answer")]
    NoAnswer { address: String },
}

impl JoinError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Connect(error) => error.kind() != io::ErrorKind::PermissionDenied,
            Self::Rpc { source, .. } => {
                matches!(source.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
            }
            Self::Redirected { .. } | Self::NoAnswer { .. } => true,
        }
    }
}

/// Tries the token's masters in turn for up to `limit`. The request's nonce makes it safe to repeat.
pub async fn join(
    env: &Env,
    token: &JoinToken,
    request: &JoinRequest,
    limit: Duration,
) -> Result<JoinReply, JoinError> {
    let env = env.clone().with_pinned_authority(token.authority);
    let deadline = Instant::now() + limit;
    let mut masters = token.masters.iter().cloned().cycle();
    let mut address = masters.next().unwrap_or_default();

    loop {
        let attempt = timeout(RESPONSE_TIMEOUT, send(&env, address.clone(), request.clone())).await;
        let error = match attempt.unwrap_or(Err(JoinError::NoAnswer { address })) {
            Err(error) if error.is_transient() && Instant::now() < deadline => error,
            result => return result,
        };

        address = match error {
            JoinError::Redirected { leader, .. } => leader,
            _ => masters.next().unwrap_or_default(),
        };
        sleep(RETRY_INTERVAL).await;
    }
}

async fn send(env: &Env, address: String, request: JoinRequest) -> Result<JoinReply, JoinError> {
    let channel = connect_master(env, &address, Tuning::default()).await?;
    match IdentitiesClient::new(channel).join(request).await.map(tonic::Response::into_inner) {
        Ok(reply) if reply.leader.is_empty() => Ok(reply),
        Ok(reply) => Err(JoinError::Redirected { address, leader: reply.leader }),
        Err(source) => Err(JoinError::Rpc { address, source }),
    }
}
