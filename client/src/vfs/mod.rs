//! Virtual file system (VFS) layer: POSIX operations on inodes, offered by [`Client`].
//!
//! `ops/` has one file for each family of system calls; the files beside it hold the mechanisms that they
//! share. An operation goes to the session (metadata) or the data plane (file contents).
//!
//! This layer enforces crash ordering. An operation whose effect on an inode is visible after a crash (a new
//! size or time, a rename, a link, a copy by reference) takes effect only after the data that this client has
//! buffered for the inode.

mod async_meta;
mod atime;
mod commit_observer;
mod handle_errors;
mod lease_recall;
mod metrics;
mod open_files;
mod ops;
mod permissions;
mod quota_credit;
mod recovery;
pub mod removals;
mod removed_inodes;
mod sharing;
mod shutdown;
mod statahead;
mod sync_mutation;
mod takeover;
mod task_tracker;

pub use handle_errors::HandleErrors;
pub use lease_recall::Kernel;
pub use open_files::{OpenFile, OpenFlags, Privileges};
pub use ops::journals::Journal;
pub use ops::locks::Closing;
pub use ops::namespace::Entry;
pub use ops::ranges::SeekKind;
pub use ops::resolve::process_cred;
pub use shutdown::CLOSE_TIMEOUT;

use crate::async_meta::xattrs::KnownXattrs;
use crate::cache::Cache;
use crate::data::{DataConfig, DataError, DataPlane, DataResult};
use crate::session::{Fences, Session, SessionEvent};
use crate::{ClientConfig, Master, settings};
use async_meta::AsyncMeta;
use atime::Atimes;
use commit_observer::CommitObserver;
use dfs_env::Env;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId, limits};
use futures::future::BoxFuture;
use open_files::OpenFiles;
use ops::locks::Closings;
use recovery::{Baselines, Recovery};
use removed_inodes::RemovedInodes;
use statahead::Statahead;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use task_tracker::Background;
use tokio::sync::mpsc;

/// How often access times go to the master, in one batch.
const TOUCH_INTERVAL: Duration = Duration::from_secs(3);
/// How long the last access times, and the end of an abandoned session, may take.
const BEST_EFFORT_WAIT: Duration = Duration::from_secs(2);

/// An inode-based client of one cluster. Clones are cheap and share one session.
///
/// Calls that the cache can answer do not check directory permissions, because the kernel does so for a
/// mount. A program that acts for several users should use [`crate::FileSystem`].
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientState>,
}

/// The components of a client.
///
/// The clones of a [`Client`] own it. The tasks that last as long as the client (session events, lost
/// locks, access times) and the write path's callbacks hold weak references, so dropping the last clone
/// ends them. There is no lock around the whole: calls run in parallel, and each component locks itself.
///
/// A method that needs one component belongs to that component. Those that span several are methods of
/// this struct:
///
/// | file | methods |
/// |---|---|
/// | `ops/` | the steps of system calls |
/// | `sync_mutation.rs`, `async_meta/` | change metadata, with or without waiting for the master |
/// | `permissions.rs` | tell whether the master is certain to allow a call |
/// | `lease_recall.rs`, `quota_credit.rs` | acquire and return leases, and their quota credit |
/// | `sharing/` | hand files to other clients, and follow their changes of directories and files |
/// | `recovery/` | commit or save data whose lease was lost; keep and replay the journal |
/// | `atime.rs`, `metrics.rs` | batch access times; count transfers |
///
/// # Lock order
///
/// ```text
/// async_meta ─▶ xattrs ─▶ session ─▶ lease table ─▶ write path ─▶ read caches
///      ├──────▶ cache ───────────────────┘              │
///      └──────▶ files ──────────────────────────────────┘
/// ```
///
/// The journal's lock comes last. Nothing is awaited under these locks. The write path therefore calls the session only from a task.
/// `FileState::append` is held across awaits, and is taken before all of them.
struct ClientState {
    pub config: ClientConfig,
    /// The stream to the leading master, with the lease table.
    pub session: Arc<Session>,
    /// The session, seen through [`CommitObserver`]: commits of the data plane reach the attribute cache.
    pub master: Arc<dyn Master>,
    /// File contents: the write path and the read path.
    pub data: Arc<DataPlane>,
    /// Attributes, names and listings, each valid for one lease term.
    pub cache: Arc<Cache>,
    /// The inodes that are open in this client.
    pub files: Arc<OpenFiles>,
    /// Access times that the master does not have yet.
    pub atimes: Atimes,
    pub metrics: metrics::Metrics,
    /// The xattr names that asynchronous changes of xattrs rely on.
    pub xattrs: KnownXattrs,
    /// The tasks that close released files once their data is stored. A shutdown waits for them.
    pub background: Background,
    /// Orders namespace changes, and holds what asynchronous ones need.
    pub async_meta: AsyncMeta,
    /// Predicts the directories that a tree walk lists next.
    pub statahead: Statahead,
    /// Predicts the directories whose entries a program looks up or changes next.
    pub tree_scan: async_meta::tree_scan::TreeScan,
    /// The opens of closed files that the master still counts.
    pub lingering: Arc<ops::file::LingeringOpens>,
    /// Predicts the files that another client reads next.
    pub handoffs: sharing::Handoffs,
    /// Predicts which of the files that other clients write a program visits next.
    pub walks: sharing::Walks,
    /// The files that this client writes, and has let other clients' walks read.
    pub lent_files: sharing::LentFiles,
    /// Predicts the lookups that an open follows.
    pub open_intent: ops::file::OpenIntent,
    /// The last attributes of removed inodes that a program may still hold.
    pub removed: RemovedInodes,
    /// Closes that are about to release locks.
    pub closings: Arc<Closings>,
    /// The files whose locks were lost. Shared with the session, which raises the fences.
    pub fences: Arc<Fences>,
    /// Recent SQLite databases by name, to fence their journals.
    pub databases: ops::journals::Databases,
    /// What is known of files whose lease was lost, and the saves of conflicting data.
    pub recovery: Recovery,
    /// The cache above this client, if any.
    pub kernel: OnceLock<Arc<dyn Kernel>>,
}

impl Client {
    /// Connects to the cluster.
    ///
    /// # Errors
    /// After `connect_timeout` at the latest, with one line that names the addresses tried and what each
    /// answered; at once when every master that answers refuses this client for good (another protocol
    /// version or cluster, or its credential).
    pub fn connect(env: Env, config: ClientConfig) -> BoxFuture<'static, FsResult<Self>> {
        // Boxing compiles the background tasks here, not again in each program that connects.
        Box::pin(Self::begin(env, config))
    }

    async fn begin(env: Env, config: ClientConfig) -> FsResult<Self> {
        let env = secured(&config, env)?;
        let (session, events) = Session::connect(env.clone(), &config).await?;
        Ok(Self::assemble(env, config, session, events))
    }

    fn assemble(
        env: Env,
        config: ClientConfig,
        session: Arc<Session>,
        events: mpsc::UnboundedReceiver<SessionEvent>,
    ) -> Self {
        if let Some(renewer) = dfs_transport::tls::renewal::Renewer::new(&env, &config.masters) {
            let session = Arc::downgrade(&session);
            tokio::spawn(renewer.run(move || session.strong_count() > 0));
        }

        Self::with_session(env, config, session, events)
    }

    /// A client that leaves the renewal of its certificates to another.
    fn with_session(
        env: Env,
        config: ClientConfig,
        session: Arc<Session>,
        events: mpsc::UnboundedReceiver<SessionEvent>,
    ) -> Self {
        let client = Self { inner: Arc::new_cyclic(|this| ClientState::new(env, config, session, this)) };
        tokio::spawn(lease_recall::run(Arc::downgrade(&client.inner), events));
        tokio::spawn(ops::lost_locks::run(Arc::downgrade(&client.inner), Arc::clone(&client.inner.fences)));
        client.start_atime_task();
        client
    }

    /// Returns when everything written before the call is durable, as sync(2) does.
    ///
    /// # Errors
    /// The first write-back error that has not been reported.
    pub async fn sync(&self) -> FsResult<()> {
        let synced = self.sync_all().await;
        synced.and(self.inner.session.report_to_sync(None))
    }

    /// The same before the client ends.
    ///
    /// # Errors
    /// The first error that no program has received, whether from a sync or from another call.
    pub async fn sync_to_end(&self) -> FsResult<()> {
        let synced = self.sync_all().await;
        synced.and(self.inner.session.report_at_shutdown())
    }

    async fn sync_all(&self) -> FsResult<()> {
        let _waiting = self.inner.session.waiting(v1::WaitCause::Sync);
        let flushed = match self.inner.data.writer.sync_all().await {
            Err(DataError::TimedOut(error)) => return Err(error),
            flushed => flushed.map_err(FsError::from),
        };
        let flushed = flushed.and(self.inner.session.caught_up().await);
        let flushed = flushed.and(self.inner.recovery.saves.check_finished().await);
        // Access times are best effort: they must not delay a sync while no master answers.
        if tokio::time::timeout(BEST_EFFORT_WAIT, self.inner.send_atimes()).await.is_err() {
            tracing::debug!("access times were not saved: no response");
        }
        flushed
    }

    /// Whether a file is open in this client and was opened for writing.
    #[must_use]
    pub fn is_written(&self, ino: InodeNo) -> bool {
        self.inner.files.is_written(ino)
    }

    /// The cluster's name, derived from its key.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.inner.session.cluster_id()
    }

    /// The number by which an unconfined client knows this one's root. 0: the leader has not said.
    #[doc(hidden)]
    #[must_use]
    pub fn root_number(&self) -> u64 {
        self.inner.session.root()
    }

    /// The network and the settings with which it has connected.
    pub(crate) fn connection(&self) -> (&Env, &ClientConfig) {
        (self.inner.session.env(), &self.inner.config)
    }

    /// The session's number.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.inner.master.session()
    }

    /// The session itself, for administration.
    #[must_use]
    pub fn master(&self) -> &Arc<dyn Master> {
        &self.inner.master
    }

    /// The masters' addresses, as configured.
    #[must_use]
    pub fn masters(&self) -> &[String] {
        &self.inner.config.masters
    }

    /// The address of the master that answered last: the leader, as far as is known.
    #[must_use]
    pub fn leader(&self) -> String {
        self.inner.session.leader()
    }

    /// The session, for a call to its leader that is not one of its requests.
    pub(crate) fn leader_session(&self) -> Arc<Session> {
        Arc::clone(&self.inner.session)
    }

    pub(crate) fn operation_timeout(&self) -> Option<Duration> {
        self.inner.config.operation_timeout
    }

    fn start_atime_task(&self) {
        // A weak reference: the last clone of the client ends the task.
        let inner = Arc::downgrade(&self.inner);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TOUCH_INTERVAL).await;
                let Some(inner) = inner.upgrade() else { return };
                inner.send_atimes().await;
            }
        });
    }
}

fn secured(config: &ClientConfig, env: Env) -> FsResult<Env> {
    config.secured(env).map_err(|error| FsError::new(ErrorCode::ErrorInvalid, error.to_string()))
}

/// The credential for the client's own requests. Keeping its caches coherent is not done on behalf of any
/// user.
fn own_cred() -> Cred {
    Cred::default()
}

/// The attributes in an answer that must have them.
fn entry(body: v1::answer::Body) -> FsResult<Attr> {
    match body {
        v1::answer::Body::Entry(entry) => attr_of(entry.attr),
        other => Err(unexpected(&other)),
    }
}

fn attr_of(attr: Option<Attr>) -> FsResult<Attr> {
    attr.ok_or_else(|| FsError::new(ErrorCode::ErrorIo, "the master's answer lacks the attributes"))
}

/// An answer of the wrong kind: a fault of the master, never of the program.
fn unexpected(body: &v1::answer::Body) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("unexpected response from the master: {body:?}"))
}

fn check_name(name: &[u8]) -> FsResult<()> {
    match name.len() {
        0 => Err(FsError::new(ErrorCode::ErrorNotFound, "an empty name")),
        length if length > limits::NAME_MAX => Err(FsError::new(
            ErrorCode::ErrorNameTooLong,
            format!("a name of {length} bytes; {} are allowed", limits::NAME_MAX),
        )),
        _ => Ok(()),
    }
}

impl ClientState {
    fn new(env: Env, config: ClientConfig, session: Arc<Session>, this: &Weak<Self>) -> Self {
        let leases = session.leases();
        let cache = Arc::new(Cache::new(Arc::clone(leases), limits::ATTR_CACHE_ENTRIES, session.hash_key()));
        let async_meta = AsyncMeta::default();
        let baselines = Arc::new(Baselines::default());
        let master: Arc<dyn Master> = Arc::new(CommitObserver {
            session: Arc::clone(&session),
            cache: Arc::clone(&cache),
            async_meta: async_meta.clone(),
            baselines: Arc::clone(&baselines),
            client: Weak::clone(this),
        });

        let host = if config.host.is_empty() { settings::host_name() } else { config.host.clone() };
        let data = DataPlane::new(
            env.clone(),
            Arc::clone(&master),
            DataConfig {
                write_memory: config.write_memory,
                read_cache: config.read_cache,
                append_progress: config.append_progress,
                readahead_bytes: config.readahead,
                local_reads: config.local_reads,
                operation_timeout: config.operation_timeout,
                ..DataConfig::default()
            },
            Arc::clone(leases),
        );
        data.prefer_host(&host);
        data.set_outage_hooks(Weak::<Self>::clone(this));

        Self {
            config,
            fences: session.fences(),
            databases: ops::journals::Databases::default(),
            session,
            master,
            data,
            cache,
            files: Arc::default(),
            atimes: Atimes::default(),
            metrics: metrics::Metrics::new(env.clone()),
            xattrs: KnownXattrs::default(),
            background: Background::default(),
            async_meta,
            statahead: Statahead::default(),
            tree_scan: async_meta::tree_scan::TreeScan::default(),
            lingering: Arc::default(),
            handoffs: sharing::Handoffs::default(),
            walks: sharing::Walks::default(),
            lent_files: sharing::LentFiles::new(Weak::clone(this)),
            open_intent: ops::file::OpenIntent::default(),
            removed: RemovedInodes::default(),
            closings: Arc::default(),
            recovery: Recovery::new(env, Weak::clone(this), baselines),
            kernel: OnceLock::new(),
        }
    }

    /// Applies the storage policy in the file's attributes (replication factor and chunk size) to its later
    /// writes.
    pub fn follow_policy(&self, attr: &Attr) {
        self.data.set_policy(InodeNo(attr.ino), attr, self.master.defaults());
    }

    /// Commits an inode's buffered attribute changes, before the master bases a decision on its attributes.
    pub async fn settle_attrs(&self, ino: InodeNo) -> DataResult<()> {
        match self.data.dirty(ino) {
            Some(dirty) if dirty.set.is_some() => self.flush_for_another(ino).await,
            _ => Ok(()),
        }
    }

    /// Flushes for a caller that is not the writer. The writer gets any error as well.
    async fn flush_for_another(&self, ino: InodeNo) -> DataResult<()> {
        let flushed = self.data.writer.flush(ino).await;
        flushed.map(drop).inspect_err(|error| self.data.writer.keep_error(ino, error.clone(), false))
    }

    /// Flushes an inode's buffered writes. False: there were none.
    pub async fn flush_if_dirty(&self, ino: InodeNo) -> DataResult<bool> {
        let dirty = self.data.dirty(ino).is_some();
        if dirty {
            self.flush_for_another(ino).await?;
        }
        Ok(dirty)
    }

    /// The same before a namespace change, so that no name comes to refer to data that was lost earlier.
    pub async fn flush_for_names(&self, ino: InodeNo) -> FsResult<bool> {
        if self.flush_if_dirty(ino).await? {
            return Ok(true);
        }
        // If the file is not open for writing, no other caller will receive the error.
        let lost = if self.files.is_written(ino) {
            self.flush_for_another(ino).await
        } else {
            self.data.writer.flush(ino).await.map(drop)
        };
        lost.map(|()| false).map_err(FsError::from)
    }
}
