//! Syncs, and the prepared commits that speed them up. `commit/prepared.rs` explains the protocol.

use super::Core;
use crate::data::write::Waiter;
use crate::data::write::commit::prepared::{CONFIRM_DELAY, Fate, Prepared, PreparedSlices};
use crate::data::write::inode::{Inode, Record};
use dfs_proto::{FsResult, InodeNo, SessionId};
use std::time::Duration;

/// Confirmations that wait for another file's prepared commit, to share its log entry.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    waiting: Vec<InodeNo>,
    /// Until this time, a program is likely to sync again.
    sync_expected_until: Duration,
}

impl Core {
    /// Requests that all of an inode's data become durable. Returns the waiter to wake then, or None if it
    /// already is. `plain`: the file's size at the masters, if it has no holes and no other client can see it
    /// until this one allows it. None: use no prepared commit.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn sync(&mut self, ino: InodeNo, plain: Option<u64>, now: Duration) -> FsResult<Option<Waiter>> {
        if let Some(error) = self.take_error_to_sync(ino) {
            return Err(error);
        }
        self.sync_with_others(ino, plain, now)
    }

    /// The same for a sync of all files. An error that a write has already returned is left for a sync or
    /// close of the file itself.
    ///
    /// # Errors
    /// An earlier unreported error of the inode, once.
    pub fn sync_with_others(
        &mut self,
        ino: InodeNo,
        plain: Option<u64>,
        now: Duration,
    ) -> FsResult<Option<Waiter>> {
        let waiter = self.add_waiter(ino, Waiter::Sync, Inode::is_durable, now)?;
        if waiter.is_none() {
            return Ok(None);
        }
        let inode = self.inodes.get(&ino);
        if plain.is_some_and(|size| inode.is_some_and(|inode| !inode.extents.has_gap_beyond(size))) {
            self.prepare_candidates.push(ino);
        }
        self.dispatch(now);
        Ok(waiter)
    }

    /// Whether the inode has a prepared commit whose outcome the masters have not received.
    #[must_use]
    pub fn is_undecided(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(Inode::is_undecided)
    }

    /// Whether all data written to an inode is durable and none was lost.
    #[must_use]
    pub fn is_durable(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_none_or(|inode| inode.is_durable() && inode.error.is_none())
    }

    /// Prepares the commits that callers wait for, if their data has been sent.
    pub(super) fn prepare_commits(&mut self, now: Duration) {
        for ino in std::mem::take(&mut self.prepare_candidates) {
            if self.inodes.get(&ino).is_some_and(|inode| !inode.target_is_sent()) {
                // The data still waits for a chunk.
                self.prepare_candidates.push(ino);
            } else {
                self.commit(ino, true, now);
                self.send_confirmations(now);
                self.confirmations.sync_expected_until = now + CONFIRM_DELAY;
            }
        }
    }

    /// Sends the confirmations that a tick has found due. While programs keep syncing, a log entry of their
    /// own would delay the next sync. So they wait for that sync, or else for the next tick.
    pub(super) fn confirm_soon(&mut self, due: Vec<InodeNo>, now: Duration) {
        self.send_confirmations(now);

        self.confirmations.waiting = due;
        if now >= self.confirmations.sync_expected_until {
            self.send_confirmations(now);
        }
    }

    fn send_confirmations(&mut self, now: Duration) {
        for ino in std::mem::take(&mut self.confirmations.waiting) {
            self.try_commit(ino, now);
        }
    }

    /// Records that the masters logged a prepared commit in this session.
    pub(super) fn prepared(
        &mut self,
        ino: InodeNo,
        records: Vec<Record>,
        ahead: PreparedSlices,
        session: SessionId,
        now: Duration,
    ) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        self.prepared_commit_count += 1;
        let lost = ahead.fate == Fate::Lost;
        let ended = session < self.session;
        let (retained, again) = if lost { (Vec::new(), records) } else { (records, Vec::new()) };
        if ended {
            self.remove_committed(ino, retained);
        } else {
            inode.prepared = Some(Prepared { records: retained, ahead, since: now, session });
        }
        self.resend(ino, again, now);
    }

    /// Handles a new session. Sealing decides the old session's prepared commits, and applies those whose
    /// data is on every replica.
    pub(super) fn leave_to_sealing(&mut self, session: SessionId) {
        self.session = session;
        let old = |inode: &Inode| inode.prepared.as_ref().is_some_and(|prepared| prepared.session < session);
        let inos = self.inodes.iter().filter(|(_, inode)| old(inode)).map(|(ino, _)| *ino);
        for ino in inos.collect::<Vec<_>>() {
            let prepared = self.inodes.get_mut(&ino).and_then(|inode| inode.prepared.take());
            self.remove_committed(ino, prepared.map_or_else(Vec::new, |prepared| prepared.records));
            self.wake_satisfied(ino);
            self.forget_if_done(ino);
        }
    }
}
