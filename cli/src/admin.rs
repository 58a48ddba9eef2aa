//! The admin client as commands use it: with their settings and key, and with waits for a state.

use crate::Result;
use crate::context::Context;
use crate::error::CliError;
use dfs_admin::{Client, NoLeader, Policy};
use dfs_client::v1::{OverviewReply, OverviewRequest, StatusReply, StatusRequest};
use dfs_proto::token::ClusterKey;
use dfs_transport::tls::MutualTls;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a master that was just started may take to listen.
const STARTUP_TIME: Duration = Duration::from_secs(1);
const DEFAULT_KEY_FILE: &str = "/etc/dfs/cluster.key";

#[derive(clap::Args, Debug, Default)]
pub struct KeyFile {
    /// The cluster key; not needed with an admin credential
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "DFS_CLUSTER_KEY_FILE",
        default_value = DEFAULT_KEY_FILE
    )]
    cluster_key_file: PathBuf,
}

impl KeyFile {
    /// The key to sign with. None: a credential replaces it.
    pub fn key(&self, context: &Context) -> Result<Option<ClusterKey>> {
        let is_implied = self.cluster_key_file.as_os_str() == DEFAULT_KEY_FILE;
        let has_credential = is_implied && MutualTls::of(&context.network()?).is_some();
        (!has_credential).then(|| self.read(context)).transpose()
    }

    pub fn read(&self, context: &Context) -> Result<ClusterKey> {
        let shown = self.cluster_key_file.display();
        let key =
            context.env.disk.read(&self.cluster_key_file).map_err(|error| CliError::failed(&shown, error))?;
        ClusterKey::new(&key).map_err(|error| CliError::failed(&shown, error))
    }
}

impl Context {
    /// An admin client that does not sign. It reads the credential now, so a renewal needs a new client.
    pub fn admin(&self) -> Result<Client> {
        let config = self.config()?;
        let policy = Policy::Command { operation_timeout: config.operation_timeout };
        Ok(Client::new(self.network()?, config.masters, policy))
    }

    /// An admin client that signs with the cluster key, unless a credential replaces it.
    pub fn signing_admin(&self, key_file: &KeyFile) -> Result<Client> {
        let key = key_file.key(self)?;
        Ok(self.admin()?.with_key(key))
    }

    /// As [`Context::signing_admin`], for a request that reads all chunks. It never waits less than usual.
    pub fn scanning_admin(&self, key_file: &KeyFile) -> Result<Client> {
        let usual = Policy::Command { operation_timeout: None }.response_timeout();
        Ok(self
            .signing_admin(key_file)?
            .with_response_timeout(scan_timeout(self.choices.timeout_s).max(usual)))
    }

    /// The leader's status, without the sessions.
    pub async fn status(&self) -> Result<StatusReply> {
        self.status_with(StatusRequest::default()).await
    }

    /// The leader's status. During an election it waits for up to the connect timeout.
    pub async fn status_with(&self, request: StatusRequest) -> Result<StatusReply> {
        let admin = self.admin()?;
        self.wait_for_leader(|| admin.status(request)).await
    }

    /// The leader's overview. It waits for a leader as [`Context::status_with`] does.
    pub async fn overview(&self, request: OverviewRequest) -> Result<OverviewReply> {
        let admin = self.admin()?;
        self.wait_for_leader(|| admin.overview(request)).await
    }

    async fn wait_for_leader<T, F>(&self, ask: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, NoLeader>>,
    {
        let deadline = Instant::now() + self.config()?.connect_timeout;
        let listening_by = Instant::now() + STARTUP_TIME;

        loop {
            match ask().await {
                Err(search) if search.is_electing && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(search) if !search.is_refused() && Instant::now() < listening_by => {
                    sleep(POLL_INTERVAL).await;
                }
                result => return Ok(result?),
            }
        }
    }

    /// Whether the status meets a condition within `limit`. An error of the condition ends the wait.
    pub async fn wait_for_status(
        &self,
        request: StatusRequest,
        limit: Duration,
        mut condition: impl FnMut(&StatusReply) -> Result<bool>,
    ) -> Result<bool> {
        let deadline = Instant::now() + limit;

        loop {
            // The effect of a request may show only a moment later.
            sleep(POLL_INTERVAL).await;

            let is_last_poll = Instant::now() >= deadline;
            match self.status_with(request).await {
                Ok(status) => {
                    let is_met = condition(&status)?;
                    if is_met || is_last_poll {
                        return Ok(is_met);
                    }
                }
                Err(error) if is_last_poll || matches!(error, CliError::Usage(_)) => return Err(error),
                // The masters may be unavailable for a while.
                Err(_) => {}
            }
        }
    }
}

/// How long the leader may take for a request that reads a whole table. Only `--timeout` limits that: the
/// connection's keep-alive notices a leader that has stopped.
pub fn scan_timeout(timeout_s: Option<u64>) -> Duration {
    timeout_s.filter(|seconds| *seconds > 0).map_or(Duration::MAX, Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_user_limits_a_scan() {
        let limits = [None, Some(0), Some(7)].map(scan_timeout);
        assert_eq!(limits, [Duration::MAX, Duration::MAX, Duration::from_secs(7)]);
    }
}
