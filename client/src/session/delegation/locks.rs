//! Delegated locks: advisory locks that the client grants and releases without contacting the master.
//!
//! A client that holds a file's write lease and all of its locks may decide about them locally. The master
//! signals this when it grants a lock, and recalls the lease before it grants or reports a lock to another
//! client. The client sends its current locks when it returns the lease, or ahead of its next lock request
//! for that file. A database that only one machine uses thus needs no messages for locking.

use super::opens::Opens;
use crate::leases::{Kind, LeaseTerm, Leases};
use crate::session::classify::locks_of;
use crate::session::state::SessionState;
use dfs_proto::v1::{ErrorCode, FileLocks, Lock, LockState, request};
use dfs_proto::{FsResult, InodeNo};
use std::collections::HashMap;
use std::sync::Arc;

/// The maximum number of files with delegated locks.
const FILES_MAX: usize = 1024;
/// The client grants locks locally only while it holds fewer than this. The master enforces the actual limit.
const LOCKS_MAX: usize = 4096;

/// The files whose locks are delegated, each with its lease term, and the lock reports due to the master.
#[derive(Debug, Default)]
pub(in crate::session) struct DelegatedLocks {
    files: HashMap<u64, LeaseTerm>,
    pub reports: Vec<FileLocks>,
    /// How many locks were acquired or released locally.
    pub decided: u64,
}

impl DelegatedLocks {
    /// The session is over, and with it all delegations.
    pub fn end(&mut self) {
        self.files.clear();
        self.reports.clear();
    }

    fn begin(&mut self, ino: u64, leases: &Leases) {
        let term = |ino: u64| leases.tenure(InodeNo(ino));
        if self.files.len() >= FILES_MAX {
            // Drop the files whose lease term has ended.
            self.files.retain(|ino, under| term(*ino) == Some(*under));
        }
        if let Some(under) = term(ino).filter(|_| self.files.len() < FILES_MAX) {
            self.files.insert(ino, under);
        }
    }
}

impl SessionState {
    /// Runs a lock operation locally if the file's locks are delegated. None: ask the master.
    fn with_delegation<T>(&mut self, ino: u64, decide: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let term = *self.handles.delegated_locks.files.get(&ino)?;
        let leases = Arc::clone(&self.leasing.leases);
        // Locks end with the last close, so the master must know the opens of a locked file.
        let uncounted = self.has_unregistered_open(ino);
        if uncounted || self.lifecycle.is_over() {
            return None;
        }
        leases.writing(InodeNo(ino), Some(term), || decide(self)).flatten()
    }

    /// Acquires or releases a lock locally. None: ask the master.
    pub fn lock_locally(&mut self, lock: &Lock) -> Option<FsResult<()>> {
        self.with_delegation(lock.ino, |state| {
            if state.handles.reclaim.count_locks() >= LOCKS_MAX {
                return None;
            }
            if state.handles.reclaim.conflict(lock).is_some() {
                // A blocking request waits at the master, which detects deadlocks.
                return (!lock.wait).then(|| Err(ErrorCode::ErrorWouldBlock.into()));
            }
            state.handles.reclaim.set_lock(lock);
            state.handles.delegated_locks.decided += 1;
            Some(Ok(()))
        })
    }

    /// The lock that conflicts with this one. None: ask the master.
    pub fn local_conflict(&mut self, lock: &Lock) -> Option<LockState> {
        self.with_delegation(lock.ino, |state| Some(state.handles.reclaim.conflict(lock).unwrap_or_default()))
    }

    /// Releases all of an owner's locks on a file locally. False: ask the master.
    pub fn release_locally(&mut self, ino: u64, owner: u64) -> bool {
        let release = |state: &mut Self| {
            state.handles.reclaim.release_locks(ino, owner);
            Some(())
        };
        self.with_delegation(ino, release).is_some()
    }

    /// The master has granted a lock and reports that no other client has one on the file.
    pub fn begin_lock_delegation(&mut self, ino: u64) {
        let is_lock_request = |op: &request::Op| locks_of(op) == Some(ino);
        // The master has not yet decided lock requests that this client sent meanwhile.
        let has_pending_request = self.requests.locks_pending > 0
            && self
                .requests
                .pending
                .values()
                .any(|pending| pending.request.op.as_ref().is_some_and(is_lock_request));
        if !has_pending_request && self.leasing.leases.kind(InodeNo(ino)) == Some(Kind::Write) {
            self.handles.delegated_locks.begin(ino, &self.leasing.leases);
        }
    }

    /// Ends the delegation of a file's locks and reports them to the master.
    pub fn end_lock_delegation(&mut self, ino: u64) {
        if self.handles.delegated_locks.files.remove(&ino).is_some() {
            self.register_opens(Opens::Of(ino));
            let locks = self.handles.reclaim.locks_on(ino);
            self.handles.delegated_locks.reports.push(FileLocks { ino, locks });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::testing::{SEEN, leases};
    use dfs_proto::v1::{
        self, Answer, ClientFrame, Cred, MasterFrame, Reply, answer::Body, hold, lock::Type,
    };
    use std::time::Duration;

    const FILE: u64 = 7;
    const OTHER: u64 = 8;

    /// A session with the write lease on a file.
    fn connected() -> SessionState {
        let leases = leases().0;
        leases.granted(InodeNo(FILE), Kind::Write, 1, SEEN);
        let mut state = SessionState::new(7, String::new(), leases);
        state.hello("n", "h", Duration::ZERO);
        state.welcome(&v1::Welcome { session: 3, ..v1::Welcome::default() }, &mut 0);
        state
    }

    fn lock(ino: u64, owner: u64, at: u64, kind: Type) -> Lock {
        Lock { ino, owner, start: at, end: at + 9, r#type: kind.into(), wait: false, pid: 5 }
    }

    fn frame(state: &mut SessionState) -> ClientFrame {
        state.frame(Duration::ZERO).unwrap_or_default()
    }

    /// Asks the master for a lock.
    fn request_lock(state: &mut SessionState, lock: Lock) -> u64 {
        let hold = v1::Hold { op: Some(hold::Op::Lock(lock)) };
        state.submit(&Cred::default(), request::Op::Hold(hold), None, None, false)
    }

    /// The master grants the lock and reports that there are no others.
    fn give(state: &mut SessionState, seq: u64) {
        let body = Some(Body::Lock(LockState { alone: true, ..LockState::default() }));
        let reply = Reply { seq, answer: Some(Answer { body }), ..Reply::default() };
        state.received(MasterFrame { replies: vec![reply], ..MasterFrame::default() });
    }

    #[test]
    fn the_only_user_of_a_file_requests_one_lock() {
        let mut state = connected();
        let first = lock(FILE, 1, 0, Type::Write);
        assert!(state.lock_locally(&first).is_none(), "others may have some");

        let seq = request_lock(&mut state, first);
        give(&mut state, seq);
        frame(&mut state);
        assert!(state.lock_locally(&lock(FILE, 1, 20, Type::Read)).is_some_and(|done| done.is_ok()));
        assert!(state.lock_locally(&lock(FILE, 2, 0, Type::Read)).is_some_and(|done| done.is_err()));

        let waits = Lock { wait: true, ..lock(FILE, 2, 0, Type::Read) };
        assert!(state.lock_locally(&waits).is_none());
        assert_eq!(
            state.local_conflict(&waits).map(|held| (held.held, held.start, held.pid)),
            Some((true, 0, 5))
        );
        assert!(state.lock_locally(&lock(FILE, 1, 0, Type::Unlock)).is_some_and(|done| done.is_ok()));
        assert!(!state.local_conflict(&waits).expect("known").held);
        assert!(state.release_locally(FILE, 1) && !state.handles.has_locks_on(FILE));
        assert_eq!(frame(&mut state), ClientFrame::default(), "nobody was told of any of this");
    }

    #[test]
    fn delegated_locks_are_reported_before_the_master_decides_again() {
        let reported = |frame: &ClientFrame| -> Vec<(u64, Vec<(u64, u64)>)> {
            let locks = |file: &FileLocks| file.locks.iter().map(|lock| (lock.owner, lock.start)).collect();
            frame.locks.iter().map(|file| (file.ino, locks(file))).collect()
        };
        let delegated_state = || {
            let mut state = connected();
            let seq = request_lock(&mut state, lock(FILE, 1, 0, Type::Write));
            frame(&mut state);
            give(&mut state, seq);
            assert!(state.lock_locally(&lock(FILE, 2, 20, Type::Write)).is_some());
            state
        };

        // With the next lock request for the file.
        let mut state = delegated_state();
        let waits = request_lock(&mut state, Lock { wait: true, ..lock(FILE, 3, 20, Type::Write) });
        let next = frame(&mut state);
        assert_eq!(reported(&next), [(FILE, vec![(1, 0), (2, 20)])]);
        assert_eq!(next.requests.iter().map(|request| request.seq).collect::<Vec<_>>(), [waits]);
        assert!(
            state.lock_locally(&lock(FILE, 2, 20, Type::Unlock)).is_none(),
            "somebody waits for it there"
        );

        // With the lease return.
        let mut state = delegated_state();
        let term = state.leasing.leases.tenure(InodeNo(FILE));
        let recall = v1::Recall { ino: FILE, grant: 0, keep: v1::LeaseKind::LeaseRead.into(), needed: None };
        state.received(MasterFrame { recalls: vec![recall], ..MasterFrame::default() });
        assert!(state.lock_locally(&lock(FILE, 2, 20, Type::Unlock)).is_none());

        state.give_back(InodeNo(FILE), term, Some(Kind::Read), || true).expect("clean");
        let next = frame(&mut state);
        assert_eq!((reported(&next).len(), next.returned.len()), (1, 1));

        // With the hello of a new stream, which reports all locks.
        let mut state = delegated_state();
        assert_eq!(state.hello("n", "h", Duration::ZERO).locks.len(), 2);
    }

    #[test]
    fn locks_are_not_delegated_without_the_write_lease_or_while_the_master_decides() {
        let mut state = connected();
        let other = request_lock(&mut state, lock(OTHER, 1, 0, Type::Write));
        let first = lock(FILE, 1, 0, Type::Write);
        let second = lock(FILE, 2, 20, Type::Write);
        let first = request_lock(&mut state, first);
        let second = request_lock(&mut state, second);
        give(&mut state, other);
        assert!(state.lock_locally(&lock(OTHER, 1, 0, Type::Unlock)).is_none());
        give(&mut state, first);
        assert!(state.lock_locally(&lock(FILE, 1, 0, Type::Unlock)).is_none());
        give(&mut state, second);
        assert!(state.lock_locally(&lock(FILE, 1, 0, Type::Unlock)).is_some());
    }
}
