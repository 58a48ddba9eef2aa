//! Verified reads from another daemon.

use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::checksum::crc32c;
use dfs_proto::limits::{CONNECT_MS, FETCH_TOKEN_MS, MESSAGE_MAX};
use dfs_proto::token::{ClusterKey, Rights};
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{ChunkId, FsError, FsResult, PROTOCOL_VERSION, SessionId};
use dfs_transport::rpc::{self, Tuning};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

pub async fn connect(env: &Env, address: &str) -> FsResult<ChunkClient<Channel>> {
    let bound = Duration::from_millis(CONNECT_MS);
    let channel = tokio::time::timeout(bound, rpc::connect(env, address, Tuning::default()))
        .await
        .map_err(|_| FsError::new(ErrorCode::ErrorTimedOut, format!("not connected within {bound:?}")))?
        .map_err(|error| FsError::new(ErrorCode::ErrorUnavailable, error.to_string()))?;
    Ok(ChunkClient::new(channel).max_decoding_message_size(MESSAGE_MAX))
}

/// A token to read a chunk. It is empty without the cluster key: this daemon's certificate then gives the
/// right.
pub fn token(env: &Env, key: Option<&ClusterKey>, chunk: ChunkId) -> Bytes {
    let expiry = env.clock.system_ms().saturating_add(FETCH_TOKEN_MS);
    key.map(|key| key.issue(SessionId(0), chunk, Rights::READ, expiry)).unwrap_or_default().into()
}

/// A stream with one read at a time. The caller bounds the waits, and drops the stream after a failed or
/// abandoned read.
pub struct ReadStream {
    requests: mpsc::Sender<v1::ReadRequest>,
    replies: Streaming<v1::ReadReply>,
}

impl ReadStream {
    pub async fn open(mut client: ChunkClient<Channel>) -> FsResult<Self> {
        let (requests, outgoing) = mpsc::channel(1);
        let replies =
            client.read(ReceiverStream::new(outgoing)).await.map_err(|status| unavailable(&status))?;
        Ok(Self { requests, replies: replies.into_inner() })
    }

    pub async fn read(
        &mut self,
        node: u64,
        chunk: ChunkId,
        token: Bytes,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let request = v1::ReadRequest {
            id: offset,
            node,
            version: PROTOCOL_VERSION,
            chunk: chunk.get(),
            offset,
            length: u32::try_from(length).expect("at most STORED_READ_MAX"),
            token,
            files: false,
            ..Default::default()
        };

        let ended = || FsError::new(ErrorCode::ErrorUnavailable, "the peer ended the stream");
        self.requests.send(request).await.map_err(|_| ended())?;
        let reply = self.replies.message().await.map_err(|status| unavailable(&status))?.ok_or_else(ended)?;
        if let Some(failure) = reply.failure {
            return Err(failure.into());
        }
        cut(reply.start, &reply.units, &reply.data, offset, length)
    }
}

pub fn unavailable(status: &tonic::Status) -> FsError {
    FsError::new(ErrorCode::ErrorUnavailable, status.message())
}

fn corrupt(offset: u64) -> FsError {
    FsError::new(ErrorCode::ErrorCorrupt, format!("damaged bytes at {offset}"))
}

/// Verifies whole units, and returns the requested part of them.
pub fn cut(start: u64, units: &[v1::Unit], data: &Bytes, offset: u64, length: usize) -> FsResult<Bytes> {
    let mut rest = &data[..];
    let is_intact = units.iter().all(|unit| {
        rest.split_off(..unit.length as usize).is_some_and(|bytes| crc32c(bytes) == unit.checksum)
    });
    if is_intact && rest.is_empty() { requested(start, data, offset, length) } else { Err(corrupt(offset)) }
}

/// The requested part of verified data that begins at `start`.
pub fn requested(start: u64, data: &Bytes, offset: u64, length: usize) -> FsResult<Bytes> {
    let part =
        offset.checked_sub(start).and_then(|skip| data.get(usize::try_from(skip).ok()?..)?.get(..length));
    part.map(|part| data.slice_ref(part)).ok_or_else(|| corrupt(offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_cut_out_was_verified_and_is_all_there() {
        let data = Bytes::from_static(b"abcdefg");
        let unit = |bytes: &[u8]| v1::Unit { length: bytes.len() as u32, checksum: crc32c(bytes) };
        let units = [unit(b"abc"), unit(b"defg")];
        assert_eq!(cut(10, &units, &data, 12, 3), Ok(Bytes::from_static(b"cde")));
        let bad =
            |result: FsResult<Bytes>| result.map_err(|error| error.code) == Err(ErrorCode::ErrorCorrupt);
        assert!(bad(cut(10, &units, &data, 9, 3)) && bad(cut(10, &units, &data, 12, 6)));
        assert!(bad(cut(10, &units[..1], &data, 10, 3)) && bad(cut(10, &units, &data.slice(1..), 12, 1)));
        assert!(bad(cut(10, &units, &Bytes::from_static(b"abcdefG"), 10, 1)));
    }
}
