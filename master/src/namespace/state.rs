//! The leader's namespace state: the session tables, the reclaim gate, and the opening and closing of
//! sessions.

use super::dormancy::DormantSessions;
use super::leases::table::{Kind, LeaseHints};
use super::quotas::Quotas;
use super::sessions::Session;
use super::tables::SessionTables;
use super::write_barrier::Barriers;
use crate::chunks::defragment::FragmentedFiles;
use crate::chunks::manager::{ChunkManager, SessionView};
use crate::leader::job::{Total, record_error};
use crate::leader::state::LeaderState;
use crate::leader::{LeaderResult, NotLeading, store_failed};
use crate::state;
use crate::storage::cold_reads::{ColdReads, long_read};
use dfs_proto::v1::{self, ErrorCode, SessionRow, system, system_answer};
use dfs_proto::{ChunkId, FsError, SessionId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub(super) const EXPIRED: Total = Total("expired_sessions");

/// The most sessions at a time.
const SESSIONS_MAX: usize = 65_536;
/// A thread that waits longer for the session tables hands its other tasks over, among them Raft's.
const SHORT_WAIT: Duration = Duration::from_millis(10);

/// What happens to the recorded responses of a session that ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answers {
    /// Its client has them all.
    Forget,
    /// Its client may ask for them in its next session.
    Keep,
}

/// The session tables behind their lock, and the reclaim gate. Chunk management sees it as a [`SessionView`].
pub struct SessionState {
    tables: Mutex<SessionTables>,
    /// The reclaim gate: true once every session from before the election has reclaimed its state or has
    /// ended.
    reclaimed: watch::Sender<bool>,
}

impl SessionState {
    /// The state at an election, from the session rows, lease hints and dormant sessions in the applied
    /// state.
    pub fn new(
        sessions: Vec<(SessionId, SessionRow)>,
        hints: Vec<(SessionId, v1::LeaseKind, u32)>,
        dormant: state::dormancy::Stored,
        elected: Duration,
    ) -> Self {
        let reclaimed = watch::Sender::new(sessions.is_empty());
        let mut tables = SessionTables::new(sessions, hints_of(hints), elected);
        tables.dormant = DormantSessions::new(dormant, elected);
        Self { tables: Mutex::new(tables), reclaimed }
    }

    fn tables(&self) -> MutexGuard<'_, SessionTables> {
        self.tables.try_lock_for(SHORT_WAIT).unwrap_or_else(|| long_read(|| self.tables.lock()))
    }
}

impl SessionView for SessionState {
    fn exists(&self, session: SessionId) -> bool {
        self.tables().sessions.contains_key(&session)
    }

    fn hides(&self, chunk: ChunkId) -> bool {
        self.tables().hides(chunk)
    }

    fn show(&self, chunk: ChunkId, now: &dyn Fn() -> Duration) {
        self.tables().show(chunk, now());
    }

    fn is_reclaimed(&self) -> bool {
        *self.reclaimed.borrow()
    }

    fn has_held_orphans(&self) -> bool {
        self.tables().opens.may_yield()
    }

    fn yield_orphans(&self) -> usize {
        self.tables().opens.yield_held()
    }
}

/// The leader's state for serving clients.
///
/// The term owns it. Each client stream and each namespace job holds a reference.
///
/// Lock order: the session tables come first and are never held across an await. The only lock taken under
/// them is that of the chunk queue, when a session is closed. Chunk management holds none of its locks when
/// it calls [`SessionView`].
pub struct Namespace {
    pub leader: Arc<LeaderState>,
    /// Places and locates chunks, and seals those of ended sessions.
    pub chunks: Arc<ChunkManager>,
    /// Where queries leave work for the defragmentation job.
    pub fragmented: Arc<FragmentedFiles>,
    pub barriers: Barriers,
    pub quotas: Quotas,
    pub orphan_looks: super::charges::Looks,
    /// A rename has left work for the job of moved directories.
    pub adoption_began: tokio::sync::Notify,
    /// Those of queries, and of the names that mutations resolve.
    pub(super) cold_reads: Arc<ColdReads>,
    /// Held while a row of contested locks is computed and logged. It is taken before the session tables.
    pub(super) contest_turn: tokio::sync::Mutex<()>,
    sessions: Arc<SessionState>,
}

impl Namespace {
    pub fn new(leader: Arc<LeaderState>, chunks: Arc<ChunkManager>, sessions: Arc<SessionState>) -> Self {
        Self {
            leader,
            chunks,
            fragmented: Arc::default(),
            barriers: Barriers::default(),
            quotas: Quotas::default(),
            orphan_looks: super::charges::Looks::default(),
            adoption_began: tokio::sync::Notify::new(),
            cold_reads: Arc::default(),
            contest_turn: tokio::sync::Mutex::default(),
            sessions,
        }
    }

    /// Locks the session tables.
    pub fn tables(&self) -> MutexGuard<'_, SessionTables> {
        self.sessions.tables()
    }

    /// The applied state.
    pub fn kv(&self) -> Arc<dyn state::Kv> {
        self.leader.kv()
    }

    /// Time since boot.
    pub fn now(&self) -> Duration {
        self.leader.now()
    }

    /// Opens the reclaim gate if `last` says that no session is left to wait for.
    pub fn reclaim(&self, last: bool) {
        if last {
            self.sessions.reclaimed.send_if_modified(|open| !std::mem::replace(open, true));
        }
    }

    /// Waits for the reclaim gate. Bounded: a session that does not attach expires.
    pub async fn reclaimed(&self) -> Result<(), NotLeading> {
        let mut gate = self.sessions.reclaimed.subscribe();
        let mut ended = self.leader.ended();
        tokio::select! {
            opened = gate.wait_for(|open| *open) => opened.map(|_| ()).map_err(|_| NotLeading::default()),
            _ = ended.wait_for(|ended| *ended) => Err(NotLeading::default()),
        }
    }

    /// Opens a new session.
    pub async fn open_session(&self, nonce: u64, client: &str, host: &str) -> LeaderResult<SessionId> {
        if self.tables().sessions.len() >= SESSIONS_MAX {
            let text = format!("{SESSIONS_MAX} sessions are open");
            return Err(FsError::new(ErrorCode::ErrorBusy, text).into());
        }

        let open = v1::OpenSession { nonce, client: client.to_owned(), host: host.to_owned() };
        let id = match self.leader.master.system(system::Op::OpenSession(open)).await? {
            system_answer::Body::Session(id) => SessionId(id),
            other => {
                let text = format!("unexpected response to opening a session: {other:?}");
                return Err(FsError::new(ErrorCode::ErrorIo, text).into());
            }
        };

        let row =
            SessionRow { nonce, client: client.to_owned(), host: host.to_owned(), ..SessionRow::default() };
        let now = self.now();
        self.tables().sessions.entry(id).or_insert_with(|| Session::new(row, now));
        Ok(id)
    }

    /// Hides the inodes for which commits are prepared in chunks of sessions that have ended.
    pub fn hide_undecided(&self, chunks: &[ChunkId]) -> std::io::Result<()> {
        for chunk in chunks {
            let prepared = state::prepared_in(&*self.kv(), *chunk)?;
            if !prepared.is_empty() {
                self.tables().hide(*chunk, prepared.into_iter().map(|(ino, _)| ino).collect());
            }
        }
        Ok(())
    }

    /// Ends a session for good: releases its opens and locks, and queues the seals of its open chunks. If the
    /// command is refused (the masters' disks are full), the session stays but cannot be attached. The close
    /// is retried once it has been silent long enough.
    pub async fn close_session(&self, id: SessionId, answers: Answers) -> Result<(), NotLeading> {
        let begins = self.tables().begin_closing(id);
        self.finish_closing(id, close_command(id, answers), begins).await
    }

    /// The same for a session that has been silent since before `before`, which becomes dormant if it can.
    /// One that reattached while others were closed survives.
    pub async fn expire_session(&self, id: SessionId, before: Duration) -> Result<(), NotLeading> {
        let begins = self.tables().begin_expiring(id, before);
        let Some(begins) = begins else { return Ok(()) };

        let dormancy = self.begin_dormancy(id);
        if begins {
            tracing::info!(session = %id, dormant = dormancy.is_some(), "a session expired");
            EXPIRED.add(1);
        }
        self.finish_closing(id, dormancy.unwrap_or_else(|| close_command(id, Answers::Keep)), begins).await
    }

    /// `begins`: this is the first attempt.
    async fn finish_closing(&self, id: SessionId, close: system::Op, begins: bool) -> Result<(), NotLeading> {
        match self.leader.master.system(close).await {
            Ok(system_answer::Body::Chunks(list)) => {
                let chunks: Vec<ChunkId> = list.chunks.into_iter().map(ChunkId).collect();
                // Hide the inodes before the session's leases end.
                if let Err(error) = self.hide_undecided(&chunks) {
                    store_failed("looking for prepared commits", &error);
                    return Ok(());
                }
                for chunk in chunks {
                    self.chunks.tasks.seal(chunk, self.tables().hides(chunk));
                }
            }
            Ok(_) => {}
            Err(error) => {
                let error = error.into_failure()?;
                record_error(format_args!("closing session {id}"), &error);
                if begins {
                    tracing::warn!(session = %id, %error, "a session could not be closed yet");
                }
                return Ok(());
            }
        }

        // The record must be in the table before the session's locks and opens are released.
        match state::dormancy::record(&*self.kv(), id) {
            Ok(Some(row)) => self.tables().dormant.add(id, row),
            Ok(None) => {}
            Err(error) => {
                store_failed("reading a dormant session", &error);
                return Ok(());
            }
        }

        let now = self.now();
        let last = self.tables().end_session(id, now);
        self.reclaim(last);
        Ok(())
    }
}

fn close_command(id: SessionId, answers: Answers) -> system::Op {
    system::Op::CloseSession(v1::CloseSession { target: id.get(), keep_answers: answers == Answers::Keep })
}

/// Groups the lease hints by session.
fn hints_of(leased: Vec<(SessionId, v1::LeaseKind, u32)>) -> BTreeMap<SessionId, LeaseHints> {
    let mut notes: BTreeMap<SessionId, LeaseHints> = BTreeMap::new();
    for (session, kind, bucket) in leased {
        let notes = notes.entry(session).or_default();
        match kind {
            v1::LeaseKind::LeaseRead => notes.add(Kind::Read, bucket),
            v1::LeaseKind::LeaseWrite => notes.add(Kind::Write, bucket),
            v1::LeaseKind::LeaseNone => {}
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::InodeNo;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn neither_a_large_reclaim_nor_a_task_that_waits_for_it_blocks_the_worker() {
        let state = Arc::new(SessionState::new(Vec::new(), Vec::new(), Default::default(), Duration::ZERO));
        let waiter = Arc::clone(&state);
        let midway = move || {
            let (heartbeat, received) = std::sync::mpsc::channel();
            tokio::spawn(async move {
                tokio::spawn(async move { heartbeat.send(()) });
                drop(waiter.tables());
            });
            received.recv_timeout(Duration::from_secs(30)).unwrap();
            None
        };

        let reclaim = tokio::spawn(async move {
            let opens = std::iter::once_with(midway).flatten();
            let read = |ino| crate::namespace::leases::table::Asserted {
                ino: InodeNo(ino),
                kind: Kind::Read,
                ranges: None,
            };
            let leases = (1..10_000).map(read).collect();
            state.tables().assert_held(SessionId(1), opens, &[], Some(leases), Duration::ZERO)
        });
        assert!(reclaim.await.unwrap());
    }
}
