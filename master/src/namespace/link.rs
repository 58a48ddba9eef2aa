//! The session link: ties a request to its session and stream, and gives its access rule and open modes.

use super::confinement::{AccessRule, Confinement};
use super::opens::Access;
use super::query_slice::QuerySlice;
use super::state::Namespace;
use super::tables::SessionTables;
use crate::chunks::locations::Holder;
use crate::chunks::write_quorum;
use dfs_proto::v1::{Actor, Cred, ErrorCode, mutation};
use dfs_proto::{FsError, InodeNo, SessionId};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::{Semaphore, watch};

/// The most requests of one session that wait for the disk at a time.
const PREFETCHES_MAX: usize = 32;

/// What the session has opened an inode for.
pub fn opened(link: &SessionLink, ino: u64) -> Result<Access, FsError> {
    let access = link.namespace.tables().opens.access(link.session, InodeNo(ino));
    // An open without any access needs no permission, and would still reveal the file's layout.
    access
        .filter(|access| access.read || access.write || !link.rule.restricts_reads)
        .ok_or_else(|| not_opened(ino))
}

pub fn not_opened(ino: u64) -> FsError {
    FsError::new(ErrorCode::ErrorAccess, format!("this session has not opened inode {ino} for that"))
}

/// A request's session and stream. Dropping the stream's last reference detaches the session.
pub struct SessionLink {
    pub namespace: Arc<Namespace>,
    pub session: SessionId,
    pub rule: AccessRule,
    /// Without a uid.
    pub actor: Actor,
    pub generation: u64,
    /// See `Hello`.
    pub leases_only_open_files: bool,
    pub(crate) replaced: watch::Receiver<u64>,
    /// Orders the session's asynchronous metadata operations: each holds it until it is queued for the log.
    pub async_order: Arc<tokio::sync::Mutex<()>>,
    pub(super) query_slice: QuerySlice,
    prefetches: Semaphore,
    pub quorum_retries: write_quorum::Retries,
    /// Spares most asynchronous operations and commits the search for their quotas.
    pub quota_sampler: AtomicU64,
}

impl SessionLink {
    /// An earlier master would take a reclaimed range lease for a whole one.
    pub fn allows_range_leases(&self) -> bool {
        self.namespace.leader.master.level().is_ok_and(|level| level >= dfs_proto::FeatureLevel::V8)
    }

    /// Whether the session's client accepts a lease on this inode.
    pub fn accepts_lease(&self, tables: &SessionTables, ino: InodeNo) -> bool {
        !self.leases_only_open_files || tables.opens.access(self.session, ino).is_some()
    }

    pub fn new(
        namespace: Arc<Namespace>,
        session: SessionId,
        rule: AccessRule,
        actor: Actor,
        generation: u64,
        replaced: watch::Receiver<u64>,
        leases_only_open_files: bool,
    ) -> Self {
        Self {
            namespace,
            session,
            rule,
            actor,
            generation,
            leases_only_open_files,
            replaced,
            async_order: Arc::default(),
            query_slice: QuerySlice::default(),
            prefetches: Semaphore::new(PREFETCHES_MAX),
            quorum_retries: Default::default(),
            quota_sampler: Default::default(),
        }
    }

    /// Brings the rows of a request into the caches, on another thread.
    pub async fn prefetch(self: &Arc<Self>, reads: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) {
        let _turn = self.prefetches.acquire().await;
        let link = Arc::clone(self);
        let namespace = &self.namespace;
        namespace.cold_reads.count(1);
        namespace.cold_reads.prefetch(&namespace.leader.master.env, move || reads(&link)).await;
    }

    pub fn confinement(&self) -> Confinement<'_> {
        Confinement::new(&self.namespace, self.session, &self.rule)
    }

    /// The user behind a mutation. A client commits buffered data on its own behalf, so that is the user who
    /// opened the file. None: several users have.
    pub fn author(&self, op: &mutation::Op, cred: &Cred) -> Option<u32> {
        match op {
            mutation::Op::Commit(commit) if commit.set.is_none() => {
                self.namespace.tables().opens.writer(self.session, InodeNo(commit.ino), cred.uid)
            }
            _ => Some(cred.uid),
        }
    }

    /// The session as the holder of access tokens.
    pub fn holder(&self) -> Holder {
        Holder {
            session: self.session,
            identity: self.rule.identity,
            is_restricted: self.rule.restricts_reads,
        }
    }
}

impl Drop for SessionLink {
    fn drop(&mut self) {
        self.namespace.tables().detach(self.session, self.generation);
    }
}
