//! Reads of fragments from other daemons, over pooled streams.

use crate::read_stream::{self, ReadStream};
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::limits::FETCH_PROGRESS_MS;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::ErrorCode;
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::{ChunkId, FsError, FsResult};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// The most idle streams to one daemon.
const IDLE_MAX: usize = 32;
/// How long a daemon that failed or was slow is tried last.
const PENALTY: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Peer {
    client: Option<ChunkClient<Channel>>,
    idle: Vec<ReadStream>,
    failed_at: Option<Instant>,
}

pub struct Peers {
    env: Env,
    key: Option<ClusterKey>,
    /// By address. Only the leader's locators name addresses, so the cluster's size bounds them. A leaf lock.
    known: Mutex<BTreeMap<String, Peer>>,
}

impl Peers {
    pub fn new(env: Env, key: Option<ClusterKey>) -> Self {
        Self { env, key, known: Mutex::default() }
    }

    fn with<T>(&self, address: &str, change: impl FnOnce(&mut Peer) -> T) -> T {
        change(self.known.lock().entry(address.to_owned()).or_default())
    }

    pub fn is_suspect(&self, address: &str) -> bool {
        self.with(address, |peer| peer.failed_at.is_some_and(|at| at.elapsed() < PENALTY))
    }

    /// Also drops the connection, which may be dead without an error.
    pub fn suspect(&self, address: &str) {
        self.with(address, |peer| *peer = Peer { failed_at: Some(Instant::now()), ..Peer::default() });
    }

    pub async fn read(
        &self,
        address: &str,
        node: u64,
        chunk: ChunkId,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let bound = Duration::from_millis(FETCH_PROGRESS_MS);
        let mut may_be_stale = self.with(address, |peer| peer.client.is_some());
        loop {
            let read = tokio::time::timeout(bound, self.attempt(address, node, chunk, offset, length)).await;
            let read = read.unwrap_or_else(|_| {
                Err(FsError::new(ErrorCode::ErrorTimedOut, format!("no data received within {bound:?}")))
            });
            match read.as_ref().map_err(|error| error.code) {
                Ok(_) | Err(ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk) => {}
                // The daemon may have restarted since the connection was last used.
                Err(ErrorCode::ErrorUnavailable) if std::mem::take(&mut may_be_stale) => {
                    self.with(address, std::mem::take);
                    continue;
                }
                Err(_) => self.suspect(address),
            }
            return read.map_err(|error| error.during(address));
        }
    }

    async fn attempt(
        &self,
        address: &str,
        node: u64,
        chunk: ChunkId,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let mut stream = match self.with(address, |peer| (peer.idle.pop(), peer.client.clone())) {
            (Some(stream), _) => stream,
            (None, Some(client)) => ReadStream::open(client).await?,
            (None, None) => {
                let client = read_stream::connect(&self.env, address).await?;
                ReadStream::open(self.with(address, |peer| peer.client.get_or_insert(client).clone())).await?
            }
        };

        let bytes = stream
            .read(node, chunk, read_stream::token(&self.env, self.key.as_ref(), chunk), offset, length)
            .await?;

        // Only now, so that a late response is never taken for that of the next request.
        self.with(address, |peer| peer.idle.extend((peer.idle.len() < IDLE_MAX).then_some(stream)));
        Ok(bytes)
    }
}
