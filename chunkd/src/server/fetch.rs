//! Fetch RPC: streams the records of a sealed chunk to a daemon that re-replicates it.

use super::{Context, RequestValidator, beyond_token};
use dfs_env::LogRateLimit;
use dfs_proto::access::scoped_token::WHOLE;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::{ChunkId, FsError, FsResult, v1};
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;

type Replies = mpsc::Sender<Result<v1::FetchReply, Status>>;

/// Sends records until the asker has all or goes away; a failure is the last message.
pub(super) async fn serve(
    context: Arc<Context>,
    gate: RequestValidator,
    request: v1::FetchRequest,
    replies: Replies,
) {
    let mut stopping = context.stopping.clone();
    let result = tokio::select! {
        result = send_all(&context, &gate, &request, &replies) => result,
        _ = stopping.wait_for(|stopping| *stopping) => return,
        () = replies.closed() => return,
    };

    if let Err(error) = result {
        static FAILED: LogRateLimit = LogRateLimit::new();
        if let Some(unsaid) = FAILED.now() {
            tracing::info!(
                chunk = request.chunk,
                %error,
                unsaid,
                "cannot read the records that a copy requested"
            );
        }
        let reply = v1::FetchReply { failure: Some(error.into()), records: Vec::new() };
        // The send fails only if the peer has gone.
        drop(replies.send(Ok(reply)).await);
    }
}

async fn send_all(
    context: &Arc<Context>,
    gate: &RequestValidator,
    request: &v1::FetchRequest,
    replies: &Replies,
) -> FsResult<()> {
    let chunk = ChunkId(request.chunk);
    context.check_recipient(request.node)?;
    if gate.check(request.version, chunk, &request.token)? != WHOLE {
        return Err(beyond_token(chunk));
    }

    let mut offset = request.offset;
    while offset < request.length {
        context.access.check_active(gate.caller, 0)?;
        let bytes = u32::try_from(2 * RECORD_MAX).expect("a few MiB");
        let memory = context.fetch_memory.acquire_many(bytes).await;
        let _memory =
            memory.map_err(|closed| FsError::new(v1::ErrorCode::ErrorUnavailable, closed.to_string()))?;
        let records = context.store.records(chunk, offset, request.length).await?;
        let Some(last) = records.last() else {
            let text = format!("chunk {chunk}: no record ends before {}", request.length);
            return Err(FsError::new(v1::ErrorCode::ErrorRange, text));
        };

        let end = last.offset + last.payload.len() as u64;
        context.store.0.counters.read_bytes.add(end.saturating_sub(offset));
        offset = end;

        // The asker may have gone; the stream ends then.
        drop(replies.send(Ok(v1::FetchReply { failure: None, records })).await);
    }

    Ok(())
}
