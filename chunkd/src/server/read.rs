//! Read RPC: runs a stream's reads concurrently and responds in order of completion.

use super::read_backpressure::{Answer, StreamBudget};
use super::{Context, RequestValidator};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::READ_STREAM_REQUESTS;
use dfs_proto::token::Rights;
use dfs_proto::{ChunkId, FsResult, v1};
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};
use tonic::Streaming;

/// Serves one stream until it ends or the daemon stops.
pub(super) async fn serve(
    context: Arc<Context>,
    mut requests: Streaming<v1::ReadRequest>,
    replies: mpsc::Sender<Answer>,
) {
    let gate = Arc::new(RequestValidator::new(Arc::clone(&context), Rights::READ));
    let slots = Arc::new(Semaphore::new(READ_STREAM_REQUESTS));
    let share = StreamBudget::new(&context.read_bytes);
    let mut stopping = context.stopping.clone();
    loop {
        let request = tokio::select! {
            request = requests.message() => match request {
                Ok(Some(request)) => request,
                Ok(None) => return,
                Err(status) => {
                    tracing::debug!(%status, "a read stream broke");
                    return;
                }
            },
            _ = stopping.wait_for(|stopping| *stopping) => return,
        };
        // The semaphore is never closed; a closed one would mean that nothing more is served.
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let (context, gate) = (Arc::clone(&context), Arc::clone(&gate));
        let (share, replies) = (Arc::clone(&share), replies.clone());
        tokio::spawn(async move {
            let id = request.id;
            // Before the disk is read: a client that takes nothing gets nothing more.
            let permit = share.reserve(request.length as usize).await;
            let reply = context.read(&gate, request).await.unwrap_or_else(|error| {
                if error.code == ErrorCode::ErrorCorrupt {
                    tracing::error!(%error, "damaged bytes were found on a read");
                }
                v1::ReadReply { failure: Some(error.into()), ..Default::default() }
            });
            // The client may have gone.
            drop(replies.send((v1::ReadReply { id, ..reply }, permit)).await);
            drop(slot);
        });
    }
}

impl Context {
    async fn read(&self, gate: &RequestValidator, request: v1::ReadRequest) -> FsResult<v1::ReadReply> {
        let chunk = ChunkId(request.chunk);
        gate.check(request.version, chunk, &request.token)?;
        self.store.serves_client();
        let piece = self.store.read(chunk, request.offset, request.length as usize).await?;
        let files = request.files.then(|| self.store.files());
        Ok(v1::ReadReply {
            start: piece.start,
            units: piece.units,
            data: piece.data,
            files,
            ..Default::default()
        })
    }
}
