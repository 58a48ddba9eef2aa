//! Lost locks as programs see them: former holders, the report of a loss, and unlocks that wait for buffered
//! writes. `session/fencing/mod.rs` has the protocol.

use crate::session::{Call, Fence, Fences, Holding, LockKey, Process, Program, Purpose, lock_was_lost};
use crate::vfs::{Client, ClientState};
use dfs_proto::v1::{self, ErrorCode, hold};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How often released ranges are checked, and how often while an unlock is deferred.
const TICK: Duration = Duration::from_millis(500);
const DEFERRED_TICK: Duration = Duration::from_millis(20);

/// Decides bids in doubt, reports lost locks and sends deferred unlocks, for as long as the client lives.
pub(in crate::vfs) async fn run(client: Weak<ClientState>, fences: Arc<Fences>) {
    let mut pause = TICK;
    loop {
        let _notified = tokio::time::timeout(pause, fences.attention.notified()).await;
        let Some(client) = client.upgrade() else { return };

        client.session.decide_bids();
        for holding in fences.holders.take_unreported() {
            client.report_stopped(&holding);
        }
        fences.holders.forget_ended();
        fences.holders.forget_writers(|ino| client.data.dirty(ino).is_some());
        client.session.forget_owners();
        fences.holders.find_orphans();

        for ino in fences.take_unreported() {
            let path = client.path_of(ino);
            tracing::error!(
                %ino,
                %path,
                "a lock was lost; the file's open descriptors fail until they are closed"
            );
        }
        client.session.forget_released(|ino| client.buffers(ino));
        pause = if client.send_deferred_unlocks() { DEFERRED_TICK } else { TICK };
    }
}

impl Client {
    /// A fence that is raised if this client loses a lock on a file from now on.
    #[must_use]
    pub fn fence(&self, ino: InodeNo) -> Fence {
        self.inner.fences.watch(ino)
    }

    /// Whether open files of an inode may have raised fences. It is cheap.
    #[must_use]
    pub fn has_lost_locks_on(&self, ino: InodeNo) -> bool {
        self.inner.fences.has_lost_since(ino, 0)
    }

    /// The owners that have lost locks on a file, each with the process that took them. They get no further
    /// locks on it before [`Client::release_locks`].
    #[must_use]
    pub fn former_holders(&self, ino: InodeNo) -> BTreeMap<u64, u32> {
        if self.has_lost_locks_on(ino) { self.inner.session.former_holders(ino) } else { BTreeMap::new() }
    }

    /// The files that may have [former holders](Client::former_holders).
    #[must_use]
    pub fn files_with_former_holders(&self) -> Vec<InodeNo> {
        self.inner.session.files_with_former_holders()
    }

    /// Whether a program holds locks on a file, or has lost some and not closed it. None: on any file.
    #[must_use]
    pub fn relies_on_locks(&self, ino: Option<InodeNo>) -> bool {
        self.inner.session.relies_on_locks(ino)
    }

    /// Begins a program's call. Its changes are stopped if the program loses a lock, provided that they are
    /// made while it is the current call.
    #[must_use]
    pub fn begin_call(&self, program: Arc<Program>, purpose: Purpose) -> Arc<Call> {
        self.inner.fences.holders.begin(program, purpose)
    }

    /// The same for a request for a lock, through a descriptor that `opener` has opened.
    #[must_use]
    pub fn begin_lock_call(
        &self,
        program: Arc<Program>,
        (ino, owner): (InodeNo, u64),
        opener: Option<Process>,
    ) -> Arc<Call> {
        let call = self.begin_call(program, Purpose::Lock);
        self.inner.fences.holders.take(&call, ino, owner, opener);
        call
    }

    /// Whether any program relies on a lock or a bid. If not, a change needs no [`Call`]. It is cheap.
    #[must_use]
    pub fn has_lock_holders(&self) -> bool {
        self.inner.fences.holders.has_any()
    }

    /// A number that changes whenever a loss begins or ends, or a lock is orphaned.
    #[must_use]
    pub fn loss_generation(&self) -> u64 {
        self.inner.fences.holders.generation()
    }

    /// Who holds or has lost locks on files, according to [`Client::begin_lock_call`].
    #[must_use]
    pub fn lock_holders(&self) -> Vec<Holding> {
        self.inner.fences.holders.file_locks()
    }

    /// All locks of this client.
    #[must_use]
    pub fn held_locks(&self) -> Vec<v1::HeldLock> {
        self.inner.session.held_locks()
    }

    /// Refuses a former holder, and waits until a lock request cannot overtake a deferred unlock or give away
    /// a range that buffered writes rely on.
    pub(super) async fn admit_lock(&self, lock: &v1::Lock) -> FsResult<()> {
        let inner = &self.inner;
        let ino = InodeNo(lock.ino);
        let began = Instant::now();
        loop {
            if self.former_holders(ino).contains_key(&lock.owner) {
                return Err(lock_was_lost());
            }
            let downgrades =
                || lock.r#type() == v1::lock::Type::Read && inner.session.has_locks(ino, lock.owner);
            let must_wait =
                inner.session.defers_unlocks(ino) || (inner.buffers_unleased(ino) && downgrades());
            if !must_wait {
                if lock.r#type() == v1::lock::Type::Read {
                    inner.session.before_release(lock, inner.buffers(ino));
                }
                return Ok(());
            }

            if inner.config.operation_timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
                return Err(FsError::new(
                    ErrorCode::ErrorTimedOut,
                    "the file's earlier writes are not stored yet",
                ));
            }
            tokio::time::sleep(DEFERRED_TICK).await;
        }
    }
}

impl ClientState {
    fn report_stopped(&self, holding: &Holding) {
        let path = match &holding.lock {
            LockKey::File { ino, .. } => self.path_of(*ino),
            LockKey::Name { dir, name } => {
                format!("{}/{}", self.path_of(*dir).trim_end_matches('/'), String::from_utf8_lossy(name))
            }
        };
        let processes: Vec<u32> = holding.processes.iter().map(|process| process.id).collect();
        tracing::error!(
            %path,
            ?processes,
            "a lock was lost; its holders change nothing until they give it up or end"
        );
    }

    /// Whether a file has acknowledged data that is not durable.
    pub(in crate::vfs) fn buffers(&self, ino: InodeNo) -> bool {
        self.data.dirty(ino).is_some() && !self.data.is_durable(ino)
    }

    /// The same for data that other clients would not wait for, and that may still be committed.
    fn buffers_unleased(&self, ino: InodeNo) -> bool {
        let leases = self.session.leases();
        leases.lost_at(ino).is_some() && !leases.is_lock_lost(ino) && self.buffers(ino)
    }

    /// Prepares the release of `range` by `unlock`. True: the session sends that request later.
    pub(super) fn defers_unlock(&self, range: &v1::Lock, unlock: hold::Op) -> bool {
        let ino = InodeNo(range.ino);
        self.session.before_release(range, self.buffers(ino));

        let defers = self.buffers_unleased(ino) && self.session.has_locks(ino, range.owner);
        if defers {
            self.session.defer_unlock(ino, unlock);
        }
        defers
    }

    fn send_deferred_unlocks(&self) -> bool {
        self.session.send_deferred_unlocks(|ino| self.buffers_unleased(ino))
    }
}
