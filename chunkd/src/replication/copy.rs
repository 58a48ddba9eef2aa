//! Re-replication: copies a sealed chunk from other daemons at the leader's command.
//!
//! The copy reads records from one source until that fails or stalls, then continues at the same offset from
//! the next. Two replicas that are corrupt in different places thus yield a good one. The local replica is
//! the last source.

use crate::forms::Forms;
use crate::read_stream::{self, unavailable};
use crate::store::Store;
use crate::store::commands::CommandOutcome;
use crate::store::dirs::WantedClass;
use crate::store::queue::ChunkCommand;
use crate::store::staged_replica::StagedReplica;
use dfs_env::Env;
use dfs_proto::address::node_at;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::FETCH_PROGRESS_MS;
use dfs_proto::storage::StorageClass;
use dfs_proto::token::ClusterKey;
use dfs_proto::{ByteLen, ChunkId, Epoch, FsError, FsResult, PROTOCOL_VERSION, v1};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Streaming;

/// How often a repeated command checks whether the copy in progress has finished.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the copies and rewrites of a daemon.
pub struct Copier {
    pub(crate) env: Env,
    pub(crate) store: Store,
    /// None: this daemon's certificate lets it read from the others.
    pub(crate) key: Option<ClusterKey>,
    pub(crate) forms: Arc<Forms>,
    pub(crate) throttle: Throttle,
    /// Rewrites have their own throttle, so that they do not use the bandwidth of repair.
    pub(crate) rewrite_throttle: Throttle,
}

/// Which side caused the flow of records to stop.
pub(crate) enum CopyError {
    /// The source's: another one is asked.
    Source(FsError),
    /// This daemon's disk has failed or is full: the copy is given up.
    Target(FsError),
}

impl From<CopyError> for FsError {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::Source(cause) | CopyError::Target(cause) => cause,
        }
    }
}

/// The description of the finished replica.
pub(crate) struct TargetReplica {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub capacity: ByteLen,
    pub length: u64,
    pub class: WantedClass,
}

/// The outcome of starting a copy.
pub(crate) enum CopyStart {
    /// It is here already.
    Exists(CommandOutcome),
    Staged(StagedHandle),
}

/// A staged replica that one task writes through the disk's blocking threads.
#[derive(Clone)]
pub(crate) struct StagedHandle(Arc<Mutex<StagedReplica>>);

impl StagedHandle {
    pub(crate) fn length(&self) -> u64 {
        self.0.lock().length()
    }
}

/// A bandwidth limit shared by all copies.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Waits until `bytes` more may pass; a rate of 0 lets everything pass.
    pub(crate) async fn pass(&self, bytes: u64, bytes_per_second: u64) {
        if bytes_per_second == 0 {
            return;
        }
        let takes = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        let begin = {
            let mut free = self.0.lock();
            let begin = free.unwrap_or_else(Instant::now).max(Instant::now());
            *free = Some(begin + takes);
            begin
        };
        tokio::time::sleep_until(begin).await;
    }
}

impl Copier {
    #[must_use]
    pub fn new(env: Env, store: Store, key: Option<ClusterKey>) -> Self {
        let forms = Arc::new(Forms::new(&env, store.clone(), key.clone()));
        Self { env, store, key, forms, throttle: Throttle::default(), rewrite_throttle: Throttle::default() }
    }

    /// Carries out a copy order: answers when the replica is whole, in its place and durable.
    ///
    /// # Errors
    /// ERROR_BUSY while the chunk is being copied here already; ERROR_NO_SPACE; ERROR_UNAVAILABLE or
    /// ERROR_CORRUPT when the sources together do not have every record; what the disk says.
    pub async fn copy(&self, order: v1::CopyOrder) -> FsResult<CommandOutcome> {
        let target = TargetReplica {
            chunk: ChunkId(order.chunk),
            epoch: Epoch(order.epoch),
            capacity: ByteLen(order.capacity),
            class: WantedClass { class: StorageClass(order.class), is_strict: order.is_strict },
            length: order.length,
        };

        let draft = match self.begin(&target, order.anew).await? {
            CopyStart::Exists(settled) => return Ok(settled),
            CopyStart::Staged(draft) => draft,
        };
        match (self.fetch_from_sources(&draft, &order).await, &order.origin) {
            (Err(error), Some(origin)) if draft.length() < order.length => {
                tracing::debug!(chunk = order.chunk, %error, "rebuilding what no replica has");
                self.rebuild(&draft, &order, origin).await?;
            }
            (fetched, _) => fetched?,
        }
        let settled = self.install(target.chunk, draft).await?;

        // Report the chunk: the leader may have stopped waiting for the response.
        self.store.note(target.chunk);
        Ok(settled)
    }

    /// Starts a replica unless a good one exists locally. `replace` marks the local one as corrupt.
    pub(crate) async fn begin(&self, target: &TargetReplica, mut replace: bool) -> FsResult<CopyStart> {
        loop {
            if !replace && let Some(settled) = self.find_good_replica(target).await? {
                return Ok(CopyStart::Exists(settled));
            }
            match self
                .store
                .draft(target.chunk, target.epoch, target.capacity, target.length, target.class)
                .await
            {
                // The order was repeated: the copy that is being made is the one that is wanted.
                Err(error) if error.code == ErrorCode::ErrorBusy => {
                    replace = false;
                    tokio::time::sleep(JOIN_POLL_INTERVAL).await;
                }
                draft => return Ok(CopyStart::Staged(StagedHandle(Arc::new(Mutex::new(draft?))))),
            }
        }
    }

    /// Closes a replica that has every record, makes it durable and puts it in its place.
    pub(crate) async fn install(&self, chunk: ChunkId, draft: StagedHandle) -> FsResult<CommandOutcome> {
        let finishing = draft.clone();
        self.env.blocking(move || Ok(finishing.0.lock().finish())).await??;
        let Some(draft) = Arc::into_inner(draft.0).map(Mutex::into_inner) else {
            return Err(FsError::new(ErrorCode::ErrorIo, format!("chunk {chunk}: the copy is still in use")));
        };
        let settled = self.store.order(chunk, ChunkCommand::Install(Box::new(draft))).await?;
        tracing::debug!(%chunk, length = settled.length, "copied");
        Ok(settled)
    }

    /// Goes round the sources until every record is here, or a whole round brought nothing.
    async fn fetch_from_sources(&self, draft: &StagedHandle, order: &v1::CopyOrder) -> FsResult<()> {
        let chunk = ChunkId(order.chunk);
        loop {
            let before = draft.length();
            let mut cause = None;
            for source in &order.sources {
                match self.fetch(draft, order, source).await {
                    Ok(()) => return Ok(()),
                    Err(CopyError::Target(error)) => return Err(error),
                    Err(CopyError::Source(error)) => {
                        tracing::info!(
                            %chunk,
                            source,
                            %error,
                            at = draft.length(),
                            "a source of a copy failed"
                        );
                        // It says nothing about the disk here, whatever it says about the one there.
                        let code = match error.code {
                            code @ (ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk) => code,
                            _ => ErrorCode::ErrorUnavailable,
                        };
                        cause = Some(FsError { code, ..error }.during(source));
                    }
                }
            }

            match self.salvage_local_records(draft, order).await {
                Ok(()) => return Ok(()),
                Err(CopyError::Target(error)) => return Err(error),
                Err(CopyError::Source(error)) if cause.is_none() => cause = Some(error),
                Err(CopyError::Source(error)) => {
                    tracing::debug!(%chunk, %error, "the local replica has no further records for the copy");
                }
            }

            if let Some(cause) = cause.filter(|_| draft.length() == before) {
                let text = format!("chunk {chunk}: no source has the record at offset {before}");
                return Err(cause.during(text));
            }
        }
    }

    /// A good replica that is here already.
    async fn find_good_replica(&self, target: &TargetReplica) -> FsResult<Option<CommandOutcome>> {
        let good = |found: &v1::ChunkFound| found.sealed && !found.damaged && found.length == target.length;
        if !self.store.found(target.chunk).is_some_and(|found| good(&found)) {
            return Ok(None);
        }
        // After everything that was ordered before, a deletion perhaps; and what a start found may not be on
        // the disk yet.
        let seal = ChunkCommand::Seal { epoch: target.epoch, length: target.length };
        match self.store.order(target.chunk, seal).await {
            // A slow disk is no reason to write all of it once more.
            Err(error) if error.code == ErrorCode::ErrorTimedOut => Err(error),
            settled => Ok(settled.ok()),
        }
    }

    /// Records of the replica that is here and was found damaged.
    async fn salvage_local_records(
        &self,
        draft: &StagedHandle,
        order: &v1::CopyOrder,
    ) -> Result<(), CopyError> {
        let chunk = ChunkId(order.chunk);
        while draft.length() < order.length {
            let records =
                self.store.records(chunk, draft.length(), order.length).await.map_err(CopyError::Source)?;
            self.add(draft, records).await?;
        }
        Ok(())
    }

    /// Takes records from one source until the copy is whole or the source fails.
    async fn fetch(
        &self,
        draft: &StagedHandle,
        order: &v1::CopyOrder,
        source: &str,
    ) -> Result<(), CopyError> {
        let bound = Duration::from_millis(FETCH_PROGRESS_MS);
        let late = |_| {
            CopyError::Source(FsError::new(
                ErrorCode::ErrorTimedOut,
                format!("no data received within {bound:?}"),
            ))
        };

        let opening = self.open(draft.length(), order, source);
        let mut replies =
            tokio::time::timeout(bound, opening).await.map_err(late)?.map_err(CopyError::Source)?;
        while draft.length() < order.length {
            let reply = tokio::time::timeout(bound, replies.message()).await.map_err(late)?;
            let reply = reply.map_err(|status| CopyError::Source(unavailable(&status)))?;
            let Some(reply) = reply else {
                let ended = FsError::new(ErrorCode::ErrorUnavailable, "the peer ended the stream");
                return Err(CopyError::Source(ended));
            };
            if let Some(failure) = reply.failure {
                return Err(CopyError::Source(failure.into()));
            }

            let bytes = reply.records.iter().map(|record| record.payload.len() as u64).sum();
            self.add(draft, reply.records).await?;
            self.throttle.pass(bytes, order.bytes_per_second).await;
        }

        Ok(())
    }

    async fn open(
        &self,
        offset: u64,
        order: &v1::CopyOrder,
        source: &str,
    ) -> FsResult<Streaming<v1::FetchReply>> {
        let mut client = read_stream::connect(&self.env, source).await?;
        let token = read_stream::token(&self.env, self.key.as_ref(), ChunkId(order.chunk));
        let request = v1::FetchRequest {
            node: node_at(source, order.sources.iter().zip(&order.source_nodes)),
            version: PROTOCOL_VERSION,
            chunk: order.chunk,
            offset,
            length: order.length,
            token,
        };
        Ok(client.fetch(request).await.map_err(|status| unavailable(&status))?.into_inner())
    }

    pub(crate) async fn add(
        &self,
        draft: &StagedHandle,
        records: Vec<v1::FetchedRecord>,
    ) -> Result<(), CopyError> {
        let draft = draft.clone();
        let added = self.env.blocking(move || Ok(draft.0.lock().add(&records))).await;
        match added.map_err(FsError::from).and_then(std::convert::identity) {
            Ok(()) => Ok(()),
            Err(error) if error.code == ErrorCode::ErrorCorrupt => Err(CopyError::Source(error)),
            Err(error) => Err(CopyError::Target(error)),
        }
    }
}
