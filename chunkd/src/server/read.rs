//! Read RPC: runs a stream's reads concurrently and responds in order of completion.

use super::busy_time::BusyTime;
use super::read_backpressure::ReplyPermit;
use super::read_backpressure::{Answer, StreamBudget};
use super::{Context, RequestValidator, beyond_token};
use crate::access::Caller;
use dfs_chunkfile::Piece;
use dfs_proto::access::scoped_token::WHOLE;
use dfs_proto::checksum::crc32c;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::READ_STREAM_REQUESTS;
use dfs_proto::{ChunkId, FsResult, v1};
use dfs_telemetry::trace::{self, Operation, Span};
use dfs_transport::chunk_stream::{FrameSender, Incoming};
use futures::StreamExt;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::{Semaphore, TryAcquireError, mpsc};
use tokio::time::Instant;

#[derive(Clone)]
pub(super) enum Replies {
    Grpc(mpsc::Sender<Answer>),
    Framed(FrameSender),
}

/// The resources of one read. While it waits for a bucket, it holds none that reads of local data need.
struct Reservation {
    slot: OwnedSemaphorePermit,
    memory: Option<ReplyPermit>,
    tier_slots: Arc<Semaphore>,
}

impl Reservation {
    fn move_to_tier(&mut self) -> Result<(), TryAcquireError> {
        self.slot = Arc::clone(&self.tier_slots).try_acquire_owned()?;
        self.memory = None;
        Ok(())
    }
}

/// Serves one stream until it ends or the daemon stops.
pub(super) async fn serve(
    context: Arc<Context>,
    gate: RequestValidator,
    requests: Incoming<v1::ReadRequest>,
    replies: Replies,
) {
    let gate = Arc::new(gate);
    let [slots, tier_slots] = [(); 2].map(|()| Arc::new(Semaphore::new(READ_STREAM_REQUESTS)));
    let share = StreamBudget::new(&context.read_bytes);
    let mut stopping = context.stopping.clone();
    let mut requests =
        pin!(requests.take_until(async move { drop(stopping.wait_for(|stopping| *stopping).await) }));
    let mut busy = BusyTime::default();

    while let Some(request) = requests.next().await {
        let Ok(request) = request.inspect_err(|status| tracing::debug!(%status, "a read stream ended"))
        else {
            return;
        };

        if let Caller::Client(identity) = gate.caller {
            context.count_traffic(gate.caller, identity, v1::Resource::Read, request.length.into()).await;
        }

        // The semaphore is never closed; a closed one would mean that nothing more is served.
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let context = Arc::clone(&context);
        let gate = Arc::clone(&gate);
        let share = Arc::clone(&share);
        let replies = replies.clone();
        let tier_slots = Arc::clone(&tier_slots);
        let began = Instant::now();

        dfs_env::spawn_eager(Operation::begin("read", request.trace).finish_with(async move {
            let id = request.id;
            // Before the disk is read: a client that takes nothing gets nothing more.
            let mut held =
                Reservation { slot, memory: Some(share.reserve(request.length as usize).await), tier_slots };
            let reply = context.read(&gate, request, &mut held).await.unwrap_or_else(|error| {
                if error.code != ErrorCode::ErrorBusy {
                    Span::current().fail(error.code);
                }
                if error.code == ErrorCode::ErrorCorrupt {
                    tracing::error!(%error, "damaged bytes were found on a read");
                }
                v1::ReadReply { failure: Some(error.into()), ..Default::default() }
            });

            let permit = match held.memory {
                Some(permit) => permit,
                None => share.reserve(reply.data.len()).await,
            };

            // The client may have gone.
            match replies {
                Replies::Grpc(queue) => drop(queue.send((v1::ReadReply { id, ..reply }, permit)).await),
                Replies::Framed(frames) => drop(frames.send(v1::ReadReply { id, ..reply }).await),
            }
            drop(held.slot);
        }));

        busy.charge(began).await;
    }
}

impl Context {
    async fn read_located(
        &self,
        locator: &v1::Locator,
        offset: u64,
        length: usize,
        held: &mut Reservation,
    ) -> FsResult<Piece> {
        let local = self.forms.read(locator, offset, length).await;
        if local.is_ok() || locator.form().tier == 0 {
            return local;
        }

        let tier = self.forms.tiers.get(locator.form().tier)?;
        held.move_to_tier().map_err(|_| tier.overloaded())?;
        self.forms.read_tier(locator, offset, length).await
    }

    async fn read(
        &self,
        gate: &RequestValidator,
        request: v1::ReadRequest,
        held: &mut Reservation,
    ) -> FsResult<v1::ReadReply> {
        let chunk = ChunkId(request.chunk);
        self.check_recipient(request.node)?;
        let (grant, locator) = gate.locate(request.version, chunk, &request.token)?;
        let allowed = grant.range;
        if request.offset < allowed.start
            || request.offset.saturating_add(request.length.into()) > allowed.end
        {
            return Err(beyond_token(chunk));
        }

        self.store.serves_client();
        let _disk = trace::phase("disk");
        let file = locator.as_ref().map_or(chunk, |locator| file_at(locator, request.offset));
        let _turn = self.store.read_turn(file, grant.identity, request.length.into()).await;

        let piece = match locator {
            // Boxed, so that it does not enlarge the task of every read.
            Some(locator) => {
                Box::pin(self.read_located(&locator, request.offset, request.length as usize, held)).await?
            }
            None => self.store.read(chunk, request.offset, request.length as usize).await?,
        };
        self.store.0.counters.read_bytes.add(piece.data.len() as u64);

        let reply =
            v1::ReadReply { start: piece.start, units: piece.units, data: piece.data, ..Default::default() };
        let files = (request.files && allowed == WHOLE).then(|| self.store.files());
        let kept =
            if request.exact { request.offset..request.offset + u64::from(request.length) } else { allowed };
        let reply = if kept == WHOLE { reply } else { trimmed(&reply, &kept) };
        Ok(v1::ReadReply { files, ..reply.encoded(request.encoding()) })
    }
}

/// The replica or fragment that has an offset of a chunk.
fn file_at(locator: &v1::Locator, offset: u64) -> ChunkId {
    let form = locator.form();
    let chunk = ChunkId(locator.chunk);
    let index = (offset / form.fragment_len(locator.length)).min(form.data.into());
    if form.is_coded() { chunk.fragment(index as usize) } else { chunk }
}

/// Cuts a reply down to a range. Its first and last unit may hold other files' bytes too.
fn trimmed(reply: &v1::ReadReply, allowed: &Range<u64>) -> v1::ReadReply {
    let index = |offset: u64| {
        usize::try_from(offset.saturating_sub(reply.start)).unwrap_or(usize::MAX).min(reply.data.len())
    };
    let kept = index(allowed.start)..index(allowed.end);
    let mut at = 0;

    let cut = |unit: &v1::Unit| {
        let whole = at..at + unit.length as usize;
        at = whole.end;
        let part = reply.data.get(whole.start.max(kept.start)..whole.end.min(kept.end))?;
        let length = u32::try_from(part.len()).ok().filter(|length| *length > 0)?;
        // The store has verified the whole unit.
        Some(if length == unit.length { *unit } else { v1::Unit { length, checksum: crc32c(part) } })
    };

    let units = reply.units.iter().filter_map(cut).collect();
    v1::ReadReply {
        start: reply.start + kept.start as u64,
        units,
        data: reply.data.slice(kept),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(start: u64, parts: &[&str]) -> v1::ReadReply {
        let unit = |part: &&str| v1::Unit { length: part.len() as u32, checksum: crc32c(part.as_bytes()) };
        v1::ReadReply {
            start,
            units: parts.iter().map(unit).collect(),
            data: parts.concat().into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_trimmed_reply_has_neither_bytes_nor_checksums_from_outside() {
        let whole = reply(10, &["abc", "def", "ghi"]);
        assert_eq!(trimmed(&whole, &(12..17)), reply(12, &["c", "def", "g"]));
        assert_eq!(trimmed(&whole, &(14..15)), reply(14, &["e"]));
        assert_eq!(trimmed(&whole, &(0..99)), whole);
    }
}
