//! Read backpressure: bounds the memory of responses that wait for a slow client.
//!
//! A stream may use an eighth of the remaining response memory, so a new stream gets some however many others
//! are stalled (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches",
//! 1998). A stream may always hold one response of maximum size, so it waits only for its own client.
//! Responses already handed to gRPC and HTTP/2, up to three per stream, are not counted.

use dfs_proto::limits::{CHECKSUM_UNIT, READ_MEMORY, STORED_READ_MAX};
use dfs_proto::v1;
use futures::StreamExt;
use futures::stream::Map;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Whole units at both ends may add to what is asked for.
const SURPLUS: usize = 2 * CHECKSUM_UNIT;
const LONGEST: usize = STORED_READ_MAX + SURPLUS;

/// One stream's share of the response memory.
pub(crate) struct StreamBudget {
    /// Bytes of all streams, and of this one.
    all: Arc<AtomicUsize>,
    own: AtomicUsize,
    /// Requests reserve memory in order.
    turn: Mutex<()>,
    released: Notify,
}

impl StreamBudget {
    pub(super) fn new(all: &Arc<AtomicUsize>) -> Arc<Self> {
        let own = AtomicUsize::new(0);
        let turn = Mutex::new(());
        let released = Notify::new();
        Arc::new(Self { all: Arc::clone(all), own, turn, released })
    }

    /// Waits for memory for the response to a read of `length` bytes.
    pub(super) async fn reserve(self: &Arc<Self>, length: usize) -> ReplyPermit {
        let bytes = length.min(STORED_READ_MAX) + SURPLUS;
        let _turn = self.turn.lock().await;
        while !self.has_capacity(bytes) {
            // This stream has queued responses, or the reservation would have succeeded. It checks again when
            // one is taken.
            self.released.notified().await;
        }
        self.own.fetch_add(bytes, Ordering::Relaxed);
        self.all.fetch_add(bytes, Ordering::Relaxed);
        ReplyPermit { share: Arc::clone(self), bytes }
    }

    fn has_capacity(&self, bytes: usize) -> bool {
        let left = READ_MEMORY.saturating_sub(self.all.load(Ordering::Relaxed));
        self.own.load(Ordering::Relaxed) + bytes <= LONGEST.max(left / 8)
    }
}

/// Memory reserved for one response until this is dropped.
pub(crate) struct ReplyPermit {
    share: Arc<StreamBudget>,
    bytes: usize,
}

impl Drop for ReplyPermit {
    fn drop(&mut self) {
        self.share.own.fetch_sub(self.bytes, Ordering::Relaxed);
        self.share.all.fetch_sub(self.bytes, Ordering::Relaxed);
        self.share.released.notify_one();
    }
}

pub(crate) type Answer = (v1::ReadReply, ReplyPermit);
pub(crate) type Answers = Map<ReceiverStream<Answer>, fn(Answer) -> Result<v1::ReadReply, Status>>;

/// The response stream for gRPC. Taking a response releases its memory.
pub(super) fn answers(queue: mpsc::Receiver<Answer>) -> Answers {
    let take: fn(Answer) -> Result<v1::ReadReply, Status> = |(reply, _permit)| Ok(reply);
    ReceiverStream::new(queue).map(take)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;

    /// Reserves as many responses as a stream may queue.
    fn fill(share: &Arc<StreamBudget>, length: usize) -> Vec<ReplyPermit> {
        std::iter::from_fn(|| share.reserve(length).now_or_never()).collect()
    }

    #[test]
    fn stalled_streams_do_not_block_other_streams() {
        let all = Arc::new(AtomicUsize::new(0));
        let slow: Vec<_> = (0..1000).map(|_| fill(&StreamBudget::new(&all), STORED_READ_MAX)).collect();
        assert!(slow[0].len() > 16, "there is much for a few");
        assert!(slow.iter().all(|permits| !permits.is_empty()));
        assert!(all.load(Ordering::Relaxed) <= READ_MEMORY + slow.len() * LONGEST);
        let other = StreamBudget::new(&all);
        assert_eq!(fill(&other, STORED_READ_MAX).len(), 1);
        assert!(fill(&other, 4096).len() > 16, "many short ones");
        drop(slow);
        assert_eq!(all.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_response_holds_its_memory_until_it_is_taken() {
        let share = StreamBudget::new(&Arc::new(AtomicUsize::new(READ_MEMORY)));
        let (replies, queue) = mpsc::channel(1);
        let mut answers = answers(queue);
        let permit = share.reserve(STORED_READ_MAX).now_or_never().expect("one it may always have");
        assert!(replies.try_send((v1::ReadReply::default(), permit)).is_ok());
        let mut next = pin!(share.reserve(STORED_READ_MAX));
        assert!(next.as_mut().now_or_never().is_none());
        assert!(answers.next().now_or_never().flatten().is_some());
        assert!(next.now_or_never().is_some());
    }
}
