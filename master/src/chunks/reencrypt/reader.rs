//! The leader's reads of file data: one request at a time, verified and decrypted, from any replica that has
//! it.

use super::connection::{REQUEST_TIMEOUT, address, connect, token, unavailable, within};
use crate::chunks::manager::ChunkManager;
use crate::chunks::replicas;
use crate::chunks::stripe;
use bytes::Bytes;
use dfs_proto::checksum::crc32c;
use dfs_proto::storage::locator;
use dfs_proto::token::Rights;
use dfs_proto::v1::{ChunkState, ErrorCode, ReadReply, ReadRequest, SliceRow};
use dfs_proto::{ChunkId, FsError, FsResult, NodeId, PROTOCOL_VERSION};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// The read streams of one job.
pub struct Reader<'t> {
    manager: &'t ChunkManager,
    streams: BTreeMap<NodeId, (mpsc::Sender<ReadRequest>, Streaming<ReadReply>)>,
    /// Daemons that are asked last, because each failure may cost seconds.
    failed: BTreeSet<NodeId>,
}

impl<'t> Reader<'t> {
    pub fn new(manager: &'t ChunkManager) -> Self {
        Self { manager, streams: BTreeMap::new(), failed: BTreeSet::new() }
    }

    /// The plaintext of a slice.
    pub async fn read(&mut self, slice: &SliceRow) -> FsResult<Bytes> {
        let mut cause = unavailable(format!("chunk {} is gone", slice.chunk));
        let Some(chunk) = replicas::read(self.manager, ChunkId(slice.chunk)) else { return Err(cause) };
        let (mut nodes, _) = stripe::route(self.manager, &chunk);
        nodes.sort_by_key(|node| (self.failed.contains(node), self.manager.nodes.health(*node)));
        for node in nodes {
            match self.read_replica(&chunk, node, slice).await {
                Ok(plaintext) => return Ok(plaintext),
                Err(error) => cause = error,
            }
            self.failed.insert(node);
        }
        Err(cause.during(format!("reading chunk {}", slice.chunk)))
    }

    /// The same from one replica. If that fails authentication, it is marked for repair.
    pub async fn read_replica(
        &mut self,
        chunk: &ChunkState,
        node: NodeId,
        slice: &SliceRow,
    ) -> FsResult<Bytes> {
        let manager = self.manager;
        let id = ChunkId(chunk.chunk);
        let Some(envelope) = slice.envelope else {
            return self.fetch(node, chunk, slice.extent_range()).await;
        };
        let (units, skip) = envelope.covering(slice.chunk_offset, slice.length);
        let stored = self.fetch(node, chunk, units.stored_range()).await?;
        let key = manager.leader.master.keys.data_key(&*manager.kv(), chunk.data_key)?;
        let plaintext = key
            .decrypt(&units, &stored)
            .inspect_err(|error| replicas::record_fault(manager, id, node, error))?;
        let part = subslice(&plaintext.into(), skip, slice.length);
        part.ok_or_else(|| FsError::new(ErrorCode::ErrorCorrupt, "a slice lies outside of its envelope"))
    }

    /// Waits for as long as the daemon is downloading the data from a bucket.
    async fn fetch(&mut self, node: NodeId, chunk: &ChunkState, range: Range<u64>) -> FsResult<Bytes> {
        loop {
            match within(REQUEST_TIMEOUT, self.ask(node, chunk, range.clone())).await {
                Err(error) if error.code == ErrorCode::ErrorBusy => {
                    tokio::time::sleep(dfs_bucket::BUSY_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn ask(&mut self, node: NodeId, chunk: &ChunkState, range: Range<u64>) -> FsResult<Bytes> {
        // A stream is put back only after its response, so that a late response is never taken for the next
        // one.
        let (requests, mut replies) = match self.streams.remove(&node) {
            Some(stream) => stream,
            None => {
                let mut client = connect(self.manager, &address(self.manager, node)?).await?;
                let (requests, outgoing) = mpsc::channel(1);
                (
                    requests,
                    client.read(ReceiverStream::new(outgoing)).await.map_err(unavailable)?.into_inner(),
                )
            }
        };

        let request = ReadRequest {
            node: node.get(),
            version: PROTOCOL_VERSION,
            chunk: chunk.chunk,
            offset: range.start,
            length: u32::try_from(range.end - range.start).expect("at most a record"),
            token: locator::wrap(
                token(self.manager, ChunkId(chunk.chunk), Rights::READ),
                &stripe::route(self.manager, chunk).1,
            ),
            ..ReadRequest::default()
        };
        requests.send(request).await.map_err(unavailable)?;

        let reply = replies
            .message()
            .await
            .map_err(unavailable)?
            .ok_or_else(|| unavailable("the daemon closed the stream"))?;

        self.streams.insert(node, (requests, replies));
        match reply.failure {
            Some(failure) => Err(failure.into()),
            None => {
                verify_reply(&reply, range).ok_or_else(|| unavailable("a response was damaged in transit"))
            }
        }
    }
}

/// The requested bytes of a response whose checksums match.
fn verify_reply(reply: &ReadReply, range: Range<u64>) -> Option<Bytes> {
    let mut rest = &reply.data[..];
    for unit in &reply.units {
        rest.split_off(..unit.length as usize).filter(|bytes| crc32c(bytes) == unit.checksum)?;
    }
    subslice(&reply.data, range.start.checked_sub(reply.start)?, range.end - range.start)
        .filter(|_| rest.is_empty())
}

fn subslice(bytes: &Bytes, skip: u64, length: u64) -> Option<Bytes> {
    Some(bytes.slice_ref(bytes.get(skip as usize..)?.get(..length as usize)?))
}
