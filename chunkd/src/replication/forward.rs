//! Append forwarding to the other replicas, over a few long-lived streams per address. A chunk uses one.
//!
//! ```text
//!          forward            connected
//! (none) ───────────► Dialing ─────────► Streaming ── no answer for FORWARD_PROGRESS_MS, ──► waiters fail,
//!    ▲                   │ refused           │        broken, refused                         back to Dialing
//!    └───────────────────┴───────────────────┴── nothing to do for FORWARD_IDLE_MS
//! ```
//!
//! Every forwarded request completes in bounded time: the other daemon responds, or the stream is abandoned.
//! TCP can starve a flow on a full link. So the other daemon's keep-alives extend the time, and it doubles while
//! answers are slow on any stream, because they can be starved too.

use dfs_env::{Env, runtime};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{APPEND_STREAM_REQUESTS, FORWARD_IDLE_MS, FORWARD_PROGRESS_MS, FORWARD_REQUESTS};
use dfs_proto::{FsError, FsResult, v1};
use dfs_transport::chunk_stream::{self, FrameSender, Incoming};
use futures::future::FusedFuture;
use futures::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// An answer that takes this long shows a congested link or disk.
const SLOW_ANSWER: Duration = Duration::from_millis(250);
const CONGESTED_FOR: Duration = Duration::from_secs(5);

type Answer = FsResult<v1::AppendReply>;
/// An address, and the number of one of its streams.
type StreamKey = (String, u64);

/// A request on its way to another daemon.
struct Call {
    request: v1::AppendRequest,
    answer: oneshot::Sender<Answer>,
}

/// The forwarding streams to all other daemons. Cheap to clone.
#[derive(Clone)]
pub struct Forwarder {
    env: Env,
    links: Arc<Mutex<HashMap<StreamKey, mpsc::Sender<Call>>>>,
    congestion: Arc<Congestion>,
}

/// Until when the answers on any stream count as slow.
#[derive(Default)]
struct Congestion(Mutex<Option<Instant>>);

impl Congestion {
    fn answered(&self, took: Duration) {
        if took >= SLOW_ANSWER {
            *self.0.lock() = Some(Instant::now() + CONGESTED_FOR);
        }
    }

    /// How long a stream may go without an answer.
    fn patience(&self) -> Duration {
        let is_congested = self.0.lock().is_some_and(|until| Instant::now() < until);
        Duration::from_millis(FORWARD_PROGRESS_MS) * if is_congested { 2 } else { 1 }
    }
}

impl Forwarder {
    #[must_use]
    pub fn new(env: Env) -> Self {
        Self { env, links: Arc::default(), congestion: Arc::default() }
    }

    /// Sends a request to another daemon, after the chunk's earlier ones. Waits only while its stream is full,
    /// and no longer than that may go without an answer. What comes back is the answer to come.
    pub async fn forward(&self, address: &str, request: v1::AppendRequest) -> oneshot::Receiver<Answer> {
        let (answer, answered) = oneshot::channel();
        let stream = request.chunk % runtime::connections(&Handle::current()) as u64;
        let mut call = Call { request, answer };
        loop {
            let link = {
                let mut links = self.links.lock();
                links.retain(|_, link| !link.is_closed());
                links.entry((address.to_owned(), stream)).or_insert_with(|| self.start(address)).clone()
            };
            match link.send(call).await {
                Ok(()) => return answered,
                // It ended for lack of work in this very moment.
                Err(mpsc::error::SendError(back)) => call = back,
            }
        }
    }

    fn start(&self, address: &str) -> mpsc::Sender<Call> {
        let (calls, waiting) = mpsc::channel(APPEND_STREAM_REQUESTS);
        let congestion = Arc::clone(&self.congestion);
        let link = Link { env: self.env.clone(), address: address.to_owned(), calls: waiting, congestion };
        tokio::spawn(link.run());
        calls
    }
}

struct Link {
    env: Env,
    address: String,
    calls: mpsc::Receiver<Call>,
    congestion: Arc<Congestion>,
}

/// Both directions of an established stream.
struct Streams {
    requests: FrameSender,
    answers: Incoming<v1::AppendReply>,
}

impl Link {
    fn error(&self, cause: impl std::fmt::Display) -> FsError {
        FsError::new(ErrorCode::ErrorUnavailable, format!("{}: {cause}", self.address))
    }

    async fn run(mut self) {
        let idle = Duration::from_millis(FORWARD_IDLE_MS);
        while let Ok(Some(call)) = tokio::time::timeout(idle, self.calls.recv()).await {
            let error = match self.connect().await {
                Ok(streams) => match self.stream(streams, call).await {
                    Some(error) => error,
                    None => break,
                },
                Err(error) => {
                    drop(call.answer.send(Err(error.clone())));
                    error
                }
            };
            tracing::warn!(%error, "forwarding to another replica failed");
            self.fail_waiting(&error);
        }

        // Accept no new calls, and fail those that are already queued.
        self.calls.close();
        let error = self.error("the stream ended");
        while let Some(call) = self.calls.recv().await {
            drop(call.answer.send(Err(error.clone())));
        }
    }

    /// Fails all waiting calls. A later call dials again.
    fn fail_waiting(&mut self, error: &FsError) {
        while let Ok(call) = self.calls.try_recv() {
            drop(call.answer.send(Err(error.clone())));
        }
    }

    async fn connect(&self) -> FsResult<Streams> {
        let connecting = async {
            let (requests, answers) = chunk_stream::open::<v1::AppendRequest>(&self.env, &self.address)
                .await
                .map_err(|error| FsError::new(ErrorCode::ErrorUnavailable, error.to_string()))?;
            Ok(Streams { requests, answers })
        };
        let bound = self.congestion.patience();
        tokio::time::timeout(bound, connecting)
            .await
            .unwrap_or_else(|_| Err(self.error(format_args!("no answer within {bound:?}"))))
    }

    /// Works until the stream breaks (and says why) or there is nothing to do for long.
    async fn stream(&mut self, mut streams: Streams, first: Call) -> Option<FsError> {
        let mut waiting = PendingForwards::default();
        let mut sending = std::pin::pin!(streams.requests.send(waiting.add(first)).fuse());
        let idle = Duration::from_millis(FORWARD_IDLE_MS);
        let mut progress = Instant::now();
        let keep_alives = streams.requests.keep_alives();
        let patience = |progress: Instant| {
            let kept_alive = keep_alives.borrow().saturating_duration_since(progress);
            let longest = Duration::from_millis(FORWARD_PROGRESS_MS) * chunk_stream::BUSY_FACTOR;
            longest.min(kept_alive + self.congestion.patience())
        };

        let error = loop {
            let bound = patience(progress);
            let deadline = progress + if waiting.is_empty() { idle } else { bound };
            tokio::select! {
                sent = &mut sending => if let Err(error) = sent {
                    break self.error(error);
                },
                call = self.calls.recv(), if sending.is_terminated() && waiting.has_capacity() => match call {
                    Some(call) => {
                        if waiting.is_empty() {
                            progress = Instant::now();
                        }
                        sending.set(streams.requests.send(waiting.add(call)).fuse());
                    }
                    None => return None,
                },
                answer = streams.answers.try_next() => match answer {
                    Ok(Some(answer)) => {
                        progress = Instant::now();
                        waiting.answered(answer, &self.congestion);
                    }
                    Ok(None) => break self.error("the peer ended the stream"),
                    Err(status) => break self.error(status.message()),
                },
                () = tokio::time::sleep_until(deadline) => {
                    if waiting.is_empty() {
                        return None;
                    }
                    if patience(progress) <= bound {
                        break self.error(format_args!("no progress within {bound:.1?}"));
                    }
                }
            }
        };
        waiting.fail(&error);
        Some(error)
    }
}

/// Requests that await a response, by their id on this stream.
#[derive(Default)]
struct PendingForwards {
    last_id: u64,
    by_id: HashMap<u64, (Instant, oneshot::Sender<Answer>)>,
}

impl PendingForwards {
    fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    fn has_capacity(&self) -> bool {
        self.by_id.len() < FORWARD_REQUESTS
    }

    fn add(&mut self, call: Call) -> v1::AppendRequest {
        self.last_id += 1;
        self.by_id.insert(self.last_id, (Instant::now(), call.answer));
        v1::AppendRequest { id: self.last_id, ..call.request }
    }

    fn answered(&mut self, answer: v1::AppendReply, congestion: &Congestion) {
        let Some((sent_at, waiting)) = self.by_id.remove(&answer.id) else {
            tracing::warn!(id = answer.id, "a response matches no request");
            return;
        };
        congestion.answered(sent_at.elapsed());

        // Nobody waits when the daemon stops.
        drop(waiting.send(Ok(answer)));
    }

    fn fail(&mut self, error: &FsError) {
        for (_, (_, waiting)) in self.by_id.drain() {
            drop(waiting.send(Err(error.clone())));
        }
    }
}
