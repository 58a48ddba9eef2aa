//! Admin requests: finds the leader, and signs each request with the cluster key unless a credential replaces
//! that.

use super::Context;
use super::status::ask_once;
use crate::Result;
use crate::error::CliError;
use dfs_client::v1::admin_client::AdminClient;
use dfs_client::v1::monitor_client::MonitorClient;
use dfs_env::rpc::{Tuning, connect_master};
use dfs_proto::token::ClusterKey;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

/// How long the master may take to answer: it may have others agree, or hand over.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a leader is looked for, and how often.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const DEFAULT_KEY_FILE: &str = "/etc/dfs/cluster.key";

#[derive(clap::Args, Debug, Default)]
pub struct KeyFile {
    /// The cluster key; not needed with an admin credential
    #[arg(long, global = true, value_name = "FILE", env = "DFS_CLUSTER_KEY_FILE", default_value = DEFAULT_KEY_FILE)]
    cluster_key_file: PathBuf,
}

/// Signs one admin request with the cluster key.
pub struct RequestSigner {
    key: Option<ClusterKey>,
    now_ms: u64,
    /// Of the leader.
    challenge: u64,
}

impl RequestSigner {
    pub fn new(context: &Context, key: Option<ClusterKey>, challenge: u64) -> Self {
        Self { key, now_ms: context.env.clock.system_ms(), challenge }
    }

    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub fn sign(&self, what: &str, number: u64) -> bytes::Bytes {
        self.key.iter().flat_map(|key| key.proof(what, number, self.now_ms, self.challenge)).collect()
    }
}

impl KeyFile {
    /// Sends an administrative request to the leader, and retries on a leader change. Requests may be
    /// repeated, each time with a new signature.
    pub async fn order<T>(
        &self,
        context: &Context,
        order: impl AsyncFn(AdminClient<Channel>, RequestSigner) -> std::result::Result<T, tonic::Status>,
    ) -> Result<T> {
        signed(context, self.key(context)?, async |channel, signer| {
            order(AdminClient::new(channel), signer).await
        })
        .await
    }

    /// The key to sign with. None: a credential replaces it.
    pub fn key(&self, context: &Context) -> Result<Option<ClusterKey>> {
        let is_implied = self.cluster_key_file.as_os_str() == DEFAULT_KEY_FILE;
        let has_credential = is_implied && context.network()?.net.mutual_tls().is_some();
        (!has_credential).then(|| self.read(context)).transpose()
    }

    pub fn read(&self, context: &Context) -> Result<ClusterKey> {
        let shown = self.cluster_key_file.display();
        let key =
            context.env.disk.read(&self.cluster_key_file).map_err(|error| CliError::failed(&shown, error))?;
        ClusterKey::new(&key).map_err(|error| CliError::failed(&shown, error))
    }
}

/// As [`to_leader`], with a new signer for each attempt.
pub async fn signed<T>(
    context: &Context,
    key: Option<ClusterKey>,
    call: impl AsyncFn(Channel, RequestSigner) -> std::result::Result<T, tonic::Status>,
) -> Result<T> {
    to_leader(context, async |channel, challenge| {
        call(channel, RequestSigner::new(context, key.clone(), challenge)).await
    })
    .await
}

pub fn monitor(channel: Channel) -> MonitorClient<Channel> {
    MonitorClient::new(channel).max_decoding_message_size(dfs_proto::limits::MESSAGE_MAX)
}

/// The cause of a failed call to a server.
pub fn cause(status: &tonic::Status) -> String {
    match status.code() {
        Code::Unimplemented if status.message().is_empty() => {
            "this server is too old for the command: upgrade it".to_owned()
        }
        _ => status.message().to_owned(),
    }
}

/// Makes a repeatable call to the leader, and retries on a leader change. `call` also gets the leader's
/// challenge.
pub async fn to_leader<T>(
    context: &Context,
    call: impl AsyncFn(Channel, u64) -> std::result::Result<T, tonic::Status>,
) -> Result<T> {
    let config = context.config()?;
    let network = context.network()?;
    let end = Instant::now() + LEADER_TIMEOUT;
    let mut rejected_challenge = None;
    loop {
        let status = ask_once(&config, &network, false).await;
        if status.as_ref().is_err_and(|failure| !failure.refused) && Instant::now() < end {
            sleep(RETRY_INTERVAL).await;
            continue;
        }

        let status = status.map_err(|failure| CliError::Failed(failure.cause))?;
        let challenge = status.challenge;
        let leader = status.masters.iter().find(|master| master.leader).map(|master| master.address.clone());
        let leader = leader.ok_or_else(|| CliError::Failed("no master leads".to_owned()))?;
        let ordering = async {
            let channel = connect_master(&network, &leader, Tuning::default())
                .await
                .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
            call(channel, challenge).await
        };

        match timeout(RESPONSE_TIMEOUT, ordering).await {
            Ok(Ok(answer)) => return Ok(answer),
            // Aborted: another client sent the same request in the same millisecond.
            Ok(Err(status))
                if matches!(status.code(), Code::Unavailable | Code::Aborted) && Instant::now() < end =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            // Either the key is wrong, or the signature was for a former leader. The next response shows
            // which.
            Ok(Err(status))
                if status.code() == Code::Unauthenticated && rejected_challenge != Some(challenge) =>
            {
                rejected_challenge = Some(challenge);
            }
            Ok(Err(status)) if status.code() == Code::InvalidArgument => {
                return Err(CliError::Usage(format!("{leader}: {}", status.message())));
            }
            Ok(Err(status)) => return Err(CliError::failed(leader, cause(&status))),
            Err(_) => {
                return Err(CliError::Failed(format!("{leader}: no answer within {RESPONSE_TIMEOUT:?}")));
            }
        }
    }
}
