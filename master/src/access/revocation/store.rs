//! The client of the chunk daemons' RevocationStore service.

use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::access::REVOCATIONS_MESSAGE_MAX;
use dfs_proto::v1::revocation_store_client::RevocationStoreClient;
use dfs_proto::v1::{ReadRevocationsRequest, SignedRevocations};
use dfs_transport::rpc::{self, Tuning};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

/// How many daemons are asked at once.
pub(super) const AT_ONCE: usize = 32;
/// A daemon that hangs delays the others' next list by this much.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

async fn call<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
    env: &Env,
    address: &str,
    request: impl FnOnce(RevocationStoreClient<Channel>) -> F,
) -> io::Result<T> {
    let failed = |cause: &str| io::Error::other(format!("chunk daemon {address}: {cause}"));
    let exchange = async {
        let channel = rpc::connect(env, address, Tuning::default()).await?;
        let client = RevocationStoreClient::new(channel).max_decoding_message_size(REVOCATIONS_MESSAGE_MAX);
        request(client).await.map_err(|status| failed(&rpc::root_cause(&status)))
    };
    Ok(timeout(CALL_TIMEOUT, exchange).await.map_err(|_| failed("no answer"))??.into_inner())
}

/// The lists of one daemon, unverified.
pub(super) async fn read(env: &Env, address: &str) -> io::Result<Vec<Bytes>> {
    let read =
        |mut client: RevocationStoreClient<_>| async move { client.read(ReadRevocationsRequest {}).await };
    Ok(call(env, address, read).await?.lists)
}

pub(super) async fn replace(env: &Env, address: &str, list: Bytes) -> io::Result<()> {
    let lists = SignedRevocations { lists: vec![list] };
    let replace = |mut client: RevocationStoreClient<_>| async move { client.replace(lists).await };
    call(env, address, replace).await.map(drop)
}

/// The different lists of these daemons. None: no daemon has answered.
pub async fn collect(env: &Env, addresses: &BTreeSet<String>) -> Option<SignedRevocations> {
    let mut replies =
        futures::stream::iter(addresses).map(|address| read(env, address)).buffer_unordered(AT_ONCE);
    let mut found: Option<BTreeSet<Bytes>> = None;

    while let Some(reply) = replies.next().await {
        match reply {
            Ok(lists) => found.get_or_insert_default().extend(lists),
            Err(error) => tracing::warn!(%error, "cannot read a revocation list"),
        }
    }
    Some(SignedRevocations { lists: found?.into_iter().filter(|list| !list.is_empty()).collect() })
}
