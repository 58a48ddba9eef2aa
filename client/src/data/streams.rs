//! Streams to chunk daemons: for each address, a few long-lived streams for appends and a few for reads.

use super::encrypt::{self, Encryption};
use dfs_chunkfile::hot_chunks::SHORT;
use dfs_env::{Env, runtime};
use dfs_proto::checksum::unit_checksums;
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::{AppendReply, AppendRequest, ReadReply, ReadRequest};
use dfs_proto::{FsError, FsResult};
use dfs_transport::chunk_stream::{self, FrameSender, Incoming, Request};
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Weak};
use tokio::runtime::Handle;
use tokio::sync::{SetOnce, mpsc, oneshot};

/// Capacity of the append queue. The write path keeps fewer appends in flight, so it never fills.
const APPENDS_QUEUED: usize = 16_384;

/// Runs a task that ends with its owner.
pub(crate) struct Task(tokio::task::JoinHandle<()>);

impl Task {
    pub(crate) fn spawn(handle: &Handle, work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(handle.spawn(work))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn unavailable(address: &str, cause: impl std::fmt::Display) -> FsError {
    FsError::new(ErrorCode::ErrorUnavailable, format!("{address}: {cause}"))
}

fn status_error(address: &str, status: &tonic::Status) -> FsError {
    let message = status.message();
    unavailable(address, if message.is_empty() { status.code().description() } else { message })
}

async fn connect<T: Request>(env: &Env, address: &str) -> FsResult<(FrameSender, Incoming<T::Reply>)> {
    chunk_stream::open::<T>(env, address)
        .await
        .map_err(|error| FsError::new(ErrorCode::ErrorUnavailable, error.to_string()))
}

/// The append streams to one daemon. A chunk's requests use one of them, so they keep their order.
pub(crate) struct AppendLink(Vec<AppendStream>);

struct AppendStream {
    requests: mpsc::Sender<(AppendRequest, Option<Encryption>)>,
    _task: Task,
}

/// An event on an append stream.
pub(crate) enum AppendEvent {
    Reply(AppendReply),
    KeepAlive,
    /// A stream has ended, and its outstanding requests will get no reply. The link must be dropped.
    Down(FsError),
}

impl AppendLink {
    /// Each stream connects in the background, at its first request. `each` is called for every event.
    pub(crate) fn open(
        env: &Env,
        handle: &Handle,
        address: &str,
        each: impl Fn(AppendEvent) + Send + Sync + 'static,
    ) -> Self {
        let each = Arc::new(each);
        let open_stream = || {
            let (requests, receiver) = mpsc::channel(APPENDS_QUEUED);
            let env = env.clone();
            let address = address.to_owned();
            let each = Arc::clone(&each);
            let task = Task::spawn(handle, async move {
                let error = match run_appends(&env, &address, receiver, &*each).await {
                    Err(error) => error,
                    Ok(()) => unavailable(&address, "the daemon closed the stream"),
                };
                each(AppendEvent::Down(error));
            });
            AppendStream { requests, _task: task }
        };
        Self(std::iter::repeat_with(open_stream).take(runtime::connections(handle)).collect())
    }

    /// Queues a request. False: the stream has ended.
    pub(crate) fn send(&self, request: AppendRequest, encryption: Option<Encryption>) -> bool {
        let stream = &self.0[(request.chunk % self.0.len() as u64) as usize];
        stream.requests.try_send((request, encryption)).is_ok()
    }
}

async fn run_appends(
    env: &Env,
    address: &str,
    mut requests: mpsc::Receiver<(AppendRequest, Option<Encryption>)>,
    each: &(impl Fn(AppendEvent) + Send + Sync),
) -> FsResult<()> {
    let Some(first) = requests.recv().await else { return Ok(()) };
    let (sender, mut replies) = connect::<AppendRequest>(env, address).await?;
    let send = async {
        let mut next = Some(first);
        while let Some((request, encryption)) = next {
            // Encrypt and compute checksums here, once per record and outside the write path's lock.
            let mut request = encrypt::apply(request, encryption.as_ref());
            request.checksums = unit_checksums(&request.payload);
            sender.send(request).await.map_err(|error| unavailable(address, error))?;
            next = requests.recv().await;
        }
        Ok(())
    };

    let receive = async {
        while let Some(reply) = replies.try_next().await.map_err(|status| status_error(address, &status))? {
            each(AppendEvent::Reply(reply));
        }
        Ok(())
    };

    let mut keep_alives = sender.keep_alives();
    let report_keep_alives = async {
        while keep_alives.changed().await.is_ok() {
            each(AppendEvent::KeepAlive);
        }
        Ok(())
    };

    tokio::select! {
        biased;
        ended = receive => ended,
        ended = send => ended,
        ended = report_keep_alives => ended,
    }
}

type Pending = Mutex<Option<HashMap<u64, oneshot::Sender<ReadReply>>>>;

/// A read stream to one daemon. Replies may arrive out of order.
pub(crate) struct ReadLink {
    /// Set once it is connected. The task owns the sender, so that the connection closes with it.
    requests: Arc<SetOnce<Weak<FrameSender>>>,
    /// The waiting callers, by request id. None: the stream has ended.
    pending: Arc<Pending>,
    _task: Task,
}

/// Removes the pending request when its caller stops waiting.
struct RequestGuard<'a> {
    pending: &'a Pending,
    id: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let mut pending = self.pending.lock();
        if let Some(pending) = &mut *pending {
            pending.remove(&self.id);
        }
    }
}

impl ReadLink {
    /// Connects in the background.
    pub(crate) fn open(env: &Env, handle: &Handle, address: &str) -> Self {
        let requests = Arc::new(SetOnce::new());
        let connected = Arc::clone(&requests);
        let pending: Arc<Pending> = Arc::new(Mutex::new(Some(HashMap::new())));
        let task = {
            let env = env.clone();
            let address = address.to_owned();
            let pending = Arc::clone(&pending);
            Task::spawn(handle, async move {
                if let Err(error) = run_reads(&env, &address, &connected, &pending).await {
                    tracing::debug!(%error, "read stream ended");
                }
                pending.lock().take();
            })
        };
        Self { requests, pending, _task: task }
    }

    /// Whether the stream has ended: a new one is needed.
    pub(crate) fn is_down(&self) -> bool {
        self.pending.lock().is_none()
    }

    /// Sends a request and waits for the reply. The caller bounds the wait.
    pub(crate) async fn send_read(&self, request: ReadRequest) -> FsResult<ReadReply> {
        let gone = || FsError::new(ErrorCode::ErrorUnavailable, "the stream to the chunk daemon broke");
        let (sender, answer) = oneshot::channel();
        let id = request.id;
        {
            let mut pending = self.pending.lock();
            pending.as_mut().ok_or_else(gone)?.insert(id, sender);
        }

        let _guard = RequestGuard { pending: &self.pending, id };
        let send = async { self.requests.wait().await.upgrade()?.send(request).await.ok() };
        tokio::select! {
            biased;
            answer = answer => answer.map_err(|_| gone()),
            None = send => Err(gone()),
        }
    }
}

async fn run_reads(
    env: &Env,
    address: &str,
    connected: &SetOnce<Weak<FrameSender>>,
    pending: &Pending,
) -> FsResult<()> {
    let (sender, mut replies) = connect::<ReadRequest>(env, address).await?;
    let sender = Arc::new(sender);
    let _only_call = connected.set(Arc::downgrade(&sender));
    while let Some(reply) = replies.try_next().await.map_err(|status| status_error(address, &status))? {
        let waiting = pending.lock().as_mut().and_then(|pending| pending.remove(&reply.id));
        let Some(waiting) = waiting else { continue };

        let is_short = reply.data.len() <= SHORT;
        // The caller may have got the data from another replica by now.
        let deliver = || drop(waiting.send(reply));
        if is_short {
            dfs_env::hand_over(deliver);
        } else {
            deliver();
        }
    }

    Ok(())
}
