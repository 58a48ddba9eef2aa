//! Finds the leader.
//!
//! The status names the leader in every release, and has the challenge for signatures, but only an admin may
//! read it. A service may act as any identity, so it asks with the renewal call, which is open to all.

use crate::error::{Error, NoLeader, ProbeError};
use crate::requests::admin;
use dfs_env::Env;
use dfs_env::rpc::{Tuning, connect_master};
use dfs_env::tls::renewal;
use dfs_proto::limits::MASTER_ADDRESSES_MAX;
use dfs_proto::v1::{StatusReply, StatusRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

/// How long a master may be silent before the next one is asked beside it.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// A connection to a master.
#[derive(Clone)]
pub struct Connection {
    pub address: String,
    pub channel: Channel,
}

/// Asks the masters in turn for the status, and follows their redirects. Each may take up to `limit`.
pub async fn find_by_status(
    env: &Env,
    masters: &[String],
    request: StatusRequest,
    limit: Duration,
) -> Result<(Connection, StatusReply), NoLeader> {
    let deadline = Instant::now() + limit;
    let mut queue: VecDeque<String> = masters.iter().cloned().collect();
    let mut asked = Vec::new();
    let mut answered = Vec::new();
    let mut probes = FuturesUnordered::new();
    let mut search = NoLeader::default();

    loop {
        let next = std::iter::from_fn(|| queue.pop_front()).find(|address| !asked.contains(address));
        if let Some(address) = next {
            asked.push(address.clone());
            probes.push(async move { (probe(env, &address, request, limit).await, address) });
        }

        let finished = tokio::select! {
            biased;
            finished = probes.next() => finished,
            () = sleep(HEDGE_DELAY), if Instant::now() < deadline => {
                if queue.is_empty() {
                    // The silent master may have led, so the others may know a new leader by now.
                    asked.retain(|address| !answered.contains(address));
                    queue.extend(answered.drain(..));
                }
                continue;
            }
        };
        let Some((result, address)) = finished else { return Err(search) };
        answered.push(address.clone());

        match result {
            // Only the leader reports the cluster's id.
            Ok((channel, status)) if !status.cluster_id.is_empty() => {
                return Ok((Connection { address, channel }, status));
            }
            Ok((_, status)) if status.leader.is_empty() => {
                search.record_failure(ProbeError::LeaderUnknown { address });
            }
            Ok((_, status)) => {
                search.record_redirect(&address);
                // The others stay in the queue, in case this leader has just died.
                queue.push_front(status.leader);
            }
            Err(failure) => search.record_failure(failure),
        }
    }
}

async fn probe(
    env: &Env,
    address: &str,
    request: StatusRequest,
    limit: Duration,
) -> Result<(Channel, StatusReply), ProbeError> {
    let exchange = async {
        let channel = connect_master(env, address, Tuning::default())
            .await
            .map_err(|source| ProbeError::Connect { address: address.to_owned(), source })?;
        let response = admin(channel.clone())
            .status(request)
            .await
            .map_err(|source| ProbeError::Rpc { address: address.to_owned(), source })?;
        Ok((channel, response.into_inner()))
    };

    timeout(limit, exchange).await.map_err(|_| ProbeError::NoAnswer { address: address.to_owned(), limit })?
}

/// Asks all masters at once whether they lead, and also the further masters that they name.
pub async fn find_by_renewal(env: &Env, masters: &[String]) -> Result<Connection, Error> {
    let probe = |address: String| async move { (renewal::ask(env, &address, false).await, address) };
    let mut known = masters.to_vec();
    let mut probes: FuturesUnordered<_> = masters.iter().cloned().map(probe).collect();
    let mut failure = Error::Leaderless;

    while let Some((result, address)) = probes.next().await {
        match result {
            Ok(reply) if reply.leads => {
                let channel =
                    connect_master(env, &address, Tuning::default()).await.map_err(Error::Unreachable)?;
                return Ok(Connection { address, channel });
            }
            Ok(reply) => {
                for address in reply.masters {
                    if !known.contains(&address) && known.len() < MASTER_ADDRESSES_MAX {
                        known.push(address.clone());
                        probes.push(probe(address));
                    }
                }
            }
            Err(error) => failure = Error::Unreachable(error),
        }
    }

    Err(failure)
}
