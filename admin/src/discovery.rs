//! Finds the leader.
//!
//! The status names the leader in every release, and has the challenge for signatures, but only an admin may
//! read it. A service may act as any identity, so it asks with the renewal call, which is open to all.

use crate::error::{Error, NoLeader, ProbeError};
use crate::requests::admin;
use dfs_env::Env;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::{RenewRequest, StatusReply, StatusRequest};
use dfs_transport::rpc::{Tuning, connect_master};
use dfs_transport::tls::known_masters::KnownMasters;
use dfs_transport::tls::renewal;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::io;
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
    known: &KnownMasters,
    request: StatusRequest,
    limit: Duration,
) -> Result<(Connection, StatusReply), NoLeader> {
    renewal::renew_if_expired(env, known).await;

    let deadline = Instant::now() + limit;
    let mut queue = VecDeque::from(known.load().await);
    let mut asked = Vec::new();
    let mut answered = Vec::new();
    let mut probes = FuturesUnordered::new();
    let mut search = NoLeader::default();

    loop {
        let next = std::iter::from_fn(|| queue.pop_front()).find(|address| !asked.contains(address));
        if let Some(address) = next {
            asked.push(address.clone());
            probes.push(async move { (probe(env, known, &address, request, limit).await, address) });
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
                if let Err(error) = known.check_leader(&address, &status.history) {
                    search.record_failure(skipped(&address, &error));
                    continue;
                }

                known.record(&status.history, &voters(&status));
                known.flush().await;
                return Ok((Connection { address, channel }, status));
            }
            Ok((_, status)) if status.leader.is_empty() => {
                search.record_failure(ProbeError::LeaderUnknown { address });
            }
            Ok((_, status)) => {
                search.record_redirect(&address);
                known.note_referral(&address, [&status.leader]);
                // The others stay in the queue, in case this leader has just died.
                queue.push_front(status.leader);
            }
            Err(failure) => search.record_failure(failure),
        }
    }
}

fn skipped(address: &str, cause: &impl std::fmt::Display) -> ProbeError {
    ProbeError::Connect {
        address: address.to_owned(),
        source: io::Error::other(format!("{address}: {cause}")),
    }
}

fn voters(status: &StatusReply) -> Vec<String> {
    status.masters.iter().filter(|master| master.voter).map(|master| master.address.clone()).collect()
}

async fn probe(
    env: &Env,
    known: &KnownMasters,
    address: &str,
    request: StatusRequest,
    limit: Duration,
) -> Result<(Channel, StatusReply), ProbeError> {
    let exchange = async {
        let channel = connect_master(env, address, Tuning::default())
            .await
            .map_err(|source| ProbeError::Connect { address: address.to_owned(), source })?;
        known.check_address(address).await.map_err(|error| skipped(address, &error))?;
        let response = admin(channel.clone())
            .status(request)
            .await
            .map_err(|source| ProbeError::Rpc { address: address.to_owned(), source })?;
        Ok((channel, response.into_inner()))
    };

    timeout(limit, exchange).await.map_err(|_| ProbeError::NoAnswer { address: address.to_owned(), limit })?
}

/// Asks the masters whether they lead, and also the further masters that they name.
pub async fn find_by_renewal(env: &Env, known: &KnownMasters) -> Result<Connection, Error> {
    renewal::renew_if_expired(env, known).await;

    let probe = |address: String| async move { renewal::ask(env, &address, false).await };
    let (address, _) = renewal::find_leader(known, Vec::new(), probe).await.map_err(Error::Unreachable)?;
    let channel = connect_master(env, &address, Tuning::default()).await.map_err(Error::Unreachable)?;
    Ok(Connection { address, channel })
}

/// Learns the current masters over an open connection. A failure shows in that connection's own calls.
pub async fn refresh(Connection { address, channel }: Connection, known: KnownMasters) {
    let Ok(response) = IdentitiesClient::new(channel).renew(RenewRequest::default()).await else { return };
    let reply = response.into_inner();
    if reply.leads && known.check_leader(&address, &reply.history).is_ok() {
        known.record(&reply.history, &reply.masters);
    }
}
