//! An admin's requests, signed with the cluster key.

use crate::world;
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::{StatusReply, StatusRequest};
use dfs_transport::rpc::{Tuning, connect};
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;

pub struct Signer {
    now_ms: u64,
    challenge: u64,
}

impl Signer {
    /// The request's time, and its proof.
    pub fn sign(&self, purpose: &str) -> (u64, Bytes) {
        (self.now_ms, world::key().proof(purpose, 0, self.now_ms, self.challenge).to_vec().into())
    }
}

/// Tries each master once. None: no attempt has succeeded.
pub async fn ask<T>(env: &Env, request: impl AsyncFn(Channel, Signer) -> turmoil::Result<T>) -> Option<T> {
    for address in world::addresses() {
        let attempt = async {
            let channel = connect(env, &address, Tuning::default()).await?;
            let StatusReply { now_ms, challenge, .. } =
                AdminClient::new(channel.clone()).status(StatusRequest::default()).await?.into_inner();
            request(channel, Signer { now_ms, challenge }).await
        };
        if let Ok(Ok(reply)) = timeout(Duration::from_secs(3), attempt).await {
            return Some(reply);
        }
    }
    None
}
