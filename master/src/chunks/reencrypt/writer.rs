//! The leader's writes of file data: encrypts envelopes into a reserved chunk, which it appends to like a
//! client.

use super::connection::{REQUEST_TIMEOUT, address, connect, token, unavailable, within};
use crate::chunks::manager::ChunkManager;
use crate::chunks::rewrite::RewrittenChunk;
use crate::chunks::{repair, replicas};
use dfs_proto::checksum::unit_checksums;
use dfs_proto::encryption::UNIT;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::token::Rights;
use dfs_proto::v1::{AppendReply, AppendRequest, DataKey, VerifyOrder, order};
use dfs_proto::{ByteLen, Epoch, FsError, FsResult, NodeId, PROTOCOL_VERSION};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Builds the replicas of one chunk.
pub struct Writer<'t> {
    manager: &'t ChunkManager,
    chunk: &'t RewrittenChunk<'t>,
    key: DataKey,
    /// The stream to the first replica, and the replicas that it forwards to.
    requests: mpsc::Sender<AppendRequest>,
    replies: Streaming<AppendReply>,
    forward: Vec<String>,
    /// Plaintext that does not fill a unit yet, and units that do not fill a record yet.
    plaintext: Vec<u8>,
    unsent: Vec<u8>,
    sent: u64,
    began: Instant,
}

impl<'t> Writer<'t> {
    pub async fn open(manager: &'t ChunkManager, chunk: &'t RewrittenChunk<'t>) -> FsResult<Self> {
        let master = &manager.leader.master;
        let key = DataKey {
            salt: master.env.random(),
            ..master.keys.data_key(&*manager.kv(), chunk.description.data_key)?
        };
        let mut forward = chunk.nodes().map(|node| address(manager, node)).collect::<FsResult<Vec<_>>>()?;
        let mut client = connect(manager, &forward.remove(0)).await?;
        let (requests, outgoing) = mpsc::channel(1);
        let opening = async { client.append(ReceiverStream::new(outgoing)).await.map_err(unavailable) };
        let replies = within(REQUEST_TIMEOUT, opening).await?.into_inner();

        let plaintext = Vec::new();
        let unsent = Vec::new();
        Ok(Self {
            manager,
            chunk,
            key,
            requests,
            replies,
            forward,
            plaintext,
            unsent,
            sent: 0,
            began: Instant::now(),
        })
    }

    /// Adds plaintext to the current envelope. `last`: the envelope ends with it.
    pub async fn write(&mut self, plaintext: &[u8], last: bool) -> FsResult<()> {
        self.plaintext.extend_from_slice(plaintext);
        let ready = self.plaintext.len() - if last { 0 } else { self.plaintext.len() % UNIT as usize };
        let offset = self.sent + self.unsent.len() as u64;
        self.key.encrypt(self.chunk.id.get(), offset, &self.plaintext[..ready], &mut self.unsent);
        self.plaintext.drain(..ready);
        while self.unsent.len() >= RECORD_MAX {
            self.send(RECORD_MAX).await?;
        }
        Ok(())
    }

    /// Appends one record, within the bandwidth limit.
    async fn send(&mut self, length: usize) -> FsResult<()> {
        let rest = self.unsent.split_off(length);
        let payload = std::mem::replace(&mut self.unsent, rest);
        let request = AppendRequest {
            id: self.sent,
            version: PROTOCOL_VERSION,
            chunk: self.chunk.id.get(),
            epoch: Epoch::FIRST.get(),
            offset: self.sent,
            checksums: unit_checksums(&payload),
            payload: payload.into(),
            forward: self.forward.clone(),
            node: self.chunk.nodes().next().map_or(0, NodeId::get),
            forward_nodes: self.chunk.nodes().skip(1).map(NodeId::get).collect(),
            token: token(self.manager, self.chunk.id, Rights::APPEND),
            capacity: self.chunk.description.length,
            class: self.chunk.description.class,
            ..AppendRequest::default()
        };

        let exchange = async {
            self.requests.send(request).await.map_err(unavailable)?;
            self.replies
                .message()
                .await
                .map_err(unavailable)?
                .ok_or_else(|| unavailable("the daemon closed the stream"))
        };
        if let Some(failure) = within(REQUEST_TIMEOUT, exchange).await?.failure {
            return Err(unavailable(FsError::from(failure)));
        }

        self.sent += length as u64;
        let bandwidth = self.manager.leader.master.settings.compaction_bandwidth;
        if let Some(due_ms) = (self.sent * 1000).checked_div(bandwidth) {
            tokio::time::sleep_until(self.began + Duration::from_millis(due_ms)).await;
        }
        Ok(())
    }

    /// Seals the replicas, which syncs them, and has each daemon read its replica back.
    pub async fn finish(mut self) -> FsResult<()> {
        if !self.unsent.is_empty() {
            self.send(self.unsent.len()).await?;
        }

        let manager = self.manager;
        let id = self.chunk.id;
        let length = self.chunk.description.length;
        debug_assert_eq!(self.sent, length, "the envelopes fill the chunk");

        let sealing = self.chunk.nodes().map(|node| async move {
            replicas::close_replica(manager, id, Epoch::FIRST.next(), ByteLen(length), node).await?;
            let verify = order::Op::Verify(VerifyOrder { chunk: id.get(), ..VerifyOrder::default() });
            repair::order_within(manager, node, &verify, repair::transfer_timeout(length, 0)).await
        });

        futures::future::join_all(sealing)
            .await
            .into_iter()
            .try_for_each(|done| done.map(drop).map_err(unavailable))
    }
}
