//! What the leader knows of sessions, leases, opens and locks: one struct behind one mutex, never held across an await.

use crate::leases::buckets::Buckets;
use crate::leases::locks::{Lock, LockTable, Outcome, WaiterId};
use crate::leases::names::{Name, Names, Turn};
use crate::leases::opens::{Access, Opens, Ticket};
use crate::leases::table::{Actions, ClaimId, Kind, Leases, Notes, Recall, What};
use dfs_proto::v1::{self, SessionRow};
use dfs_proto::{ChunkId, FeatureLevel, InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};

/// The most locks a session may hold and wait for.
const LOCKS_PER_SESSION: usize = 65_536;
/// The most leases of all sessions together: at [`BYTES_PER_LEASE`] this is 320 MB.
///
/// [`BYTES_PER_LEASE`]: crate::leases::table::BYTES_PER_LEASE
const LEASES_MAX: usize = 2_000_000;

/// A session as the leader sees it.
pub struct Session {
    pub row: SessionRow,
    /// Time since boot at its last sign of life, or at the election.
    pub seen: Duration,
    /// Counts the streams that attached it; only the newest one serves.
    pub generation: watch::Sender<u64>,
    /// It is being closed: nobody attaches it any more.
    pub closing: bool,
    pub attached: bool,
    /// It did not give back a lease in time, or is evicted: it is not listened to any more, and expires when it cannot believe
    /// any longer that it holds one.
    pub fenced: bool,
    /// Leases to ask it for, and inodes to ask it about, when its stream sends next.
    recalls: Vec<Recall>,
    asks: Vec<v1::Ask>,
    /// How many leases it is to give back, whichever it needs least.
    surplus: usize,
    /// How many requests it has made of this leader.
    pub requests: u64,
    /// The newest feature level that its client supports; None until the client attaches.
    pub max_level: Option<FeatureLevel>,
    /// How far its client's clock was ahead at the last keep-alive.
    pub clock_offset_ms: Option<i64>,
    /// Wakes its stream.
    pub wake: Arc<Notify>,
}

/// How a wait for a lock ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Held,
    Interrupted,
}

struct Waiting {
    session: SessionId,
    seq: u64,
    verdict: oneshot::Sender<Verdict>,
}

/// All of it.
pub struct Memory {
    pub sessions: BTreeMap<SessionId, Session>,
    pub leases: Leases,
    names: Names,
    /// Who waits for a claim to pass, or for his turn with names.
    claimants: BTreeMap<ClaimId, oneshot::Sender<()>>,
    turns: BTreeMap<Turn, oneshot::Sender<()>>,
    /// Buckets that the log is to note, and whom to tell of new ones.
    notes: BTreeSet<(SessionId, Kind, u32)>,
    noting: BTreeSet<(SessionId, Kind, u32)>,
    /// Notes that the log is forgetting.
    forgetting: Vec<(SessionId, Kind, u32)>,
    pub notes_wanted: Arc<Notify>,
    /// How often the log has noted some.
    noted: watch::Sender<u64>,
    /// Questions to those who buffer changes: whom, and who waits for the answer.
    asked: BTreeMap<u64, (SessionId, oneshot::Sender<v1::Told>)>,
    next_ask: u64,
    pub opens: Opens,
    pub locks: LockTable,
    waiting: BTreeMap<WaiterId, Waiting>,
    /// Requests for locks that are not decided about yet: session, sequence, and the stream's generation.
    lock_requests: BTreeSet<(SessionId, u64, u64)>,
    /// Sessions of before the election that have not said yet what they hold.
    unclaimed: BTreeSet<SessionId>,
    /// Creates whose stream broke before their answer, and since when.
    abandoned: VecDeque<(Ticket, Duration)>,
    /// Inodes for which sessions that ended have prepared commits, by the chunk whose sealing decides about them.
    undecided: BTreeMap<ChunkId, Vec<InodeNo>>,
}

impl Memory {
    /// At an election: the sessions that exist, seen just now.
    pub fn new(
        sessions: Vec<(SessionId, SessionRow)>,
        leased: BTreeMap<SessionId, Notes>,
        now: Duration,
    ) -> Self {
        let unclaimed = sessions.iter().map(|(id, _)| *id).collect();
        let sessions = sessions.into_iter().map(|(id, row)| (id, Session::new(row, now))).collect();
        Self {
            sessions,
            leases: Leases::new(LEASES_MAX, leased),
            names: Names::default(),
            claimants: BTreeMap::new(),
            turns: BTreeMap::new(),
            notes: BTreeSet::new(),
            noting: BTreeSet::new(),
            forgetting: Vec::new(),
            notes_wanted: Arc::default(),
            noted: watch::Sender::new(0),
            asked: BTreeMap::new(),
            next_ask: 1,
            opens: Opens::default(),
            locks: LockTable::new(LOCKS_PER_SESSION),
            waiting: BTreeMap::new(),
            lock_requests: BTreeSet::new(),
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
        self.asked.retain(|_, (asked, _)| *asked != id);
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
            tracing::warn!(session = %id, client = session.row.client, "a session is cut off: it does not give a lease back, or is evicted");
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
        let granted = self.locks.assert_session(id, locks);
        self.wake(granted);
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

    /// As [`Memory::begin_closing`], unless the session was heard since `before`: None.
    pub fn begin_expiring(&mut self, id: SessionId, before: Duration) -> Option<bool> {
        self.sessions.get(&id).filter(|session| session.seen < before)?;
        Some(self.begin_closing(id))
    }

    /// The session was closed by Raft: what it held is free. True: nobody is waited for any more.
    pub fn end_session(&mut self, id: SessionId, now: Duration) -> bool {
        self.sessions.remove(&id);
        self.leases.end_session(id, now);
        self.notes.retain(|(session, ..)| *session != id);
        self.asked.retain(|_, (asked, _)| *asked != id);
        self.dispatch();
        self.end_claimants();
        self.opens.end_session(id);
        let granted = self.locks.release_session(id);
        self.wake(granted);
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

    /// What a client says it holds on one file, about whose locks it decided alone, replaces what the leader thought.
    pub fn assert_locks(&mut self, ino: InodeNo, session: SessionId, locks: &[Lock]) {
        let granted = self.locks.assert_file(ino, session, locks);
        self.wake(granted);
    }

    /// Whether a session may decide about the locks on a file alone: whoever else wants one claims the file first.
    #[must_use]
    pub fn decides_alone(&self, ino: InodeNo, session: SessionId) -> bool {
        self.leases.held(session, ino) == Some(Kind::Write) && self.locks.is_alone(ino, session)
    }

    /// Takes a lock or begins to wait for it; `Err` is how the end of the wait is learnt.
    pub fn lock(
        &mut self,
        ino: InodeNo,
        lock: Lock,
        wait: bool,
        seq: u64,
    ) -> Result<Outcome, (WaiterId, oneshot::Receiver<Verdict>)> {
        let (outcome, granted) = self.locks.request(ino, lock, wait);
        self.wake(granted);
        let Outcome::Waiting(id) = outcome else { return Ok(outcome) };
        let (verdict, end) = oneshot::channel();
        self.waiting.insert(id, Waiting { session: lock.owner.session, seq, verdict });
        Err((id, end))
    }

    /// A wait ends without the lock, because its stream is gone.
    pub fn forget_wait(&mut self, id: WaiterId) {
        self.locks.cancel(id);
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
            && self.locks.cancel(id)
        {
            self.end_wait(id, Verdict::Interrupted);
        }
    }

    /// The client leaves: it waits for nothing any more.
    pub fn cancel_waits(&mut self, session: SessionId) {
        self.lock_requests.retain(|(asker, ..)| *asker != session);
        let waits = self.waiting.iter().filter(|(_, wait)| wait.session == session);
        for id in waits.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.locks.cancel(id);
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
impl Memory {
    /// Lines up for names; `told`: the session whose programs were told of the change. None: it is its turn already.
    pub fn take_names(
        &mut self,
        names: Vec<Name>,
        told: Option<SessionId>,
    ) -> (Turn, Option<oneshot::Receiver<()>>) {
        let (turn, first) = self.names.take(names, told);
        let waiting = (!first).then(|| {
            let (sender, waiting) = oneshot::channel();
            self.turns.insert(turn, sender);
            waiting
        });
        (turn, waiting)
    }

    /// Gives names back, or stops waiting for them.
    pub fn give_back_names(&mut self, turn: Turn) {
        self.turns.remove(&turn);
        for next in self.names.give_back(turn) {
            if let Some(sender) = self.turns.remove(&next) {
                // Whoever has gone gives it back by himself.
                let _gone = sender.send(());
            }
        }
    }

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
        let noting = &self.noting;
        self.notes.extend(notes.into_iter().filter(|note| !noting.contains(note)));
        if !self.notes.is_empty() {
            self.notes_wanted.notify_one();
        }
    }

    /// The buckets that the log is to note; [`Memory::noted`] follows.
    pub fn take_notes(&mut self) -> BTreeSet<(SessionId, Kind, u32)> {
        self.noting = std::mem::take(&mut self.notes);
        self.noting.clone()
    }

    /// Notes that the log is to forget, after a look at so many leases; [`Memory::noted`] follows. None: all have been looked at.
    pub fn take_unused_notes(&mut self, leases: usize) -> Option<Vec<(SessionId, Kind, u32)>> {
        self.forgetting = self.leases.take_unused(leases)?;
        Some(self.forgetting.clone())
    }

    /// Of the notes that the log is to forget it keeps those of these buckets, so they stay known here: else they could never be taken
    /// back. Answers the others.
    pub fn keep_notes(&mut self, kept: &Buckets, now: Duration) -> Vec<(SessionId, Kind, u32)> {
        let all = std::mem::take(&mut self.forgetting);
        let (kept, left): (Vec<_>, Vec<_>) = all.into_iter().partition(|(.., bucket)| kept.has(*bucket));
        for (session, kind, bucket) in kept {
            self.leases.noted(session, kind, bucket, now);
        }
        self.forgetting = left;
        // Whoever waits to make something there looks again: perhaps no command follows.
        self.noted.send_modify(|times| *times += 1);
        self.dispatch();
        self.forgetting.clone()
    }

    /// Whether the log is forgetting notes of a session.
    #[must_use]
    pub fn forgets_notes_of(&self, session: SessionId) -> bool {
        self.forgetting.iter().any(|(of, ..)| *of == session)
    }

    /// The log has noted and forgotten what was taken, or has not (`done`).
    pub fn noted(&mut self, done: bool, now: Duration) {
        for (session, kind, bucket) in std::mem::take(&mut self.forgetting) {
            if !done {
                self.leases.noted(session, kind, bucket, now);
            }
        }
        for (session, kind, bucket) in std::mem::take(&mut self.noting) {
            if done {
                self.leases.noted(session, kind, bucket, now);
            } else {
                self.notes.insert((session, kind, bucket));
            }
        }
        self.noted.send_modify(|times| *times += 1);
        self.dispatch();
    }

    /// Changes when the log has noted buckets, perhaps those that are wanted now, or has forgotten some.
    pub fn tell_when_noted(&self) -> watch::Receiver<u64> {
        self.noted.subscribe()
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
        let ask = self.next_ask;
        self.next_ask += 1;
        holder.asks.push(v1::Ask { ask, ino: ino.get(), version });
        holder.wake.notify_one();
        let (sender, answer) = oneshot::channel();
        self.asked.insert(ask, (writer, sender));
        Some(answer)
    }

    /// Somebody who was asked has answered.
    pub fn told(&mut self, session: SessionId, told: v1::Told) {
        if self.asked.get(&told.ask).is_some_and(|(asked, _)| *asked == session)
            && let Some((_, sender)) = self.asked.remove(&told.ask)
        {
            // Whoever asked may have gone.
            let _gone = sender.send(told);
        }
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

impl Session {
    /// A session that nothing serves yet.
    pub fn new(row: SessionRow, now: Duration) -> Self {
        Self {
            row,
            seen: now,
            generation: watch::Sender::new(0),
            closing: false,
            attached: false,
            fenced: false,
            recalls: Vec::new(),
            asks: Vec::new(),
            surplus: 0,
            requests: 0,
            max_level: None,
            clock_offset_ms: None,
            wake: Arc::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::buckets::bucket_of;

    #[test]
    fn who_gets_a_lease_because_another_session_comes_back_hears_of_it() {
        let now = Duration::from_secs(100);
        let [comes_back, waits, holds] = [1, 2, 3].map(SessionId);
        let sessions = [comes_back, waits, holds].map(|id| (id, SessionRow::default()));
        let mut memory = Memory::new(sessions.to_vec(), BTreeMap::new(), now);
        let (one, other) = (InodeNo(7), InodeNo(8));
        for id in [comes_back, waits, holds] {
            memory.assert_held(id, [], &[], Some(Vec::new()), now);
            for kind in [Kind::Read, Kind::Write] {
                memory.leases.noted(id, kind, bucket_of(one), now);
            }
        }
        assert!(memory.claim(holds, What::Take(Kind::Write), vec![other], now).1.is_none());
        let (_, change) = memory.claim(comes_back, What::Change, vec![one, other], now);
        let (_, lease) = memory.claim(waits, What::Take(Kind::Read), vec![one], now);
        let (mut change, mut lease) = (change.expect("somebody writes"), lease.expect("it came later"));
        assert!(change.try_recv().is_err() && lease.try_recv().is_err());
        assert!(memory.attach(comes_back, now).is_some());
        assert_eq!(lease.try_recv(), Ok(()));
        assert_eq!(memory.leases.held(waits, one), Some(Kind::Read));
    }

    #[test]
    fn who_comes_back_before_his_session_is_closed_keeps_it() {
        let [elected, before, now] = [100, 110, 130].map(Duration::from_secs);
        let [gone, back] = [1, 2].map(SessionId);
        let sessions = [gone, back].map(|id| (id, SessionRow::default()));
        let mut memory = Memory::new(sessions.to_vec(), BTreeMap::new(), elected);
        // Both were silent for too long, and it is the other one's turn first.
        assert_eq!(memory.begin_expiring(gone, before), Some(true));
        assert!(memory.attach(back, now).is_some() && memory.attach(gone, now).is_none());
        assert_eq!(memory.begin_expiring(back, before), None);
        assert_eq!(memory.begin_expiring(gone, before), Some(false), "it was refused, and is tried again");
    }
}
