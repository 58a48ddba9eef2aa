//! The leader's connections to the data port of chunk daemons, and its access tokens.

use crate::chunks::manager::ChunkManager;
use bytes::Bytes;
use dfs_proto::access::scoped_token::{Grant, WHOLE};
use dfs_proto::limits::{FETCH_PROGRESS_MS, MESSAGE_MAX, TOKEN_TTL_MS};
use dfs_proto::token::Rights;
use dfs_proto::v1::ErrorCode;
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::{ChunkId, FsError, FsResult, NodeId, SessionId};
use dfs_transport::rpc::{self, Tuning};
use std::time::Duration;
use tonic::transport::Channel;

/// How long a daemon may take for one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(FETCH_PROGRESS_MS);

pub fn unavailable(cause: impl std::fmt::Display) -> FsError {
    FsError::new(ErrorCode::ErrorUnavailable, cause.to_string())
}

pub async fn within<T>(bound: Duration, work: impl Future<Output = FsResult<T>>) -> FsResult<T> {
    tokio::time::timeout(bound, work).await.map_err(|_| unavailable(format!("no result within {bound:?}")))?
}

pub fn address(manager: &ChunkManager, node: NodeId) -> FsResult<String> {
    manager
        .nodes
        .address(node)
        .ok_or_else(|| unavailable(format!("chunk daemon {:016x} is unavailable", node.get())))
}

pub async fn connect(manager: &ChunkManager, address: &str) -> FsResult<ChunkClient<Channel>> {
    let channel =
        rpc::connect(&manager.leader.master.env, address, Tuning::default()).await.map_err(unavailable)?;
    Ok(ChunkClient::new(channel).max_decoding_message_size(MESSAGE_MAX))
}

pub fn token(manager: &ChunkManager, chunk: ChunkId, rights: Rights) -> Bytes {
    let master = &manager.leader.master;
    let expiry_ms = master.clock.token_time_ms() + TOKEN_TTL_MS;
    match master.token_key() {
        Some(key) => Grant { rights, chunk, expiry_ms, identity: 0, range: WHOLE }.sign(&key).into(),
        None => master.key.issue(SessionId(0), chunk, rights, expiry_ms).into(),
    }
}
