//! Byte-range locks: the lock table, together with the requests that wait in it.

pub(crate) mod requests;
pub mod table;

use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use table::{Lock, LockTable, Outcome, WaiterId};
use tokio::sync::oneshot;

/// The most locks a session may hold and wait for.
const LOCKS_PER_SESSION: usize = 65_536;
/// A longer queue of waiters is served strictly in order.
const REQUEUED_MAX: usize = 8;

/// How a wait for a lock ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Held,
    Interrupted,
    /// The locks were delegated to this session. The request must recall them and wait again.
    Requeued(SessionId),
}

struct Waiting {
    session: SessionId,
    seq: u64,
    verdict: oneshot::Sender<Verdict>,
    /// The sessions for which it was requeued.
    yielded_to: Vec<SessionId>,
}

/// The byte-range locks, and the requests that wait for them.
pub(crate) struct Locks {
    pub table: LockTable,
    waiting: BTreeMap<WaiterId, Waiting>,
    /// Lock requests that are not decided yet: session, sequence, and the stream's generation.
    lock_requests: BTreeSet<(SessionId, u64, u64)>,
}

impl Locks {
    pub fn new() -> Self {
        Self {
            table: LockTable::new(LOCKS_PER_SESSION),
            waiting: BTreeMap::new(),
            lock_requests: BTreeSet::new(),
        }
    }

    /// Replaces a session's locks on one file with those that its client reports after managing them under
    /// delegation.
    pub fn assert_locks(&mut self, ino: InodeNo, session: SessionId, locks: &[Lock]) {
        let granted = self.table.assert_file(ino, session, locks);
        self.wake(granted);
    }

    /// Takes a lock or starts to wait for it. `Err` carries the waiter and the channel for the wait's
    /// outcome.
    pub fn lock(
        &mut self,
        ino: InodeNo,
        lock: Lock,
        wait: bool,
        seq: u64,
        yielded_to: &[SessionId],
    ) -> Result<Outcome, (WaiterId, oneshot::Receiver<Verdict>)> {
        let (outcome, granted) = self.table.request(ino, lock, wait);
        self.wake(granted);
        let Outcome::Waiting(id) = outcome else { return Ok(outcome) };
        let (verdict, end) = oneshot::channel();
        self.waiting.insert(
            id,
            Waiting { session: lock.owner.session, seq, verdict, yielded_to: yielded_to.to_vec() },
        );
        Err((id, end))
    }

    /// Takes the waiters off a file whose locks all belong to `holder`, so that these can be delegated for
    /// one time slice. A waiter yields to each session only once, so it cannot starve. False: nothing has
    /// changed.
    pub fn requeue_waiters(&mut self, ino: InodeNo, holder: SessionId) -> bool {
        let waiters = self.table.waiting_only_for(ino, holder);
        let yields = |id| {
            self.waiting
                .get(id)
                .is_some_and(|wait| wait.session != holder && !wait.yielded_to.contains(&holder))
        };
        if !(1..=REQUEUED_MAX).contains(&waiters.len()) || !waiters.iter().all(yields) {
            return false;
        }

        for id in waiters {
            self.table.cancel(id);
            self.end_wait(id, Verdict::Requeued(holder));
        }
        true
    }

    /// A wait ends without the lock, because its stream is gone.
    pub fn forget_wait(&mut self, id: WaiterId) {
        self.table.cancel(id);
        self.waiting.remove(&id);
    }

    /// Registers a lock request, which can be cancelled until it is decided.
    pub fn expect_lock(&mut self, session: SessionId, seq: u64, generation: u64) {
        self.lock_requests.insert((session, seq, generation));
    }

    /// Unregisters a lock request that is being decided or abandoned. False: it was cancelled.
    pub fn expects_lock(&mut self, session: SessionId, seq: u64, generation: u64) -> bool {
        self.lock_requests.remove(&(session, seq, generation))
    }

    /// Cancels a wait at the client's request. If the wait has already ended, its response is on the way.
    pub fn cancel_wait(&mut self, session: SessionId, seq: u64) {
        self.lock_requests.retain(|(asker, asked, _)| (*asker, *asked) != (session, seq));
        let found = self.waiting.iter().find(|(_, wait)| wait.session == session && wait.seq == seq);
        if let Some(id) = found.map(|(id, _)| *id) {
            self.table.cancel(id);
            self.end_wait(id, Verdict::Interrupted);
        }
    }

    /// Cancels all waits of a client that is leaving.
    pub fn cancel_waits(&mut self, session: SessionId) {
        self.lock_requests.retain(|(asker, ..)| *asker != session);
        let waits = self.waiting.iter().filter(|(_, wait)| wait.session == session);
        for id in waits.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.table.cancel(id);
            self.end_wait(id, Verdict::Interrupted);
        }
    }

    /// Wakes the waiters that were granted their locks.
    pub fn wake(&mut self, granted: Vec<WaiterId>) {
        for id in granted {
            self.end_wait(id, Verdict::Held);
        }
    }

    fn end_wait(&mut self, id: WaiterId, verdict: Verdict) {
        if let Some(wait) = self.waiting.remove(&id) {
            // If the stream broke meanwhile, the session holds the lock until its client reattaches and
            // reclaims its locks.
            let _gone = wait.verdict.send(verdict);
        }
    }
}
