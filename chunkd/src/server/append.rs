//! Append RPC: writes each record locally and forwards it to the other replicas in parallel, then responds
//! when all have it.
//!
//! Appends are pipelined. One task reads a stream's requests in order and passes each to the chunk's queue
//! and the forwarding streams without waiting. A task per request collects the results, so the response to
//! record n does not delay record n + 1.

use super::{Context, RequestValidator};
use crate::store::append::NewRecord;
use crate::store::dirs::WantedClass;
use crate::store::durable::WriteProgress;
use dfs_proto::access::placed_token;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{APPEND_STREAM_REQUESTS, RECORD_MAX, REPLICAS_MAX};
use dfs_proto::storage::StorageClass;
use dfs_proto::{ByteLen, ByteOffset, ChunkId, Epoch, FsError, FsResult, InodeNo, v1};
use dfs_telemetry::trace::Operation;
use dfs_transport::chunk_stream::{FrameSender, Incoming};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

#[derive(Clone)]
pub(super) enum Replies {
    Grpc(mpsc::Sender<Result<v1::AppendReply, Status>>),
    Framed(FrameSender),
}

impl Replies {
    /// False: the client is gone.
    async fn send(&self, reply: v1::AppendReply) -> bool {
        match self {
            Self::Grpc(queue) => queue.send(Ok(reply)).await.is_ok(),
            Self::Framed(frames) => frames.send(reply).await.is_ok(),
        }
    }
}

/// A replica's progress, or which replica failed and why.
type ReplicaResult = Result<Reached, Failed>;

/// The progress common to all replicas that have responded, and the free space of the fullest of their
/// daemons.
#[derive(Clone, Copy)]
struct Reached {
    held: WriteProgress,
    free_bytes: u64,
}

struct Failed {
    error: FsError,
    node: u64,
    address: String,
}

/// Serves one stream until it ends or the daemon stops.
pub(super) async fn serve(
    context: Arc<Context>,
    gate: RequestValidator,
    requests: Incoming<v1::AppendRequest>,
    replies: Replies,
) {
    let slots = Arc::new(Semaphore::new(APPEND_STREAM_REQUESTS));
    let mut stopping = context.stopping.clone();
    let mut requests =
        pin!(requests.take_until(async move { drop(stopping.wait_for(|stopping| *stopping).await) }));
    while let Some(request) = requests.next().await {
        let Ok(request) = request.inspect_err(|status| tracing::debug!(%status, "an append stream ended"))
        else {
            return;
        };

        let id = request.id;
        let chunk = request.chunk;
        let mut operation =
            Operation::begin(if request.sync { "append_sync" } else { "append" }, request.trace);

        // The sender must suspect the daemon that it has missed, and not this one.
        let (result, failed_node) = match context.check_append_recipient(&request) {
            Ok(()) => {
                (begin_append(&context, &gate, &slots, request, &mut operation, &replies).await, context.node)
            }
            Err(error) => (Err(error), request.node),
        };
        if let Err(error) = result {
            operation.span().fail(error.code);
            if !replies.send(context.refusal(id, chunk, failed_node, error)).await {
                return;
            }
        }
    }
}

/// Checks a request, hands it to all replicas, and leaves a task that answers it and ends the operation.
async fn begin_append(
    context: &Arc<Context>,
    gate: &RequestValidator,
    slots: &Arc<Semaphore>,
    mut request: v1::AppendRequest,
    operation: &mut Operation,
    replies: &Replies,
) -> FsResult<()> {
    let chunk = ChunkId(request.chunk);
    let identity = gate.locate(request.version, chunk, &request.token)?.0.identity;

    context.store.serves_client();
    let forward = std::mem::take(&mut request.forward);
    let has_invalid_replicas = forward.len() >= REPLICAS_MAX as usize || forward.contains(&context.address);
    if request.payload.len() > RECORD_MAX || has_invalid_replicas {
        let text = format!("chunk {chunk}: {} bytes, {} replicas", request.payload.len(), forward.len());
        return Err(FsError::new(ErrorCode::ErrorInvalid, text));
    }

    let replicas = placed_token::split(&request.token).1.map_or(1, placed_token::Placement::replicas);
    let own_part = request.payload.len() / replicas.clamp(1, REPLICAS_MAX as usize);
    context.count_traffic(gate.caller, identity, v1::Resource::Write, own_part as u64).await;

    let memory = if forward.is_empty() { &context.forwarded_memory } else { &context.append_memory };
    let permits = (
        permit(slots, 1).await?,
        permit(memory, u32::try_from(request.payload.len()).expect("at most RECORD_MAX")).await?,
    );
    let operation = std::mem::take(operation);
    request.trace = operation.span().context();
    context.store.0.counters.written_bytes.add(request.payload.len() as u64);

    let mut answers = Vec::with_capacity(forward.len());
    let mut nodes = std::mem::take(&mut request.forward_nodes).into_iter();
    for address in forward {
        let forwarded = v1::AppendRequest { node: nodes.next().unwrap_or(0), ..request.clone() };
        let answer = context.replicas.forward(&address, forwarded).await;
        answers.push((address, answer, operation.span().phase("replica")));
    }

    let id = request.id;
    let sync = request.sync;
    let disk = operation.span().phase("disk");
    let here = context.store.append(chunk, new_record(request, identity), sync);
    let context = Arc::clone(context);
    let replies = replies.clone();

    dfs_env::spawn_eager(async move {
        let mut all = FuturesUnordered::new();
        let local = context.append_here(chunk, here).inspect(|_| drop(disk));
        let remote = answers.into_iter().map(async |(address, answer, _phase)| {
            let given_up = |_| {
                Err(FsError::new(ErrorCode::ErrorUnavailable, format!("{address}: forwarding was abandoned")))
            };
            match answer.await.unwrap_or_else(given_up) {
                Ok(v1::AppendReply { failure: Some(failure), failed_node: node, .. }) => {
                    Err(Failed { error: failure.into(), node, address })
                }
                Ok(reply) => Ok(Reached {
                    held: WriteProgress { length: reply.length, synced: reply.synced },
                    free_bytes: reply.free_bytes,
                }),
                // The id of a daemon that does not respond is unknown.
                Err(error) => Err(Failed { error, node: 0, address }),
            }
        });

        all.push(futures::future::Either::Left(local));
        for answer in remote {
            all.push(futures::future::Either::Right(answer));
        }

        let reached = await_replicas(&mut all).await;
        let reply = match reached.inspect_err(move |failed| operation.span().fail(failed.error.code)) {
            Ok(Reached { held, free_bytes }) => v1::AppendReply {
                id,
                chunk: chunk.get(),
                length: held.length,
                synced: held.synced,
                free_bytes,
                ..Default::default()
            },
            Err(Failed { error, node, address }) => v1::AppendReply {
                id,
                chunk: chunk.get(),
                failure: Some(error.into()),
                failed_node: node,
                failed_address: address,
                ..Default::default()
            },
        };

        // After a failure other replicas may still work on the bytes. A client that reads no replies holds
        // only its own stream's slots.
        let (slot, memory) = permits;
        let release = async {
            while all.next().await.is_some() {}
            drop(memory);
        };
        tokio::join!(replies.send(reply), release);
        drop(slot);
    });

    Ok(())
}

async fn permit(semaphore: &Arc<Semaphore>, count: u32) -> FsResult<OwnedSemaphorePermit> {
    Arc::clone(semaphore)
        .acquire_many_owned(count)
        .await
        .map_err(|closed| FsError::new(ErrorCode::ErrorUnavailable, closed.to_string()))
}

fn new_record(request: v1::AppendRequest, identity: u64) -> NewRecord {
    NewRecord {
        identity,
        epoch: Epoch(request.epoch),
        offset: ByteOffset(request.offset),
        ino: InodeNo(request.ino),
        file_offset: ByteOffset(request.file_offset),
        checksums: request.checksums,
        payload: request.payload,
        capacity: ByteLen(request.capacity),
        class: WantedClass { class: StorageClass(request.class), is_strict: request.is_strict },
    }
}

/// What all replicas hold; the first failure ends the wait.
async fn await_replicas(all: &mut FuturesUnordered<impl Future<Output = ReplicaResult>>) -> ReplicaResult {
    let mut least =
        Reached { held: WriteProgress { length: u64::MAX, synced: u64::MAX }, free_bytes: u64::MAX };
    while let Some(one) = all.next().await {
        let Reached { held, free_bytes } = one?;
        least.held.length = least.held.length.min(held.length);
        least.held.synced = least.held.synced.min(held.synced);
        least.free_bytes = least.free_bytes.min(free_bytes);
    }
    Ok(least)
}

impl Context {
    fn refusal(&self, id: u64, chunk: u64, failed_node: u64, error: FsError) -> v1::AppendReply {
        let failed_address = self.address.clone();
        v1::AppendReply {
            id,
            chunk,
            failure: Some(error.into()),
            failed_node,
            failed_address,
            ..Default::default()
        }
    }

    /// The answer of this daemon's own disk: given up when the chunk made no progress for as long as
    /// `patience_ms`, or twice as long on a disk that is overloaded. Resent data would only add to its load.
    async fn append_here(
        &self,
        chunk: ChunkId,
        append: impl Future<Output = FsResult<WriteProgress>>,
    ) -> ReplicaResult {
        let mut append = pin!(append);
        let mut seen = self.store.progress(chunk);
        let mut is_extended = false;
        let error = loop {
            match tokio::time::timeout(self.store.patience(), append.as_mut()).await {
                Ok(Ok(held)) => {
                    return Ok(Reached { held, free_bytes: self.store.free_bytes() });
                }
                Ok(Err(error)) => break error,
                Err(_) => {}
            }

            let now = self.store.progress(chunk);
            if now == seen && (is_extended || !self.store.is_overloaded(chunk)) {
                break self.store.no_progress(chunk);
            }
            is_extended = now == seen;
            seen = now;
        };
        Err(Failed { error, node: self.node, address: self.address.clone() })
    }
}
