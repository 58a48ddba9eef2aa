//! Names as locks. A *bid* is an operation that adds a name only if it does not exist: `O_EXCL`, `mkdir`,
//! `link`, `symlink`, `RENAME_NOREPLACE`. It returns early under the directory's lease. If that lease is lost
//! before the masters have the bid, another client can take the same name, and may have removed it again by
//! the time the bid is replayed.
//!
//! ```text
//!  the lease is lost ──▶ in doubt ──▶ probed ──┬─ another client has the name ─────────────▶ lost
//!                                (nothing else ├─ another client has removed some name
//!                                 is sent)     │  there, and the program still has its own ─▶ lost
//!                                              └─ otherwise ───────────────────────────────▶ replayed
//! ```
//!
//! The masters do not remember which names were removed. But a directory's *turnover*, its version minus its
//! number of entries, stays the same when a name is added, and rises by two when one is removed.

use super::calls::{Call, Process, Purpose};
use super::fence::{Fences, holder_is_stopped};
use super::holders::LockKey;
use crate::session::Session;
use crate::session::classify::change_in;
use crate::session::requests::PendingRequest;
use crate::session::state::SessionState;
use bytes::Bytes;
use dfs_proto::operation::Effect;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Timestamp, answer::Body, mutation, query, request};
use dfs_proto::{FsResult, InodeNo};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// What a removal adds to the turnover of its directory.
const REMOVAL: u64 = 2;

fn turnover(dir: &Attr) -> u64 {
    dir.version.saturating_sub(dir.size)
}

/// What an operation adds to the turnover of each inode that it changes.
fn turnover_of(change: &mutation::Op, made: &v1::Behind) -> BTreeMap<InodeNo, u64> {
    let description = change.describe();
    let mut added: BTreeMap<_, u64> = description.changes.iter().map(|ino| (*ino, 1)).collect();
    for name in description.names() {
        let sum = added.entry(name.parent).or_insert(1);
        match name.effect {
            Effect::Remove => *sum += 1,
            Effect::Replace if made.replaced != 0 => {}
            Effect::Add | Effect::Replace => *sum = sum.saturating_sub(1),
        }
    }
    added
}

/// An acknowledged bid that the masters have not answered.
#[derive(Debug)]
struct Bid {
    call: Arc<Call>,
    cred: Cred,
    dir: InodeNo,
    name: Bytes,
    made: Option<Timestamp>,
    /// The directory's turnover is at least this, whichever of this client's operations have been applied.
    turnover: u64,
    /// The acknowledged call that has taken the name away again.
    release: Option<Arc<Call>>,
    /// What the name refers to now.
    found: Option<u64>,
    /// Chosen when the probes are answered.
    holder: Option<Process>,
}

impl Bid {
    /// `dir`: the directory as it is now. `is_own`: whether an unanswered operation concerns an inode.
    fn is_lost(&self, dir: Option<&Attr>, is_own: impl Fn(u64) -> bool) -> bool {
        if let Some(found) = self.found {
            return !is_own(found);
        }

        // After the release nothing is left to stop: the masters refuse what would overwrite newer work.
        let key = |time: Option<Timestamp>| time.map(|time| time.key());
        let has_foreign_removal =
            |dir: &Attr| key(dir.ctime) > key(self.made) && turnover(dir) >= self.turnover + REMOVAL;
        // In a directory that was removed, the replay fails with the true cause.
        self.release.is_none() && dir.is_some_and(|dir| dir.nlink > 0 && has_foreign_removal(dir))
    }

    fn lock(&self) -> LockKey {
        LockKey::Name { dir: self.dir, name: self.name.clone() }
    }
}

/// Who relies on a name. In a script, `mkdir` or `ln` has ended, and has left the lock to the shell.
fn holder_of(bid: &Call, release: Option<&Call>) -> Option<Process> {
    let program = &bid.program;
    let holds = |process: &Process| match release {
        Some(release) => release.program.descends_from(process),
        None => !(program.has_ended)(process),
    };
    let Some(depth) = program.lineage.iter().position(holds) else { return program.lineage.last().copied() };

    // If the shell has ended too, this may be a service that runs many jobs, and must not be stopped for good.
    let holder = program.lineage[depth];
    Some(Process { is_shared: holder.is_shared || depth > 1, ..holder })
}

/// The holders of bids, by the numbers of their calls.
fn holders_of(bids: &[BidAndRelease]) -> HashMap<u64, Process> {
    let holder = |(bid, release): &BidAndRelease| Some((bid.number, holder_of(bid, release.as_deref())?));
    bids.iter().filter_map(holder).collect()
}

#[derive(Clone, Copy, Debug)]
enum Probe {
    Dir(InodeNo),
    /// The name of the bid whose call has this number.
    Name(u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Certain,
    /// A lease was revoked while operations wait for data. They are probed when that data is committed.
    Waiting,
    Probing,
}

type BidAndRelease = (Arc<Call>, Option<Arc<Call>>);

/// The bids in doubt.
#[derive(Debug, Default)]
pub(super) struct Bids {
    stage: Stage,
    /// By the numbers of their calls.
    doubted: BTreeMap<u64, Bid>,
    /// The unanswered probes, by sequence number.
    probes: HashMap<u64, Probe>,
    dirs: HashMap<InodeNo, Attr>,
}

/// The bids among the acknowledged operations, which are given in their order.
fn bids_in<'p>(operations: impl Iterator<Item = &'p PendingRequest>) -> BTreeMap<u64, Bid> {
    let mut bids = BTreeMap::new();
    let mut held = HashMap::new();
    // By directory: what the operations so far have added to its turnover.
    let mut own_turnover = HashMap::<InodeNo, u64>::new();

    for pending in operations {
        let Some(change) = change_in(&pending.request) else { continue };
        let made = pending.request.behind.unwrap_or_default();
        for name in change.describe().names() {
            let added = own_turnover.get(&name.parent).copied().unwrap_or(0);
            match (&pending.call, name.effect) {
                (Some(call), Effect::Remove) => {
                    let released = held.remove(&(name.parent, name.name)).and_then(|at| bids.get_mut(&at));
                    if let Some(Bid { release, .. }) = released {
                        *release = Some(Arc::clone(call));
                    }
                }
                (Some(call), _) if call.purpose == Purpose::Bid => {
                    held.insert((name.parent, name.name), call.number);
                    let bid = Bid {
                        call: Arc::clone(call),
                        cred: pending.request.cred.clone().unwrap_or_default(),
                        dir: name.parent,
                        name: name.name.clone(),
                        made: made.made,
                        turnover: call.turnover.get().map_or(0, |before| before.saturating_sub(added)),
                        release: None,
                        found: None,
                        holder: None,
                    };
                    bids.insert(call.number, bid);
                }
                _ => {}
            }
        }

        for (dir, added) in turnover_of(change, &made) {
            *own_turnover.entry(dir).or_default() += added;
        }
    }
    bids
}

impl SessionState {
    /// Asks the masters what has become of the names of all unanswered bids.
    pub(super) fn doubt_names(&mut self) {
        for seq in std::mem::take(&mut self.fencing.bids.probes).into_keys() {
            self.remove(seq, &mut 0);
        }

        let unanswered = self.requests.pending.values().map(|pending| &**pending);
        let mut operations: Vec<&PendingRequest> =
            unanswered.chain(self.async_meta.queue.iter_mut().map(|pending| &*pending)).collect();
        operations.retain(|pending| pending.pending_op.is_some());
        operations.sort_by_key(|pending| pending.place);

        let mut bids = Bids { doubted: bids_in(operations.into_iter()), ..Bids::default() };
        for bid in bids.doubted.values() {
            let lookup = v1::Lookup { parent: bid.dir.get(), name: bid.name.clone() };
            let seq = self.probe(&bid.cred, query::Op::Lookup(lookup));
            bids.probes.insert(seq, Probe::Name(bid.call.number));
            bids.stage = Stage::Probing;
        }

        let dirs: BTreeMap<_, _> = bids.doubted.values().map(|bid| (bid.dir, &bid.cred)).collect();
        for (dir, cred) in dirs {
            let seq = self.probe(cred, query::Op::GetAttr(v1::GetAttr { ino: dir.get(), generation: 0 }));
            bids.probes.insert(seq, Probe::Dir(dir));
        }
        self.fencing.bids = bids;
    }

    fn probe(&mut self, cred: &Cred, query: query::Op) -> u64 {
        self.submit(cred, request::Op::Query(v1::Query { op: Some(query) }), None, None, false)
    }

    /// A lease was revoked. Queued operations may have relied on it.
    pub fn doubt_queued_names(&mut self) {
        if self.fencing.bids.stage == Stage::Certain && !self.async_meta.queue.is_empty() {
            self.fencing.bids.stage = Stage::Waiting;
        }
    }

    /// While names are in doubt: how many of the unsent requests may be sent. Those are moved to the front.
    pub fn limit_to_probes(&mut self) -> Option<usize> {
        let is_ordered_or_commit = |seq: &u64| {
            let request = self.requests.pending.get(seq).map(|pending| &pending.request);
            request.is_some_and(|request| {
                request.behind.is_some() || matches!(change_in(request), Some(mutation::Op::Commit(_)))
            })
        };
        if self.fencing.bids.stage == Stage::Waiting && self.requests.unsent.iter().any(is_ordered_or_commit)
        {
            self.doubt_names();
        }
        if self.fencing.bids.stage != Stage::Probing {
            return None;
        }

        let is_probe = |seq: &u64| self.fencing.bids.probes.contains_key(seq);
        self.requests.unsent.make_contiguous().sort_by_key(|seq| !is_probe(seq));
        Some(self.requests.unsent.iter().take_while(|seq| is_probe(seq)).count())
    }

    /// Takes from an answer what concerns bids. Call it before the failure of an operation is recorded.
    pub fn record_for_bids(&mut self, pending: &PendingRequest, result: &FsResult<Body>) {
        let bids = &mut self.fencing.bids;
        if bids.doubted.is_empty() {
            return;
        }

        if let Some(probe) = bids.probes.remove(&pending.request.seq) {
            let attr = if let Ok(Body::Entry(entry)) = result { entry.attr } else { None };
            match probe {
                Probe::Dir(dir) => bids.dirs.extend(attr.map(|attr| (dir, attr))),
                Probe::Name(number) => {
                    bids.doubted.entry(number).and_modify(|bid| bid.found = attr.map(|attr| attr.ino));
                }
            }
            if bids.probes.is_empty() {
                self.fencing.fences.attention.notify_one();
            }
            return;
        }

        let Some(bid) = pending.call.as_ref().and_then(|call| bids.doubted.remove(&call.number)) else {
            return;
        };
        match result {
            Ok(_) => self.fencing.fences.holders.confirm_name(&bid.call),
            // Another client has taken the name since the probe.
            Err(error) if matches!(error.code, ErrorCode::ErrorExists | ErrorCode::ErrorConflict) => {
                self.lose_name(&bid);
                self.stop_holders();
            }
            Err(_) => {}
        }
    }

    fn lose_name(&self, bid: &Bid) {
        if let Some(holder) = bid.holder {
            let holders = &self.fencing.fences.holders;
            holders.lose_name(bid.lock(), &bid.call, holder, bid.release.as_deref());
        }
    }

    /// The calls of the bids and of their releases, once all probes are answered.
    fn probed_bids(&self) -> Option<Vec<BidAndRelease>> {
        let bids = &self.fencing.bids;
        let calls = |bid: &Bid| (Arc::clone(&bid.call), bid.release.clone());
        (bids.stage == Stage::Probing && bids.probes.is_empty())
            .then(|| bids.doubted.values().map(calls).collect())
    }

    /// Decides which bids are lost, and lets the session send again. `holders`: by the number of the call.
    fn decide_bids(&mut self, holders: &HashMap<u64, Process>) {
        let bids = &mut self.fencing.bids;
        // The session may have expired again.
        if !bids.probes.is_empty() {
            return;
        }
        bids.stage = Stage::Certain;
        for (number, bid) in &mut bids.doubted {
            bid.holder = holders.get(number).copied();
        }

        let bids = &self.fencing.bids;
        let is_own = |ino| self.async_meta.tracker.touches(ino);
        for bid in bids.doubted.values() {
            // A bid under a lost one is refused anyway.
            let is_stopped = self.fencing.fences.holders.stops(&bid.call);
            if !is_stopped && bid.is_lost(bids.dirs.get(&bid.dir), is_own) {
                self.lose_name(bid);
            }
        }
        self.stop_holders();
    }
}

impl Fences {
    /// Call it before the current call adds a name to a directory that has the attributes `attr`.
    ///
    /// # Errors
    /// Its program has lost a lock.
    pub fn before_adding(
        &self,
        dir: InodeNo,
        name: &[u8],
        attr: impl FnOnce() -> Option<Attr>,
    ) -> FsResult<()> {
        let Some(call) = Call::current() else { return Ok(()) };
        if call.purpose == Purpose::Bid {
            self.holders.bid_again(&call, dir, name);
            call.turnover.get_or_init(|| attr().as_ref().map_or(0, turnover));
        }
        if self.holders.stops(&call) { Err(holder_is_stopped()) } else { Ok(()) }
    }

    /// The same before it removes a name.
    ///
    /// # Errors
    /// Its program has lost a lock. If that was this name, the program may then go on.
    pub fn before_removing(&self, dir: InodeNo, name: &[u8]) -> FsResult<()> {
        let Some(call) = Call::current().filter(|call| self.holders.stops(call)) else { return Ok(()) };
        self.holders.release_name(&call, dir, name);
        Err(holder_is_stopped())
    }

    /// The name may have been lost while its removal waited.
    pub fn after_failed_removal(&self, dir: InodeNo, name: &[u8]) {
        if let Some(call) = Call::current() {
            self.holders.release_name(&call, dir, name);
        }
    }
}

impl Session {
    /// Ends the doubt about bids, if their probes are answered.
    pub(crate) fn decide_bids(&self) {
        let Some(calls) = self.shared.state().probed_bids() else { return };
        let holders = holders_of(&calls);
        self.shared.state().decide_bids(&holders);
        self.shared.wake();
    }
}

#[cfg(test)]
#[path = "names_tests.rs"]
mod tests;
