//! What requests and their answers do to the session's open files and locks. No I/O.

use super::classify::lock_in;
use super::reclaim::{overlap, parts_outside};
use super::state::SessionState;
use dfs_proto::FsResult;
use dfs_proto::v1::{self, Request, answer::Body, hold, mutation, request};

impl SessionState {
    /// Records the opens, closes and locks of an answered request. Returns the inode that it opened.
    pub fn record_handles(&mut self, request: &Request, result: &FsResult<Body>) -> Option<u64> {
        match (&request.op, result) {
            (
                Some(request::Op::Mutation(v1::Mutation { op: Some(mutation::Op::Create(create)) })),
                Ok(body),
            ) => {
                if create.open
                    && let Body::Entry(v1::Entry { attr: Some(attr), .. }) = body
                {
                    self.handles.reclaim.opened(attr.ino, request.cred.as_ref(), request.cred.as_ref());
                    return Some(attr.ino);
                }
            }
            (Some(request::Op::Hold(v1::Hold { op: Some(op) })), result) => match op {
                hold::Op::Open(open) if result.is_ok() => {
                    let by = |opened: bool| request.cred.as_ref().filter(|_| opened);
                    self.handles.reclaim.opened(open.ino, by(open.read || open.exec), by(open.write));
                    return Some(open.ino);
                }
                // Even if the close failed: the open no longer exists in this client.
                hold::Op::Close(close) => {
                    self.handles.reclaim.closed(close.ino);
                    if !self.handles.reclaim.is_open(close.ino) {
                        self.fencing.closed(close.ino);
                    }
                }
                hold::Op::Lock(lock) => {
                    let Ok(body) = result else { return None };
                    self.handles.reclaim.set_lock(lock);
                    if matches!(body, Body::Lock(given) if given.alone) {
                        self.begin_lock_delegation(lock.ino);
                    }
                }
                hold::Op::TakeLease(take) => {
                    if let Ok(Body::Leased(leased)) = result
                        && leased.delegates_locks
                    {
                        self.begin_lock_delegation(take.ino);
                    }
                }
                hold::Op::ReleaseLocks(release) if result.is_ok() => {
                    self.handles.reclaim.release_locks(release.ino, release.owner);
                }
                _ => {}
            },
            _ => {}
        }

        None
    }

    /// A lock request was granted or refused. Undoes the unwanted locks in its range that it did not replace.
    pub fn lock_answered(&mut self, lock: &v1::Lock, is_granted: bool) {
        for before in self.handles.reclaim.unwanted_under(lock) {
            if is_granted {
                parts_outside(&before, lock).for_each(|left| self.take_back_lock(left));
            } else {
                self.take_back_lock(before);
            }
        }
    }

    /// Undoes a granted lock whose caller has stopped waiting. The owner may have requested another lock in
    /// that range, and must keep that one.
    pub fn take_back_lock(&mut self, lock: v1::Lock) {
        let mut locks = self.requests.pending.values().filter_map(|later| lock_in(&later.request));
        if let Some(later) = locks.find(|later| overlap(later, &lock)).copied() {
            let start = lock.start.max(later.start);
            let end = lock.end.min(later.end);
            self.handles.reclaim.mark_unwanted(v1::Lock { start, end, ..lock });
            parts_outside(&lock, &later).for_each(|left| self.take_back_lock(left));
            return;
        }
        for step in self.handles.reclaim.restore(&lock) {
            self.submit_hold(hold::Op::Lock(step));
        }
    }

    /// A lock was granted just as its caller stopped waiting: restores the owner's previous locks. False:
    /// none was granted.
    pub fn undo_unreceived_lock(&mut self, seq: u64) -> bool {
        let Some((lock, before)) = self.handles.reclaim.take_unreceived(seq) else { return false };
        if !before.iter().all(|old| self.lock_locally(old).is_some()) {
            before.iter().for_each(|old| self.handles.reclaim.set_lock(old));
            self.take_back_lock(lock);
        }
        true
    }

    /// Whether a lock request follows an unanswered release of its owner's locks, as after a close that timed
    /// out. The leader may run the two in either order, and the release would then take the new lock away.
    pub fn would_overtake_release(&self, op: &request::Op) -> bool {
        let request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(lock)) }) = op else { return false };
        let release = hold::Op::ReleaseLocks(v1::ReleaseLocks { ino: lock.ino, owner: lock.owner });
        let release = Some(request::Op::Hold(v1::Hold { op: Some(release) }));
        self.requests.locks_pending > 0
            && self.requests.pending.values().any(|each| each.request.op == release)
    }

    /// Whether the owner has locks on the inode, or a pending request may grant one.
    pub fn may_have_locks(&self, ino: u64, owner: u64) -> bool {
        let is_lock_request =
            |request: &Request| lock_in(request).is_some_and(|lock| (lock.ino, lock.owner) == (ino, owner));
        let has_pending_request =
            || self.requests.pending.values().any(|pending| is_lock_request(&pending.request));
        self.handles.reclaim.has_locks(ino, owner)
            || (self.requests.locks_pending > 0 && has_pending_request())
    }
}
