//! The call loop: find the leader, sign, send, and retry.

use crate::discovery::{Connection, find_by_renewal, find_by_status, refresh};
use crate::error::{Error, NoLeader, ProbeError};
use crate::policy::{Policy, Retries};
use crate::requests::Request;
use crate::signer::Signer;
use dfs_env::Env;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{OverviewReply, OverviewRequest, StatusReply, StatusRequest};
use dfs_transport::tls::known_masters::KnownMasters;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// How often a service that makes calls asks for the current masters.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Sends admin requests to the leader of one cluster.
pub struct Client {
    env: Env,
    masters: KnownMasters,
    policy: Policy,
    key: Option<ClusterKey>,
    response_timeout: Duration,
    /// The connection of a [`Policy::Service`], and when it last asked for the masters. It is locked during a
    /// search, which concurrent calls share.
    leader: Mutex<Option<(Connection, Instant)>>,
}

/// A reply, and the attempt that got it.
pub struct Answer<T> {
    pub reply: T,
    /// The leader's address.
    pub leader: String,
    /// The time in the request's signature.
    pub signed_ms: u64,
}

impl Client {
    /// A client that authenticates with the credential of `env`, if any. It connects at the first call.
    pub fn new(env: Env, masters: impl AsRef<[String]>, policy: Policy) -> Self {
        let masters = KnownMasters::new(&env, masters.as_ref());
        Self::with_known(env, masters, policy)
    }

    /// As [`Client::new`], for a caller that keeps the list of masters in a place of its own.
    pub fn with_known(env: Env, masters: KnownMasters, policy: Policy) -> Self {
        Self {
            env,
            masters,
            policy,
            key: None,
            response_timeout: policy.response_timeout(),
            leader: Mutex::default(),
        }
    }

    /// Signs the requests with this key. A [`Policy::Service`] cannot sign, because it learns no challenge.
    #[must_use]
    pub fn with_key(self, key: Option<ClusterKey>) -> Self {
        debug_assert!(key.is_none() || !matches!(self.policy, Policy::Service { .. }));
        Self { key, ..self }
    }

    /// Replaces the policy's limit, for requests whose work grows with the cluster.
    #[must_use]
    pub fn with_response_timeout(self, response_timeout: Duration) -> Self {
        Self { response_timeout, ..self }
    }

    /// The configured masters, and those that it has learned of.
    pub fn masters(&self) -> Vec<String> {
        self.masters.addresses()
    }

    pub const fn policy(&self) -> Policy {
        self.policy
    }

    /// Searches once for the leader, and returns its status. It does not wait for an election.
    pub async fn status(&self, request: StatusRequest) -> Result<StatusReply, NoLeader> {
        let (_, status) = self.find_leader(request).await?;
        Ok(status)
    }

    /// As [`Client::status`], for the overview.
    pub async fn overview(&self, request: OverviewRequest) -> Result<OverviewReply, NoLeader> {
        let (Connection { address, channel }, _) = self.find_leader(StatusRequest::default()).await?;

        let limit = self.policy.status_timeout();
        let failure = match timeout(limit, request.send(channel)).await {
            Ok(Ok(overview)) => return Ok(overview),
            Ok(Err(source)) => ProbeError::Rpc { address, source },
            Err(_) => ProbeError::NoAnswer { address, limit },
        };

        let mut search = NoLeader::default();
        search.record_failure(failure);
        // It led a moment ago, so another search may find it or its successor.
        search.is_electing = !search.is_refused();
        Err(search)
    }

    /// Sends a request to the leader.
    pub async fn call<R: Request>(&self, request: R) -> Result<R::Reply, Error> {
        Ok(self.exchange(request).await?.reply)
    }

    /// As [`Client::call`], for a caller that also needs the leader's address or the signature's time.
    pub async fn exchange<R: Request>(&self, request: R) -> Result<Answer<R::Reply>, Error> {
        let started = Instant::now();
        let mut retries = Retries::new(self.policy);

        loop {
            let error = match self.attempt(request.clone(), &mut retries).await {
                Err(error) if retries.is_transient(&error) => error,
                result => return result,
            };

            // If it is locked, another call is replacing the connection already.
            if let Ok(mut leader) = self.leader.try_lock() {
                *leader = None;
            }

            let pause = retries.record_failure(&error, started.elapsed()).ok_or(error)?;
            sleep(pause).await;
        }
    }

    async fn attempt<R: Request>(
        &self,
        request: R,
        retries: &mut Retries,
    ) -> Result<Answer<R::Reply>, Error> {
        let limit = self.response_timeout;
        if let Policy::Service { .. } = self.policy {
            let attempt = async { self.send(self.cached_leader().await?, 0, request).await };
            return timeout(limit, attempt).await.map_err(|_| Error::TimedOut)?;
        }

        let (mut connection, status) = self.find_leader(StatusRequest { sessions: false }).await?;
        retries.challenge = status.challenge;
        if let Policy::Command { .. } = self.policy {
            // Messages name the leader as `dfs master ls` does.
            let member = status.masters.into_iter().find(|master| master.leader);
            connection.address = member.ok_or(Error::Leaderless)?.address;
        }

        let leader = connection.address.clone();
        let attempt = self.send(connection, status.challenge, request);
        timeout(limit, attempt).await.map_err(|_| Error::NoAnswer { leader, limit })?
    }

    async fn find_leader(&self, request: StatusRequest) -> Result<(Connection, StatusReply), NoLeader> {
        Box::pin(find_by_status(&self.env, &self.masters, request, self.policy.status_timeout())).await
    }

    async fn cached_leader(&self) -> Result<Connection, Error> {
        let mut leader = self.leader.lock().await;
        if let Some((connection, refreshed_at)) = &mut *leader {
            if refreshed_at.elapsed() >= REFRESH_INTERVAL {
                *refreshed_at = Instant::now();
                tokio::spawn(timeout(REFRESH_INTERVAL, refresh(connection.clone(), self.masters.clone())));
            }
            return Ok(connection.clone());
        }

        let connection = Box::pin(find_by_renewal(&self.env, &self.masters)).await?;
        *leader = Some((connection.clone(), Instant::now()));
        Ok(connection)
    }

    async fn send<R: Request>(
        &self,
        connection: Connection,
        challenge: u64,
        mut request: R,
    ) -> Result<Answer<R::Reply>, Error> {
        let Connection { address: leader, channel } = connection;
        let signed_ms = self.env.clock.system_ms();
        request.sign(&Signer { key: self.key.as_ref(), now_ms: signed_ms, challenge });

        match request.send(channel).await {
            Ok(reply) => Ok(Answer { reply, leader, signed_ms }),
            Err(source) => Err(Error::Rpc { leader, source }),
        }
    }
}
