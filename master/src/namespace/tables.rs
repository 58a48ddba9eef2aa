//! The session tables: sessions, leases, open files and locks, and the operations that span several of them.

use super::dormancy::DormantSessions;
use super::leases::getattr_callbacks::GetattrCallbacks;
use super::leases::hint_queue::HintQueue;
use super::leases::shared_directories::SharedDirectories;
use super::leases::table::{Actions, Asserted, ClaimId, Intent, Kind, LeaseHints, LeaseTable, Recall};
use super::locks::Locks;
use super::locks::table::Lock;
use super::mutations::name_queue::NameQueue;
use super::opens::{Access, OpenTable, Ticket};
use super::sessions::Session;
use crate::state::lease_hints::HintBuckets;
use dfs_proto::v1::{self, SessionRow};
use dfs_proto::{ChunkId, InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// The most leases of all sessions together: at [`BYTES_PER_LEASE`] this is 320 MB.
///
/// [`BYTES_PER_LEASE`]: crate::namespace::leases::table::BYTES_PER_LEASE
const LEASES_MAX: usize = 2_000_000;

/// The tables of what sessions hold, all behind the one mutex that `Namespace::tables` takes.
///
/// One lock covers them because a grant, a recall or the end of a session changes several tables atomically.
/// It is never held across an await. No method takes another lock: waiters are woken through channels.
pub(crate) struct SessionTables {
    pub sessions: BTreeMap<SessionId, Session>,
    pub leases: LeaseTable,
    pub shared: SharedDirectories,
    /// Wakes the tasks whose claims have not passed yet.
    claimants: BTreeMap<ClaimId, oneshot::Sender<()>>,
    pub hints: HintQueue,
    pub callbacks: GetattrCallbacks,
    pub names: NameQueue,
    pub opens: OpenTable,
    pub locks: Locks,
    pub dormant: DormantSessions,
    /// Sessions from before the election that have not reclaimed their state yet.
    unclaimed: BTreeSet<SessionId>,
    /// Creates whose stream broke before their response, and when.
    abandoned: VecDeque<(Ticket, Duration)>,
    /// Inodes for which ended sessions have prepared commits, by the chunk whose seal decides their contents.
    undecided: BTreeMap<ChunkId, Vec<InodeNo>>,
}

impl SessionTables {
    /// At an election: the sessions that exist, seen just now.
    pub fn new(
        sessions: Vec<(SessionId, SessionRow)>,
        leased: BTreeMap<SessionId, LeaseHints>,
        now: Duration,
    ) -> Self {
        let unclaimed = sessions.iter().map(|(id, _)| *id).collect();
        let sessions = sessions.into_iter().map(|(id, row)| (id, Session::new(row, now))).collect();
        Self {
            sessions,
            leases: LeaseTable::new(LEASES_MAX, leased),
            shared: SharedDirectories::default(),
            claimants: BTreeMap::new(),
            hints: HintQueue::default(),
            callbacks: GetattrCallbacks::default(),
            names: NameQueue::default(),
            opens: OpenTable::default(),
            locks: Locks::new(),
            dormant: DormantSessions::default(),
            unclaimed,
            abandoned: VecDeque::new(),
            undecided: BTreeMap::new(),
        }
    }

    /// Attaches a stream to a session. Returns the stream's generation, and a receiver that signals its
    /// replacement. None: the session is unknown, fenced or being closed.
    pub fn attach(&mut self, id: SessionId, now: Duration) -> Option<(u64, watch::Receiver<u64>)> {
        self.sessions.get(&id).filter(|session| session.is_attachable())?;
        // The old stream cannot deliver the results that it waits for. The client resends those requests.
        self.leases.end_waiting(id, now);

        // Dispatch first: a `Take` of another session that has just passed is no longer a claim, and its task
        // must still be woken.
        self.dispatch();
        self.end_claimants();

        let session = self.sessions.get_mut(&id)?;
        session.seen = now;
        session.attached = true;
        session.recalls.clear();
        session.revoked.clear();
        session.asks.clear();
        session.surplus = 0;

        // Callbacks to the old stream are not resent. The waiting queries read again.
        self.callbacks.cancel(id);
        session.generation.send_modify(|generation| *generation += 1);

        let generation = session.generation.subscribe();
        let number = *generation.borrow();
        Some((number, generation))
    }

    /// The stream ended.
    pub fn detach(&mut self, id: SessionId, generation: u64) {
        if let Some(session) = self.sessions.get_mut(&id)
            && *session.generation.borrow() == generation
        {
            session.attached = false;
        }
    }

    /// Whether a stream still serves its session.
    pub fn serves(&self, id: SessionId, generation: u64) -> bool {
        self.sessions.get(&id).is_some_and(|session| *session.generation.borrow() == generation)
    }

    /// Records a sign of life, and counts its requests.
    pub fn record_activity(&mut self, id: SessionId, requests: usize, now: Duration) {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.fenced) {
            session.seen = session.seen.max(now);
            session.requests += requests as u64;
        }
    }

    /// Stops accepting anything from a session. It ends once its client can no longer assume that it holds
    /// anything. False: there is no such session.
    pub fn fence(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else { return false };
        if !session.fenced {
            session.fenced = true;
            session.generation.send_modify(|generation| *generation += 1);
            tracing::warn!(
                session = %id,
                client = session.row.client,
                "disconnecting a session: it did not return a lease, or was evicted or revoked"
            );
        }
        true
    }

    /// Ends an open or dormant session for good, the former as [`SessionTables::fence`] does. False: there is
    /// no such session.
    pub fn evict(&mut self, id: SessionId) -> bool {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.evicted = true;
        }
        self.fence(id) || self.dormant.release(id)
    }

    /// Ends the sessions whose identity has lost a root or a group, because their leases and caches rest on
    /// that. After any other change, only the stream ends, and the next one gets the new rule.
    pub fn disconnect_outdated(&mut self, identities: &[v1::IdentityRow]) {
        let rows: BTreeMap<_, _> = identities.iter().map(|row| (row.id, row)).collect();

        let mut ended = Vec::new();
        for (id, session) in &mut self.sessions {
            let Some(row) = rows.get(&session.identity.0) else { continue };
            if id.get() < row.first_session {
                ended.push(*id);
            } else if session.rule_ms < row.changed_ms {
                session.rule_ms = row.changed_ms;
                session.attached = false;
                session.generation.send_modify(|generation| *generation += 1);
            }
        }

        for id in ended {
            self.evict(id);
        }
    }

    /// Whether this leader has never learned what a session holds.
    pub fn is_unclaimed(&self, id: SessionId) -> bool {
        self.unclaimed.contains(&id)
    }

    /// Replaces a session's opens, locks and leases with those that its client reclaims. True: no session is
    /// left to reclaim.
    pub fn assert_held(
        &mut self,
        id: SessionId,
        opens: impl IntoIterator<Item = (InodeNo, u32, Access)>,
        locks: &[(InodeNo, Lock)],
        leases: Option<Vec<Asserted>>,
        now: Duration,
    ) -> bool {
        let count = self.leases.count(id) + leases.as_ref().map_or(0, Vec::len);
        for_leases(count, || {
            self.opens.assert_held(id, opens);
            let granted = self.locks.table.assert_session(id, locks);
            self.locks.wake(granted);
            match leases {
                Some(leases) => self.leases.assert_leases(id, leases, now),
                None => self.leases.end_session(id, now),
            }
        });
        self.dispatch();
        self.claimed(id)
    }

    /// Stops waiting for this session's reclaim. True: no session is left to reclaim.
    pub fn claimed(&mut self, id: SessionId) -> bool {
        self.unclaimed.remove(&id);
        self.unclaimed.is_empty()
    }

    /// Bars the session from attaching, and ends its stream. False: it was already closing.
    pub fn begin_closing(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.closing) else {
            return false;
        };
        session.closing = true;
        session.generation.send_modify(|generation| *generation += 1);
        true
    }

    /// As [`SessionTables::begin_closing`], but None if the session has shown a sign of life since `before`.
    pub fn begin_expiring(&mut self, id: SessionId, before: Duration) -> Option<bool> {
        self.sessions.get(&id).filter(|session| session.seen < before)?;
        Some(self.begin_closing(id))
    }

    /// Releases everything that a session held, after Raft has closed it. True: no session is left to
    /// reclaim.
    pub fn end_session(&mut self, id: SessionId, now: Duration) -> bool {
        if self.sessions.remove(&id).is_some_and(|session| session.evicted) {
            // The eviction may have come while its record was being logged.
            self.dormant.release(id);
        }
        for_leases(self.leases.count(id), || self.leases.end_session(id, now));
        self.hints.notes.retain(|(session, ..)| *session != id);
        self.callbacks.cancel(id);
        self.dispatch();
        self.end_claimants();
        self.opens.end_session(id);
        let granted = self.locks.table.release_session(id);
        self.locks.wake(granted);
        self.claimed(id)
    }

    /// Hides inodes until their chunk is sealed: a session's prepared commits for them may be durable.
    pub fn hide(&mut self, chunk: ChunkId, inos: Vec<InodeNo>) {
        self.leases.undecided(&inos);
        self.undecided.insert(chunk, inos);
    }

    /// Whether inodes are hidden until a chunk is sealed.
    #[must_use]
    pub fn hides(&self, chunk: ChunkId) -> bool {
        self.undecided.contains_key(&chunk)
    }

    /// Reveals the inodes that waited for this chunk's seal.
    pub fn show(&mut self, chunk: ChunkId, now: Duration) {
        if let Some(inos) = self.undecided.remove(&chunk) {
            self.leases.decided(&inos, now);
            self.dispatch();
        }
    }

    /// Whether a file's locks may be delegated to a session. Any other session that wants a lock claims the
    /// file first.
    #[must_use]
    pub fn may_delegate_locks(&self, ino: InodeNo, session: SessionId) -> bool {
        self.leases.writer(ino) == Some(session)
            && self.locks.table.is_uncontended(ino, session)
            && self.dormant.have_no_locks_on(ino)
    }

    /// Records a Create with `open` that lost its stream before its response. It may still be applied, and
    /// its client may resend it. So no orphan that it could refer to is freed until `release_abandoned`.
    pub fn abandon(&mut self, ticket: Ticket, now: Duration) {
        self.abandoned.push_back((ticket, now));
    }

    /// Forgets Creates abandoned before `before`.
    pub fn release_abandoned(&mut self, before: Duration) {
        while let Some((ticket, _)) = self.abandoned.front().filter(|(_, since)| *since < before).copied() {
            self.abandoned.pop_front();
            self.opens.created(ticket);
        }
    }
}

/// Leases, name locks and their waiters.
impl SessionTables {
    /// Makes a claim. None: it has passed already.
    pub fn claim(
        &mut self,
        session: SessionId,
        intent: Intent,
        inos: Vec<InodeNo>,
        now: Duration,
    ) -> (ClaimId, Option<oneshot::Receiver<()>>) {
        let claim = self.leases.claim(session, intent, inos, now);
        self.await_claim(claim)
    }

    /// As [`Self::claim`], for a claim that the lease table has just registered.
    pub fn await_claim(&mut self, (id, passed): (ClaimId, bool)) -> (ClaimId, Option<oneshot::Receiver<()>>) {
        let waiting = (!passed).then(|| {
            let (sender, waiting) = oneshot::channel();
            self.claimants.insert(id, sender);
            waiting
        });
        self.dispatch();
        (id, waiting)
    }

    /// A change has ended, or a claim is given up.
    pub fn end_claim(&mut self, id: ClaimId, now: Duration) {
        self.claimants.remove(&id);
        self.leases.end(id, now);
        self.dispatch();
    }

    /// Fails the tasks that wait for cancelled claims.
    fn end_claimants(&mut self) {
        let leases = &self.leases;
        self.claimants.retain(|id, _| leases.is_claim(*id));
    }

    /// Carries out what the lease table decided.
    pub fn dispatch(&mut self) {
        let Actions { passed, recalls, notes } = self.leases.take_actions();
        for id in passed {
            if let Some(sender) = self.claimants.remove(&id) {
                // A cancelled waiter ends its change itself. If it took a lease, its client omits that lease
                // when it reclaims.
                let _gone = sender.send(());
            }
        }

        for recall in recalls {
            if let Some(session) = self.sessions.get_mut(&recall.session) {
                session.recalls.push(recall);
                session.wake.notify_one();
            }
        }

        let noting = &self.hints.noting;
        self.hints.notes.extend(notes.into_iter().filter(|note| !noting.contains(note)));
        if !self.hints.notes.is_empty() {
            self.hints.hints_wanted.notify_one();
        }
    }

    /// Scans this many leases and returns the hints for the log to remove; [`SessionTables::noted`] follows.
    /// None: the scan is complete.
    pub fn take_unused_hints(&mut self, leases: usize) -> Option<Vec<(SessionId, Kind, u32)>> {
        self.hints.forgetting = self.leases.take_unused(leases)?;
        Some(self.hints.forgetting.clone())
    }

    /// Restores the hints of the `kept` buckets, which the log will not remove. Otherwise the leader would
    /// lose track of them and could never remove them. Returns the other hints.
    pub fn keep_hints(&mut self, kept: &HintBuckets, now: Duration) -> Vec<(SessionId, Kind, u32)> {
        let all = std::mem::take(&mut self.hints.forgetting);
        let (kept, left): (Vec<_>, Vec<_>) = all.into_iter().partition(|(.., bucket)| kept.has(*bucket));
        for (session, kind, bucket) in kept {
            self.leases.record_hint(session, kind, bucket, now);
        }
        self.hints.forgetting = left;
        // Wake the creates that wait for the removal, because no command may follow.
        self.hints.commands_ended.send_modify(|times| *times += 1);
        self.dispatch();
        self.hints.forgetting.clone()
    }

    /// Finishes the hint command in flight. `done`: it was applied.
    pub fn noted(&mut self, done: bool, now: Duration) {
        for (session, kind, bucket) in std::mem::take(&mut self.hints.forgetting) {
            if !done {
                self.leases.record_hint(session, kind, bucket, now);
            }
        }

        for (session, kind, bucket) in std::mem::take(&mut self.hints.noting) {
            if done {
                self.leases.record_hint(session, kind, bucket, now);
            } else {
                self.hints.notes.insert((session, kind, bucket));
            }
        }

        self.hints.commands_ended.send_modify(|times| *times += 1);
        self.dispatch();
    }

    /// Sends a callback to the holder of its inode's write lease. None: no other session is known to hold it.
    pub fn ask(&mut self, session: SessionId, callback: v1::Ask) -> Option<oneshot::Receiver<v1::Told>> {
        let writer = self.leases.writer(InodeNo(callback.ino)).filter(|writer| *writer != session)?;
        self.call_back(writer, callback)
    }

    /// Numbers a callback and sends it to a session. None: the session has ended.
    pub fn call_back(&mut self, writer: SessionId, callback: v1::Ask) -> Option<oneshot::Receiver<v1::Told>> {
        let holder = self.sessions.get_mut(&writer)?;
        let ask = self.callbacks.next_number();
        holder.asks.push(v1::Ask { ask, ..callback });
        holder.wake.notify_one();
        Some(self.callbacks.expect(ask, writer))
    }

    /// Asks sessions to return leases when the table is nearly full.
    pub fn recall_surplus_leases(&mut self) {
        for (id, surplus) in self.leases.surplus() {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.surplus = surplus;
                session.wake.notify_one();
            }
        }
    }

    /// Takes the number of leases that a session must return.
    pub fn take_surplus(&mut self, session: SessionId) -> usize {
        self.sessions.get_mut(&session).map_or(0, |session| std::mem::take(&mut session.surplus))
    }

    /// Takes a session's pending getattr callbacks.
    pub fn take_asks(&mut self, session: SessionId) -> Vec<v1::Ask> {
        self.sessions.get_mut(&session).map_or_else(Vec::new, |session| std::mem::take(&mut session.asks))
    }

    /// Takes the inodes of a session's revoked leases.
    pub fn take_revoked(&mut self, session: SessionId) -> Vec<u64> {
        let revoked = self.sessions.get_mut(&session).map(|session| std::mem::take(&mut session.revoked));
        revoked.into_iter().flatten().map(InodeNo::get).collect()
    }

    /// Takes a session's pending recalls.
    pub fn take_recalls(&mut self, session: SessionId) -> Vec<Recall> {
        self.sessions.get_mut(&session).map_or_else(Vec::new, |session| std::mem::take(&mut session.recalls))
    }
}

/// Runs work on this many leases. Long work must not hold up Raft's heartbeats: the next leader would get the
/// same leases, and lose its majority too.
fn for_leases(count: usize, work: impl FnOnce()) {
    const PROMPT_MAX: usize = 4096;
    if count > PROMPT_MAX { crate::storage::cold_reads::long_read(work) } else { work() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::lease_hints::bucket_of;

    #[test]
    fn a_session_is_notified_of_a_lease_granted_when_another_reconnects() {
        let now = Duration::from_secs(100);
        let [comes_back, waits, holds] = [1, 2, 3].map(SessionId);
        let sessions = [comes_back, waits, holds].map(|id| (id, SessionRow::default()));
        let mut tables = SessionTables::new(sessions.to_vec(), BTreeMap::new(), now);
        let one = InodeNo(7);
        let other = InodeNo(8);

        for id in [comes_back, waits, holds] {
            tables.assert_held(id, [], &[], Some(Vec::new()), now);
            for kind in [Kind::Read, Kind::Write] {
                tables.leases.record_hint(id, kind, bucket_of(one), now);
            }
        }

        assert!(tables.claim(holds, Intent::Take(Kind::Write), vec![other], now).1.is_none());
        let (_, change) = tables.claim(comes_back, Intent::Change, vec![one, other], now);
        let (_, lease) = tables.claim(waits, Intent::Take(Kind::Read), vec![one], now);
        let mut change = change.expect("somebody writes");
        let mut lease = lease.expect("it came later");
        assert!(change.try_recv().is_err() && lease.try_recv().is_err());
        assert!(tables.attach(comes_back, now).is_some());
        assert_eq!(lease.try_recv(), Ok(()));
        assert_eq!(tables.leases.held(waits, one), Some(Kind::Read));
    }

    #[test]
    fn a_client_that_reconnects_before_its_session_closes_keeps_it() {
        let [elected, before, now] = [100, 110, 130].map(Duration::from_secs);
        let [gone, back] = [1, 2].map(SessionId);
        let sessions = [gone, back].map(|id| (id, SessionRow::default()));
        let mut tables = SessionTables::new(sessions.to_vec(), BTreeMap::new(), elected);
        // Both were silent for too long, and `gone` expires first.
        assert_eq!(tables.begin_expiring(gone, before), Some(true));
        assert!(tables.attach(back, now).is_some() && tables.attach(gone, now).is_none());
        assert_eq!(tables.begin_expiring(back, before), None);
        assert_eq!(tables.begin_expiring(gone, before), Some(false), "it was refused, and is tried again");
    }
}
