//! Released ranges: locks that programs gave up while the writes under them were still buffered.
//!
//! That is safe under the write lease, which makes the next holder wait for the writes. If the lease is lost,
//! the session holds those ranges again under an owner of its own, and *defers* the file's unlocks until the
//! lease is back. If another client wants such a lock for too long, the file is fenced instead.

use crate::session::Session;
use crate::session::classify::{gives_up_locks, locks_of};
use crate::session::state::SessionState;
use dfs_proto::v1::lock::Type;
use dfs_proto::v1::{self, Cred, Lock, hold, request};
use dfs_proto::{InodeNo, limits};
use std::time::Duration;
use tokio::time::Instant;

/// Beyond this many released ranges of a file, one range covers them all.
const RELEASED_MAX: usize = 16;
/// How long deferred unlocks may delay another client.
const DEFERRAL_MAX: Duration = Duration::from_millis(limits::RECALL_MS);
/// How long the return of a revoked lease waits for the locks on released ranges.
const RETAKE_WAIT: Duration = Duration::from_secs(2);

/// The deferred unlocks of one file.
#[derive(Debug)]
pub(super) struct Deferred {
    pub unlocks: Vec<hold::Op>,
    since: Instant,
    /// Another client has asked for a lock on the file, and chunk daemons are available.
    is_wanted: bool,
}

impl SessionState {
    /// Remembers the parts of an owner's locks that a request is about to release or downgrade.
    pub(super) fn remember_released(&mut self, request: &Lock) {
        for held in self.handles.reclaim.restore(request) {
            let range = Lock { owner: limits::BUFFERED_WRITES_OWNER, pid: 0, ..held };
            if range.r#type() == Type::Unlock || range.r#type == request.r#type {
                continue;
            }

            let ranges = self.fencing.released.entry(request.ino).or_default();
            if ranges.contains(&range) {
                continue;
            }
            let range = if ranges.len() < RELEASED_MAX { range } else { ranges.drain(..).fold(range, hull) };
            ranges.push(range);
            // A later lock replaces an earlier one, so the exclusive ones come last.
            ranges.sort_by_key(|range| range.r#type() == Type::Write);
        }
    }

    /// A write lease was returned. Unless it was lost, everything under it is committed.
    pub fn forget_released_after_flush(&mut self, ino: InodeNo) {
        if self.leasing.leases.lost_at(ino).is_none() {
            self.fencing.released.remove(&ino.get());
        }
    }

    /// The session has expired: adds all released ranges to the locks that the next one asks for.
    pub(super) fn reclaim_released(&mut self) {
        for (ino, ranges) in self.fencing.released.clone() {
            ranges.iter().for_each(|range| self.handles.reclaim.set_lock(range));
            self.defer_unlock(ino, release_buffered(ino));
        }
    }

    /// The released ranges of a file that no lock of this client is certain to cover.
    pub(super) fn exposed_ranges(&self, ino: u64) -> Vec<Lock> {
        let mut pending = self.requests.pending.values().filter_map(|pending| pending.request.op.as_ref());
        let is_unlocking = pending.any(|op| gives_up_locks(op) && locks_of(op) == Some(ino));
        let held = if is_unlocking { Vec::new() } else { self.handles.reclaim.locks_on(ino) };

        let is_covered = |range: &Lock| {
            held.iter().any(|held| {
                let is_as_strong = held.r#type() == Type::Write || range.r#type() == Type::Read;
                is_as_strong && held.start <= range.start && range.end <= held.end
            })
        };
        self.fencing
            .released
            .get(&ino)
            .into_iter()
            .flatten()
            .filter(|range| !is_covered(range))
            .copied()
            .collect()
    }

    fn defer_unlock(&mut self, ino: u64, unlock: hold::Op) {
        let first = || Deferred { unlocks: Vec::new(), since: Instant::now(), is_wanted: false };
        let deferred = self.fencing.deferred_unlocks.entry(ino).or_insert_with(first);
        if !deferred.unlocks.contains(&unlock) {
            deferred.unlocks.push(unlock);
        }
        self.fencing.fences.attention.notify_one();
    }

    /// Other clients wait for locks on these files, or were refused some.
    pub fn locks_are_wanted(&mut self, inos: &[u64]) {
        for (ino, deferred) in &mut self.fencing.deferred_unlocks {
            deferred.is_wanted = inos.contains(ino);
        }
    }

    pub(super) fn send_deferred_unlocks(&mut self, buffers_unleased: impl Fn(InodeNo) -> bool, now: Instant) {
        if self.identity.session == 0 {
            return;
        }

        let is_overdue = |deferred: &Deferred| deferred.is_wanted && now >= deferred.since + DEFERRAL_MAX;
        let files: Vec<_> =
            self.fencing.deferred_unlocks.iter().map(|(ino, each)| (*ino, is_overdue(each))).collect();
        for (ino, is_overdue) in files {
            if buffers_unleased(InodeNo(ino)) || self.async_meta.tracker.touches(ino) {
                if !is_overdue {
                    continue;
                }
                self.fence_file(ino);
            }
            for unlock in self.fencing.deferred_unlocks.remove(&ino).into_iter().flat_map(|each| each.unlocks)
            {
                self.submit_hold(unlock);
            }
        }
    }
}

fn release_buffered(ino: u64) -> hold::Op {
    hold::Op::ReleaseLocks(v1::ReleaseLocks { ino, owner: limits::BUFFERED_WRITES_OWNER })
}

fn hull(one: Lock, other: Lock) -> Lock {
    let stronger = if one.r#type() == Type::Write { one } else { other };
    Lock { start: one.start.min(other.start), end: one.end.max(other.end), ..stronger }
}

impl Session {
    /// Call this before a lock is released or downgraded. `buffers`: the file has data that is not durable.
    pub(crate) fn before_release(&self, request: &Lock, buffers: bool) {
        let mut state = self.shared.state();
        if buffers || state.async_meta.tracker.touches(request.ino) {
            state.remember_released(request);
        } else {
            state.fencing.released.remove(&request.ino);
        }
    }

    /// Forgets the released ranges of files whose changes have become durable.
    pub(crate) fn forget_released(&self, buffers: impl Fn(InodeNo) -> bool) {
        let state = &mut *self.shared.state();
        state
            .fencing
            .released
            .retain(|ino, _| buffers(InodeNo(*ino)) || state.async_meta.tracker.touches(*ino));
    }

    /// A revoked lease is about to be returned: locks the file's released ranges again, or else fences it.
    pub(crate) async fn retake_released(&self, ino: InodeNo) {
        let ranges = self.shared.state().exposed_ranges(ino.get());
        if ranges.is_empty() {
            return;
        }

        let retake = async {
            for range in ranges {
                let op = request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(range)) });
                self.ask_before_commit(&Cred::default(), op, ino).await.result.ok()?;
            }
            Some(())
        };
        let is_held = matches!(tokio::time::timeout(RETAKE_WAIT, retake).await, Ok(Some(())));

        let mut state = self.shared.state();
        state.defer_unlock(ino.get(), release_buffered(ino.get()));
        if !is_held {
            state.fence_file(ino.get());
        }
    }

    pub(crate) fn defer_unlock(&self, ino: InodeNo, unlock: hold::Op) {
        self.shared.state().defer_unlock(ino.get(), unlock);
    }

    pub(crate) fn defers_unlocks(&self, ino: InodeNo) -> bool {
        self.shared.state().fencing.deferred_unlocks.contains_key(&ino.get())
    }

    /// Sends the deferred unlocks that need not or may not wait any longer. Returns whether there were any.
    pub(crate) fn send_deferred_unlocks(&self, buffers_unleased: impl Fn(InodeNo) -> bool) -> bool {
        let defers = self.shared.state().fencing.defers_unlocks();
        if defers {
            self.shared.state().send_deferred_unlocks(buffers_unleased, Instant::now());
            self.shared.wake();
        }
        defers
    }
}
