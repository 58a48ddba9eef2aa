//! Lock fencing (I18): nothing that was done under a lock takes effect after the lock has gone to another
//! client.
//!
//! ```text
//!  held ──the session expires──▶ in doubt ──the welcome lists the file──▶ held
//!                                    └──────────── it does not ──────────▶ lost: the file's fences are raised
//! ```
//!
//! While locks are in doubt the client has no leases and sends nothing, so every call on the file waits.
//!
//! | file | job |
//! |---|---|
//! | `fence.rs` | stops the use of the locked file, by any program |
//! | `calls.rs`, `holders.rs` | stop the lock's holders from changing any other file |
//! | `names.rs` | finds out whether a name that serves as a lock was lost |
//! | `released.rs` | keeps the locks under which writes are still buffered |
//!
//! A fence covers all descriptors of the file, because they share one write buffer, and FUSE does not say
//! under whose lock a write was made. Flushing at every unlock instead would make each locked update wait for
//! the chunk daemons' disks.

mod calls;
mod fence;
mod holders;
mod names;
mod released;
#[cfg(test)]
mod tests;

pub use calls::{Call, EnteredCall, Process, Program, Purpose};
pub use fence::Fence;
pub(crate) use fence::{Fences, lock_was_lost};
pub use holders::{Holding, LockKey};

use super::Session;
use super::classify::{change_in, gives_up_locks, lock_in};
use super::reclaim::ReclaimSet;
use super::requests::PendingRequest;
use super::state::SessionState;
use crate::async_meta::tracker;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::lock::Type;
use dfs_proto::v1::{self, EarlierSession, Lock, Predecessor, Request, hold, mutation, request};
use dfs_proto::{InodeNo, takeover};
use holders::Holders;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The session's state for lock fencing, by inode.
#[derive(Debug, Default)]
pub(super) struct Fencing {
    pub fences: Arc<Fences>,
    /// The last session that expired.
    predecessor: Option<EarlierSession>,
    released: BTreeMap<u64, Vec<Lock>>,
    deferred_unlocks: BTreeMap<u64, released::Deferred>,
    /// The owners that have lost locks and have not closed the file, each with its process.
    former_holders: BTreeMap<u64, BTreeMap<u64, u32>>,
    /// The lost ranges that their owners have not unlocked.
    lost_ranges: ReclaimSet,
    bids: names::Bids,
    /// The files that are fenced together with a database, by the suffix of their names.
    journals: BTreeMap<u64, BTreeMap<String, InodeNo>>,
}

impl Fencing {
    pub fn defers_unlocks(&self) -> bool {
        !self.deferred_unlocks.is_empty()
    }

    pub fn attached_journals(&self) -> impl Iterator<Item = takeover::Journal> {
        self.journals.iter().flat_map(|(database, journals)| {
            journals.iter().map(|(suffix, ino)| takeover::Journal {
                database: *database,
                suffix: suffix.clone(),
                ino: ino.get(),
            })
        })
    }

    pub fn attach(&mut self, journal: takeover::Journal) {
        self.journals.entry(journal.database).or_default().insert(journal.suffix, InodeNo(journal.ino));
    }

    fn database_of(&self, ino: u64) -> Option<u64> {
        self.attached_journals().find(|journal| journal.ino == ino).map(|journal| journal.database)
    }

    /// This client no longer has a file open.
    pub fn closed(&mut self, ino: u64) {
        self.former_holders.remove(&ino);
        self.journals.remove(&ino);
        self.lost_ranges.drop_locks_on(ino);
        self.fences.holders.release_file(InodeNo(ino), None);
    }

    /// Whether a program must not change anything, because it has lost a lock.
    pub fn stops_programs(&self) -> bool {
        self.fences.holders.has_losses()
    }

    /// Whether the current call must not be acknowledged early.
    pub fn stops_current_call(&self) -> bool {
        Call::current().is_some_and(|call| self.fences.holders.stops(&call))
    }
}

/// Whether a program has asked for the change in a request. The write path has its own check.
fn is_programs_change(request: &Request) -> bool {
    use mutation::Op::{AllocChunks, Commit, ReserveInos, Touch};
    change_in(request).is_some_and(|op| !matches!(op, AllocChunks(_) | Commit(_) | ReserveInos(_) | Touch(_)))
}

/// The call that has asked for the change in a request.
pub(super) fn call_of(request: &Request) -> Option<Arc<Call>> {
    if is_programs_change(request) { Call::current() } else { None }
}

/// The fence of a request that a guarded call makes on its program's behalf.
pub(super) fn fence_of(request: &Request) -> Option<Fence> {
    let locks = lock_in(request).is_some_and(|lock| lock.r#type() != Type::Unlock);
    (is_programs_change(request) || locks).then(Fence::current).flatten()
}

impl PendingRequest {
    /// Marks the request for the master's refusal if its fence is raised, or its call is stopped.
    pub fn apply_fence(&mut self, fencing: &Fencing) {
        self.request.fenced |= self.fence.as_ref().is_some_and(Fence::is_raised);
        self.request.fenced |= self.is_stopped(&fencing.fences.holders);
    }

    /// Whether the former holder learns of its refusal through a descriptor, so that other users of the file or
    /// directory are not concerned. A program makes sure of other changes by a sync.
    pub fn is_reported_by_fence(&self) -> bool {
        match change_in(&self.request) {
            Some(mutation::Op::Rename(_) | mutation::Op::Unlink(_)) => false,
            Some(mutation::Op::Create(create)) if !create.exclusive => self.request.fenced,
            _ => self.request.fenced && self.fence.as_ref().is_some_and(Fence::is_raised),
        }
    }

    fn is_stopped(&self, holders: &Holders) -> bool {
        self.call.as_ref().is_some_and(|call| holders.stops(call))
    }
}

impl SessionState {
    /// The session has expired. The next one asks for the locks that programs or buffered writes rely on.
    pub fn doubt_locks(&mut self, ended: EarlierSession) {
        if ended.session != 0 {
            self.fencing.predecessor = Some(ended);
        }

        // The master may have applied these, and granted the ranges to others with good right.
        let pending = self.requests.pending.values().filter_map(|pending| pending.request.op.as_ref());
        for op in pending.filter(|op| gives_up_locks(op)) {
            if let request::Op::Hold(v1::Hold { op: Some(unlock) }) = op {
                self.handles.reclaim.apply_unlock(unlock);
            }
        }

        self.reclaim_released();
        self.doubt_names();
    }

    /// The locks that a hello reclaims, and its predecessor. Locks in doubt go with the latter, so that the
    /// master checks them.
    pub fn locks_for_hello(&self) -> (Vec<v1::HeldLock>, Option<Predecessor>) {
        let mut held = self.handles.reclaim.locks();
        let locks = if self.identity.session == 0 { std::mem::take(&mut held) } else { Vec::new() };
        let predecessor = self.fencing.predecessor.map(|ended| Predecessor {
            session: ended.session,
            nonce: ended.nonce,
            locks,
        });
        (held, predecessor)
    }

    /// A new session has inherited the locks of the `kept` files, and no others.
    pub fn inherit_locks(&mut self, kept: &[u64]) {
        if self.fencing.predecessor.is_none() {
            return;
        }
        self.fencing.fences.retain(|ino| self.handles.reclaim.is_open(ino.get()));

        let locked: BTreeSet<u64> = self.handles.reclaim.locks().iter().map(|lock| lock.ino).collect();
        for ino in locked.difference(&kept.iter().copied().collect()) {
            if !defect::has(Defect::LostLockUnfenced) {
                // In WAL mode the locks on `-shm` protect the database.
                let database = self.fencing.database_of(*ino);
                database.into_iter().chain([*ino]).for_each(|file| self.fence_file(file));
            }
            self.handles.reclaim.drop_locks_on(*ino);
            self.fencing.deferred_unlocks.remove(ino);
        }

        self.fencing.fences.attention.notify_one();
        // It lets the master release the dormant session.
        self.keep_alive.request();
    }

    fn fence_file(&mut self, ino: u64) {
        let fencing = &mut self.fencing;
        fencing.released.remove(&ino);

        // An owner whose unlock is waiting may have closed the file already.
        let deferred = fencing.deferred_unlocks.get(&ino).into_iter().flat_map(|each| &each.unlocks);
        let pending = self.requests.pending.values().filter_map(|pending| match &pending.request.op {
            Some(request::Op::Hold(hold)) => hold.op.as_ref(),
            _ => None,
        });
        let closers = deferred.chain(pending).filter_map(|op| match op {
            hold::Op::ReleaseLocks(release) if release.ino == ino => Some(release.owner),
            _ => None,
        });
        let closers: BTreeSet<u64> = closers.collect();
        for held in self.handles.reclaim.locks_on(ino).iter().filter(|held| !closers.contains(&held.owner)) {
            let v1::HeldLock { owner, start, end, r#type, pid, .. } = *held;
            fencing.former_holders.entry(ino).or_default().insert(owner, pid);
            fencing.lost_ranges.set_lock(&Lock { ino, owner, start, end, r#type, pid, wait: false });
            fencing.fences.holders.lose_file(InodeNo(ino), owner);
        }

        let journals = fencing.journals.remove(&ino).unwrap_or_default();
        let is_in_use = |journal: &InodeNo| {
            self.handles.reclaim.is_open(journal.get()) || self.async_meta.tracker.touches(journal.get())
        };
        for file in journals.into_values().filter(is_in_use).chain([InodeNo(ino)]) {
            self.leasing.leases.mark_lock_lost(file);
            fencing.fences.raise(file);
        }

        self.stop_holders();
    }

    /// After a loss: keeps the requests and the buffered data of the stopped calls from taking effect.
    fn stop_holders(&mut self) {
        let fencing = &self.fencing;
        // A file stays open until its data is committed.
        let mut files = fencing.fences.holders.stopped_files();
        files.retain(|ino| self.handles.reclaim.is_open(ino.get()));
        for ino in &files {
            self.leasing.leases.mark_lost(*ino);
            self.leasing.leases.mark_lock_lost(*ino);
        }

        let unanswered = self.requests.pending.values_mut().map(|pending| &mut **pending);
        for pending in unanswered.chain(self.async_meta.queue.iter_mut()) {
            pending.apply_fence(fencing);
            if let Some(mutation::Op::Commit(commit)) = change_in(&pending.request)
                && !commit.slices.is_empty()
                && !pending.sent
                && pending.request.earlier.is_empty()
            {
                pending.request.fenced |= files.contains(&InodeNo(commit.ino));
            }
        }
        fencing.fences.attention.notify_one();
    }

    /// An acknowledged operation has failed. If its program is stopped, that program learns of it anyway, and
    /// the changes of others must not fail in its place.
    pub fn spare_bystanders(&mut self, pending: &PendingRequest) {
        if let Some((change, made)) = change_in(&pending.request).zip(pending.request.behind.as_ref())
            && pending.is_stopped(&self.fencing.fences.holders)
        {
            let (touched, _) = tracker::touched(change, made);
            self.async_meta.tracker.deferred_errors.leave_to_syncs(&touched);
        }
    }
}

impl Session {
    pub(crate) fn fences(&self) -> Arc<Fences> {
        Arc::clone(&self.shared.state().fencing.fences)
    }

    /// The owners that have lost locks on a file and have not closed it, each with its process.
    pub(crate) fn former_holders(&self, ino: InodeNo) -> BTreeMap<u64, u32> {
        self.shared.state().fencing.former_holders.get(&ino.get()).cloned().unwrap_or_default()
    }

    pub(crate) fn files_with_former_holders(&self) -> Vec<InodeNo> {
        self.shared.state().fencing.former_holders.keys().copied().map(InodeNo).collect()
    }

    pub(crate) fn forget_former_holder(&self, ino: InodeNo, owner: u64) {
        let fencing = &mut self.shared.state().fencing;
        fencing.lost_ranges.release_locks(ino.get(), owner);
        if let Some(holders) = fencing.former_holders.get_mut(&ino.get()) {
            holders.remove(&owner);
        }
    }

    /// An owner unlocks a range of a file with lost locks. Once it has none left, it may change other files.
    pub(crate) fn unlock_lost(&self, range: &Lock) {
        let fencing = &mut self.shared.state().fencing;
        fencing.lost_ranges.set_lock(range);
        if !fencing.lost_ranges.has_locks(range.ino, range.owner) {
            fencing.fences.holders.release_file(InodeNo(range.ino), Some(range.owner));
        }
    }

    /// Forgets who has taken the locks that were released.
    pub(crate) fn forget_owners(&self) {
        let state = self.shared.state();
        state.fencing.fences.holders.forget_owners(|ino, owner| state.may_have_locks(ino.get(), owner));
    }

    /// All locks that this client holds.
    pub(crate) fn held_locks(&self) -> Vec<v1::HeldLock> {
        self.shared.state().handles.reclaim.locks()
    }

    /// Whether a program holds locks on this file, or on any, or thinks that it does.
    pub(crate) fn relies_on_locks(&self, ino: Option<InodeNo>) -> bool {
        let state = self.shared.state();
        let former = &state.fencing.former_holders;
        match ino.map(InodeNo::get) {
            Some(ino) => state.handles.has_locks_on(ino) || former.contains_key(&ino),
            None => state.handles.reclaim.has_any_locks() || !former.is_empty(),
        }
    }

    /// The locked database whose `-shm` a file is, and its `-wal`. SQLite opens those first.
    pub(crate) fn files_of_index(&self, ino: InodeNo) -> Option<[InodeNo; 2]> {
        let state = self.shared.state();
        let mut attached = state.fencing.journals.iter();
        let (database, journals) = attached.find(|(_, journals)| journals.get("-shm") == Some(&ino))?;
        Some([InodeNo(*database), *journals.get("-wal")?])
    }

    /// From now on a journal is fenced together with its database.
    pub(crate) fn attach_journal(&self, database: InodeNo, suffix: &str, journal: InodeNo) {
        let journal =
            takeover::Journal { database: database.get(), suffix: suffix.to_owned(), ino: journal.get() };
        self.shared.state().fencing.attach(journal);
    }
}
