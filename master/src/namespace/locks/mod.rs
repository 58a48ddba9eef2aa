//! Byte-range locks: the lock table, together with the requests that wait in it.

pub(crate) mod requests;
pub mod table;

use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use table::{Lock, LockTable, Outcome, WaiterId};
use tokio::sync::oneshot;

/// The most locks a session may hold and wait for.
const LOCKS_PER_SESSION: usize = 65_536;

/// How a wait for a lock ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Held,
    Interrupted,
}

struct Waiting {
    session: SessionId,
    seq: u64,
    verdict: oneshot::Sender<Verdict>,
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

    /// What a client says it holds on one file, about whose locks it decided alone, replaces what the leader thought.
    pub fn assert_locks(&mut self, ino: InodeNo, session: SessionId, locks: &[Lock]) {
        let granted = self.table.assert_file(ino, session, locks);
        self.wake(granted);
    }

    /// Takes a lock or begins to wait for it; `Err` is how the end of the wait is learnt.
    pub fn lock(
        &mut self,
        ino: InodeNo,
        lock: Lock,
        wait: bool,
        seq: u64,
    ) -> Result<Outcome, (WaiterId, oneshot::Receiver<Verdict>)> {
        let (outcome, granted) = self.table.request(ino, lock, wait);
        self.wake(granted);
        let Outcome::Waiting(id) = outcome else { return Ok(outcome) };
        let (verdict, end) = oneshot::channel();
        self.waiting.insert(id, Waiting { session: lock.owner.session, seq, verdict });
        Err((id, end))
    }

    /// A wait ends without the lock, because its stream is gone.
    pub fn forget_wait(&mut self, id: WaiterId) {
        self.table.cancel(id);
        self.waiting.remove(&id);
    }

    /// A lock is asked for. Until it is decided about that can be taken back.
    pub fn expect_lock(&mut self, session: SessionId, seq: u64, generation: u64) {
        self.lock_requests.insert((session, seq, generation));
    }

    /// A lock is decided about now, or never. False: it is not wanted any more.
    pub fn expects_lock(&mut self, session: SessionId, seq: u64, generation: u64) -> bool {
        self.lock_requests.remove(&(session, seq, generation))
    }

    /// The client gives up a wait. The wait may have ended: then its answer is on the way.
    pub fn cancel_wait(&mut self, session: SessionId, seq: u64) {
        self.lock_requests.retain(|(asker, asked, _)| (*asker, *asked) != (session, seq));
        let found = self.waiting.iter().find(|(_, wait)| wait.session == session && wait.seq == seq);
        if let Some(id) = found.map(|(id, _)| *id)
            && self.table.cancel(id)
        {
            self.end_wait(id, Verdict::Interrupted);
        }
    }

    /// The client leaves: it waits for nothing any more.
    pub fn cancel_waits(&mut self, session: SessionId) {
        self.lock_requests.retain(|(asker, ..)| *asker != session);
        let waits = self.waiting.iter().filter(|(_, wait)| wait.session == session);
        for id in waits.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.table.cancel(id);
            self.end_wait(id, Verdict::Interrupted);
        }
    }

    /// Tells waiters that they hold their locks now.
    pub fn wake(&mut self, granted: Vec<WaiterId>) {
        for id in granted {
            self.end_wait(id, Verdict::Held);
        }
    }

    fn end_wait(&mut self, id: WaiterId, verdict: Verdict) {
        if let Some(wait) = self.waiting.remove(&id) {
            // A stream that broke in between holds the lock until its client attaches again and says what it knows.
            let _gone = wait.verdict.send(verdict);
        }
    }
}
