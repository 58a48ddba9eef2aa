//! The chunk gRPC service for clients and other daemons: decode, validate, call the store, reply.

mod append;
pub(crate) mod backup_store;
mod busy_time;
mod fetch;
pub(crate) mod framed;
mod read;
mod read_backpressure;
mod recipient;
pub(crate) mod revocation_store;

use crate::access::{Access, Caller};
use crate::forms::Forms;
use crate::replication::forward::Forwarder;
use crate::store::Store;
use bytes::Bytes;
use dfs_env::Env;
use dfs_env::LogRateLimit;
use dfs_proto::access::placed_token;
use dfs_proto::access::scoped_token::Grant;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{APPEND_MEMORY, READ_MEMORY};
use dfs_proto::storage::locator;
use dfs_proto::token::Rights;
use dfs_proto::{ChunkId, FsError, FsResult, Versions, v1};
use dfs_transport::rpc::IdentifiedPeer;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// How many chunks' tokens a stream caches, and for how long before it verifies one again.
const TOKENS: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
const TOKEN_CHECK_MS: u64 = 5_000;

/// What all streams of a daemon share.
pub(crate) struct Context {
    pub env: Env,
    pub store: Store,
    pub access: Arc<Access>,
    pub forms: Arc<Forms>,
    pub node: u64,
    pub address: String,
    pub replicas: Forwarder,
    /// Payload bytes of clients' appends, of forwarded appends, and of copies that other daemons make.
    /// Separate, because an append of a client waits for another daemon and must never keep that daemon's own
    /// appends out here.
    pub append_memory: Arc<Semaphore>,
    pub forwarded_memory: Arc<Semaphore>,
    pub fetch_memory: Arc<Semaphore>,
    /// Bytes of answers to reads that are not taken yet; each stream has its
    /// [`read_backpressure::StreamBudget`].
    pub read_bytes: Arc<AtomicUsize>,
    /// Set until a leader admits this process: meanwhile it takes only appends that name this daemon.
    pub awaiting_admission: Arc<AtomicBool>,
    /// Turns true when the daemon stops: streams end.
    pub stopping: watch::Receiver<bool>,
}

impl Context {
    /// Counts the bytes of an identity's request. A throttled one waits here, on its own stream only.
    async fn count_traffic(&self, caller: Caller, identity: u64, resource: v1::Resource, bytes: u64) {
        if identity == 0 {
            return;
        }

        let wait = self.access.traffic.count(identity, resource, bytes, || self.env.clock.boot());
        if !wait.is_zero() && matches!(caller, Caller::Client(_)) {
            tokio::time::sleep(wait).await;
        }
    }

    /// Waits until no append is in progress.
    pub(crate) async fn drained(&self) {
        for memory in [&self.append_memory, &self.forwarded_memory] {
            drop(memory.acquire_many(u32::try_from(APPEND_MEMORY).expect("below 4 GiB")).await);
        }
    }

    pub(crate) fn new(
        env: Env,
        store: Store,
        access: Arc<Access>,
        forms: Arc<Forms>,
        node: u64,
        address: String,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let replicas = Forwarder::new(env.clone());
        Self {
            env,
            store,
            access,
            forms,
            node,
            address,
            replicas,
            append_memory: Arc::new(Semaphore::new(APPEND_MEMORY)),
            forwarded_memory: Arc::new(Semaphore::new(APPEND_MEMORY)),
            fetch_memory: Arc::new(Semaphore::new(READ_MEMORY)),
            read_bytes: Arc::default(),
            awaiting_admission: Arc::new(AtomicBool::new(true)),
            stopping,
        }
    }
}

/// The chunk service.
#[derive(Clone)]
pub(crate) struct ChunkService(pub Arc<Context>);

#[tonic::async_trait]
impl v1::chunk_server::Chunk for ChunkService {
    type AppendStream = ReceiverStream<Result<v1::AppendReply, Status>>;
    type ReadStream = read_backpressure::Answers;
    type FetchStream = ReceiverStream<Result<v1::FetchReply, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (replies, outgoing) = mpsc::channel(dfs_proto::limits::APPEND_STREAM_REQUESTS);
        let gate = RequestValidator::new(&self.0, &IdentifiedPeer::of(request.extensions()), Rights::APPEND)?;
        tokio::spawn(append::serve(
            Arc::clone(&self.0),
            gate,
            Box::pin(request.into_inner()),
            append::Replies::Grpc(replies),
        ));
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }

    async fn read(
        &self,
        request: Request<Streaming<v1::ReadRequest>>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (replies, outgoing) = mpsc::channel(dfs_proto::limits::READ_STREAM_REQUESTS);
        let gate = RequestValidator::new(&self.0, &IdentifiedPeer::of(request.extensions()), Rights::READ)?;
        tokio::spawn(read::serve(
            Arc::clone(&self.0),
            gate,
            Box::pin(request.into_inner()),
            read::Replies::Grpc(replies),
        ));
        Ok(Response::new(read_backpressure::answers(outgoing)))
    }

    async fn fetch(&self, request: Request<v1::FetchRequest>) -> Result<Response<Self::FetchStream>, Status> {
        // One message is on its way while the next one is read from the disk.
        let (replies, outgoing) = mpsc::channel(1);
        let gate = RequestValidator::new(&self.0, &IdentifiedPeer::of(request.extensions()), Rights::READ)?;
        tokio::spawn(fetch::serve(Arc::clone(&self.0), gate, request.into_inner(), replies));
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

/// What a token allows, and the locator that it carries.
type Verified = (Grant, Option<Arc<v1::Locator>>);

/// Checks the protocol version and access token of each request, and caches valid tokens.
struct RequestValidator {
    context: Arc<Context>,
    right: Rights,
    caller: Caller,
    good: Mutex<LruCache<ChunkId, (Bytes, u64, Verified)>>,
}

impl RequestValidator {
    fn new(context: &Arc<Context>, peer: &IdentifiedPeer, right: Rights) -> Result<Self, Status> {
        let caller = context.access.caller(peer)?;
        Ok(Self { context: Arc::clone(context), right, caller, good: Mutex::new(LruCache::new(TOKENS)) })
    }

    /// Returns the bytes of the chunk that the token opens.
    ///
    /// # Errors
    /// ERROR_VERSION, ERROR_BAD_TOKEN.
    fn check(&self, version: u32, chunk: ChunkId, token: &Bytes) -> FsResult<Range<u64>> {
        self.locate(version, chunk, token).map(|(grant, _)| grant.range)
    }

    /// As [`Self::check`], with the token's locator.
    fn locate(&self, version: u32, chunk: ChunkId, token: &Bytes) -> FsResult<Verified> {
        let if_active = |verified: Verified| {
            self.context.access.check_active(self.caller, verified.0.identity).map(|()| verified)
        };
        self.validate(version, chunk, token).and_then(if_active).inspect_err(|error| {
            static REFUSED: LogRateLimit = LogRateLimit::new();
            if let Some(unsaid) = REFUSED.now() {
                tracing::info!(%error, unsaid, "a request was refused");
            }
        })
    }

    fn validate(&self, version: u32, chunk: ChunkId, token: &Bytes) -> FsResult<Verified> {
        let ours = Versions::SUPPORTED;
        if !ours.contains(version) {
            let text = format!("this daemon speaks protocol version {ours}, the peer version {version}");
            return Err(FsError::new(ErrorCode::ErrorVersion, text));
        }

        let now_ms = self.context.env.clock.system_ms();
        let is_recent =
            |checked_ms: u64| (checked_ms..checked_ms.saturating_add(TOKEN_CHECK_MS)).contains(&now_ms);
        if let Some((good, checked_ms, grant)) = self.good.lock().get(&chunk)
            && good == token
            && is_recent(*checked_ms)
        {
            return Ok(grant.clone());
        }

        let access = &self.context.access;
        let (inner, signed) = locator::split(placed_token::split(token).0);
        let refused = |error| FsError::new(ErrorCode::ErrorBadToken, format!("chunk {chunk}: {error}"));
        let grant = access.grant(self.caller, inner, chunk, self.right, now_ms).map_err(refused)?;
        let verified = (
            grant,
            signed.map(|signed| access.locator(signed, chunk).map(Arc::new)).transpose().map_err(refused)?,
        );
        self.good.lock().put(chunk, (token.clone(), now_ms, verified.clone()));
        Ok(verified)
    }
}

/// The refusal of a read beyond the bytes that its token opens.
fn beyond_token(chunk: ChunkId) -> FsError {
    FsError::new(
        ErrorCode::ErrorBadToken,
        format!("chunk {chunk}: the access token does not cover this range"),
    )
}
