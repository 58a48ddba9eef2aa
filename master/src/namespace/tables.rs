//! The session tables: sessions, leases, open files and locks, and the operations that span several of them.

use super::leases::callbacks::GetattrCallbacks;
use super::leases::hint_queue::HintQueue;
use super::leases::table::{Actions, ClaimId, Kind, LeaseHints, LeaseTable, Recall, What};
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
/// One lock covers them because a grant, a recall or the end of a session changes several tables atomically. It is never held
/// across an await. No method takes another lock: waiters are woken through channels.
pub(crate) struct SessionTables {
    pub sessions: BTreeMap<SessionId, Session>,
    pub leases: LeaseTable,
    /// Wakes the tasks whose claims have not passed yet.
    claimants: BTreeMap<ClaimId, oneshot::Sender<()>>,
    pub hints: HintQueue,
    pub callbacks: GetattrCallbacks,
    pub names: NameQueue,
    pub opens: OpenTable,
    pub locks: Locks,
    /// Sessions of before the election that have not said yet what they hold.
    unclaimed: BTreeSet<SessionId>,
    /// Creates whose stream broke before their answer, and since when.
    abandoned: VecDeque<(Ticket, Duration)>,
    /// Inodes for which sessions that ended have prepared commits, by the chunk whose sealing decides about them.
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
            claimants: BTreeMap::new(),
            hints: HintQueue::default(),
            callbacks: GetattrCallbacks::default(),
            names: NameQueue::default(),
            opens: OpenTable::default(),
            locks: Locks::new(),
            unclaimed,
            abandoned: VecDeque::new(),
            undecided: BTreeMap::new(),
        }
    }

    /// A stream takes a session over: the generation it serves under, and how it learns that another one took over.
    /// None: the session is not known or is being closed.
    pub fn attach(&mut self, id: SessionId, now: Duration) -> Option<(u64, watch::Receiver<u64>)> {
        self.sessions.get(&id).filter(|session| !session.closing && !session.fenced)?;
        // What the old stream waits for it can tell nobody of; the client asks again.
        self.leases.end_waiting(id, now);
        // First: a lease that somebody else gets by that is no claim any more, and he is to hear of it.
        self.dispatch();
        self.end_claimants();
        let session = self.sessions.get_mut(&id)?;
        session.seen = now;
        session.attached = true;
        session.recalls.clear();
        session.asks.clear();
        session.surplus = 0;
        // What the old stream was asked, the new one is not: whoever waits looks again.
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

    /// A sign of life, with so many requests.
    pub fn heard(&mut self, id: SessionId, requests: usize, now: Duration) {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.fenced) {
            session.seen = session.seen.max(now);
            session.requests += requests as u64;
        }
    }

    /// Nothing is taken from a session any more; it ends when its client cannot believe any longer that it holds anything.
    /// False: it is not there.
    pub fn fence(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else { return false };
        if !session.fenced {
            session.fenced = true;
            session.generation.send_modify(|generation| *generation += 1);
            tracing::warn!(session = %id, client = session.row.client, "disconnecting a session: it did not return a lease, or was evicted");
        }
        true
    }

    /// What a client says it holds replaces what the leader thought. True: that was the last one to be waited for.
    pub fn assert_held(
        &mut self,
        id: SessionId,
        opens: impl IntoIterator<Item = (InodeNo, u32, Access)>,
        locks: &[(InodeNo, Lock)],
        leases: Option<Vec<(InodeNo, Kind)>>,
        now: Duration,
    ) -> bool {
        self.opens.assert_held(id, opens);
        let granted = self.locks.table.assert_session(id, locks);
        self.locks.wake(granted);
        match leases {
            Some(leases) => self.leases.assert_session(id, leases, now),
            None => self.leases.end_session(id, now),
        }
        self.dispatch();
        self.claimed(id)
    }

    /// Nothing is waited for from this session any more. True: it was the last one.
    pub fn claimed(&mut self, id: SessionId) -> bool {
        self.unclaimed.remove(&id);
        self.unclaimed.is_empty()
    }

    /// From here on nobody attaches the session, and the stream that serves it ends. False: that was so before.
    pub fn begin_closing(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.closing) else {
            return false;
        };
        session.closing = true;
        session.generation.send_modify(|generation| *generation += 1);
        true
    }

    /// As [`SessionTables::begin_closing`], unless the session was heard since `before`: None.
    pub fn begin_expiring(&mut self, id: SessionId, before: Duration) -> Option<bool> {
        self.sessions.get(&id).filter(|session| session.seen < before)?;
        Some(self.begin_closing(id))
    }

    /// The session was closed by Raft: what it held is free. True: nobody is waited for any more.
    pub fn end_session(&mut self, id: SessionId, now: Duration) -> bool {
        self.sessions.remove(&id);
        self.leases.end_session(id, now);
        self.hints.notes.retain(|(session, ..)| *session != id);
        self.callbacks.cancel(id);
        self.dispatch();
        self.end_claimants();
        self.opens.end_session(id);
        let granted = self.locks.table.release_session(id);
        self.locks.wake(granted);
        self.claimed(id)
    }

    /// Nobody sees these inodes before their chunk is sealed: what a session has prepared for them may be durable.
    pub fn hide(&mut self, chunk: ChunkId, inos: Vec<InodeNo>) {
        self.leases.undecided(&inos);
        self.undecided.insert(chunk, inos);
    }

    /// Whether inodes are hidden until a chunk is sealed.
    #[must_use]
    pub fn hides(&self, chunk: ChunkId) -> bool {
        self.undecided.contains_key(&chunk)
    }

    /// The chunk is sealed.
    pub fn show(&mut self, chunk: ChunkId, now: Duration) {
        if let Some(inos) = self.undecided.remove(&chunk) {
            self.leases.decided(&inos, now);
            self.dispatch();
        }
    }

    /// Whether a session may decide about the locks on a file alone: whoever else wants one claims the file first.
    #[must_use]
    pub fn decides_alone(&self, ino: InodeNo, session: SessionId) -> bool {
        self.leases.held(session, ino) == Some(Kind::Write) && self.locks.table.is_alone(ino, session)
    }

    /// A Create with `open` lost its stream before it was answered. It may yet be applied and its client may yet ask
    /// again: until `release_abandoned` no orphan it could mean is freed.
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

/// Leases, names and those who wait for them.
impl SessionTables {
    /// Makes a claim. None: it has passed already.
    pub fn claim(
        &mut self,
        session: SessionId,
        what: What,
        inos: Vec<InodeNo>,
        now: Duration,
    ) -> (ClaimId, Option<oneshot::Receiver<()>>) {
        let (id, passed) = self.leases.claim(session, what, inos, now);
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

    /// Whoever waits for a claim that was given up waits no more.
    fn end_claimants(&mut self) {
        let leases = &self.leases;
        self.claimants.retain(|id, _| leases.is_claim(*id));
    }

    /// Carries out what the lease table decided.
    pub fn dispatch(&mut self) {
        let Actions { passed, recalls, notes } = self.leases.take_actions();
        for id in passed {
            if let Some(sender) = self.claimants.remove(&id) {
                // Whoever waited and has gone ends a change by himself; a lease that he took he does not name when he is back.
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
            self.hints.notes_wanted.notify_one();
        }
    }

    /// Notes that the log is to forget, after a look at so many leases; [`SessionTables::noted`] follows. None: all have been looked at.
    pub fn take_unused_notes(&mut self, leases: usize) -> Option<Vec<(SessionId, Kind, u32)>> {
        self.hints.forgetting = self.leases.take_unused(leases)?;
        Some(self.hints.forgetting.clone())
    }

    /// Of the notes that the log is to forget it keeps those of these buckets, so they stay known here: else they could never be taken
    /// back. Answers the others.
    pub fn keep_notes(&mut self, kept: &HintBuckets, now: Duration) -> Vec<(SessionId, Kind, u32)> {
        let all = std::mem::take(&mut self.hints.forgetting);
        let (kept, left): (Vec<_>, Vec<_>) = all.into_iter().partition(|(.., bucket)| kept.has(*bucket));
        for (session, kind, bucket) in kept {
            self.leases.noted(session, kind, bucket, now);
        }
        self.hints.forgetting = left;
        // Whoever waits to make something there looks again: perhaps no command follows.
        self.hints.noted.send_modify(|times| *times += 1);
        self.dispatch();
        self.hints.forgetting.clone()
    }

    /// The log has noted and forgotten what was taken, or has not (`done`).
    pub fn noted(&mut self, done: bool, now: Duration) {
        for (session, kind, bucket) in std::mem::take(&mut self.hints.forgetting) {
            if !done {
                self.leases.noted(session, kind, bucket, now);
            }
        }
        for (session, kind, bucket) in std::mem::take(&mut self.hints.noting) {
            if done {
                self.leases.noted(session, kind, bucket, now);
            } else {
                self.hints.notes.insert((session, kind, bucket));
            }
        }
        self.hints.noted.send_modify(|times| *times += 1);
        self.dispatch();
    }

    /// Asks whoever buffers changes of an inode what it looks like. None: nobody else does, as far as is known.
    pub fn ask(
        &mut self,
        session: SessionId,
        ino: InodeNo,
        version: u64,
    ) -> Option<oneshot::Receiver<v1::Told>> {
        let writer = self.leases.writer(ino).filter(|writer| *writer != session)?;
        let holder = self.sessions.get_mut(&writer)?;
        let ask = self.callbacks.next_number();
        holder.asks.push(v1::Ask { ask, ino: ino.get(), version });
        holder.wake.notify_one();
        Some(self.callbacks.expect(ask, writer))
    }

    /// Asks for leases back when there are nearly too many.
    pub fn make_room(&mut self) {
        for (id, surplus) in self.leases.surplus() {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.surplus = surplus;
                session.wake.notify_one();
            }
        }
    }

    /// How many leases a session is to give back.
    pub fn take_surplus(&mut self, session: SessionId) -> usize {
        self.sessions.get_mut(&session).map_or(0, |session| std::mem::take(&mut session.surplus))
    }

    /// What to ask a session.
    pub fn take_asks(&mut self, session: SessionId) -> Vec<v1::Ask> {
        self.sessions.get_mut(&session).map_or_else(Vec::new, |session| std::mem::take(&mut session.asks))
    }

    /// The leases to ask a session for.
    pub fn take_recalls(&mut self, session: SessionId) -> Vec<Recall> {
        self.sessions.get_mut(&session).map_or_else(Vec::new, |session| std::mem::take(&mut session.recalls))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::lease_hints::bucket_of;

    #[test]
    fn who_gets_a_lease_because_another_session_comes_back_hears_of_it() {
        let now = Duration::from_secs(100);
        let [comes_back, waits, holds] = [1, 2, 3].map(SessionId);
        let sessions = [comes_back, waits, holds].map(|id| (id, SessionRow::default()));
        let mut tables = SessionTables::new(sessions.to_vec(), BTreeMap::new(), now);
        let (one, other) = (InodeNo(7), InodeNo(8));
        for id in [comes_back, waits, holds] {
            tables.assert_held(id, [], &[], Some(Vec::new()), now);
            for kind in [Kind::Read, Kind::Write] {
                tables.leases.noted(id, kind, bucket_of(one), now);
            }
        }
        assert!(tables.claim(holds, What::Take(Kind::Write), vec![other], now).1.is_none());
        let (_, change) = tables.claim(comes_back, What::Change, vec![one, other], now);
        let (_, lease) = tables.claim(waits, What::Take(Kind::Read), vec![one], now);
        let (mut change, mut lease) = (change.expect("somebody writes"), lease.expect("it came later"));
        assert!(change.try_recv().is_err() && lease.try_recv().is_err());
        assert!(tables.attach(comes_back, now).is_some());
        assert_eq!(lease.try_recv(), Ok(()));
        assert_eq!(tables.leases.held(waits, one), Some(Kind::Read));
    }

    #[test]
    fn who_comes_back_before_his_session_is_closed_keeps_it() {
        let [elected, before, now] = [100, 110, 130].map(Duration::from_secs);
        let [gone, back] = [1, 2].map(SessionId);
        let sessions = [gone, back].map(|id| (id, SessionRow::default()));
        let mut tables = SessionTables::new(sessions.to_vec(), BTreeMap::new(), elected);
        // Both were silent for too long, and it is the other one's turn first.
        assert_eq!(tables.begin_expiring(gone, before), Some(true));
        assert!(tables.attach(back, now).is_some() && tables.attach(gone, now).is_none());
        assert_eq!(tables.begin_expiring(back, before), None);
        assert_eq!(tables.begin_expiring(gone, before), Some(false), "it was refused, and is tried again");
    }
}
