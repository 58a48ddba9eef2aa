//! How a session lives on over lost streams, elections and silence, and how it ends.
//!
//! A new stream says what the session holds, and sends everything again that was not answered. A session that was silent for too long is
//! lost with its locks and leases; what it had asked for goes on in the next one.

use super::async_meta::replay::Replay;
use super::classify::{
    gives_up_locks, harmless_twice, is_bare_commit, is_cancel, is_wait, lock_in, opens_file,
};
use super::delegation::opens::Opens;
use super::requests::{Completion, Outcome, PendingRequest, Response, SessionState};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker::OpTracker;
use crate::leases::Seen;
use dfs_proto::v1::{self, EarlierSession, ErrorCode, Hello};
use dfs_proto::{FeatureLevel, FsError, Versions, limits};
use std::time::Duration;
use tokio::time::Instant;

impl SessionState {
    /// Whether the session has ended, or is about to.
    pub fn is_over(&self) -> bool {
        self.broken.is_some() || self.goodbye.is_some()
    }

    /// Since when there is no master.
    pub fn silent_since(&self) -> Option<Instant> {
        (!self.welcomed).then_some(self.silent_since)
    }

    /// The stream has ended.
    pub fn disconnected(&mut self, cause: String) {
        if self.welcomed {
            self.silent_since = Instant::now();
        }
        self.welcomed = false;
        self.stream += 1;
        self.cause = cause;
    }

    /// This process did not run for so long: that is nobody's time.
    pub fn was_away(&mut self, away: Duration, now: Instant, bound: Option<Duration>) {
        self.silent_since = (self.silent_since + away).min(now);
        let Some(latest) = bound.map(|bound| now + bound) else { return };
        let waiting = self.pending.values_mut().map(|pending| &mut **pending).chain(self.lane.iter_mut());
        for deadline in waiting.filter_map(|pending| pending.deadline.as_mut()) {
            *deadline = (*deadline + away).min(latest);
        }
    }

    /// Those whose time is up. One that was sent may still be carried out; the master will not be asked again. Who waits for
    /// a lock may do so for as long as its holder likes, but no longer than `silence` for a master.
    pub fn overdue(
        &mut self,
        now: Instant,
        silence: Option<Duration>,
        bound: impl Fn() -> String,
    ) -> Outcome {
        let deaf_since = |since: Instant| self.silent_since().map(|silent| since.max(silent));
        let late: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| match (pending.deadline, silence) {
                (Some(deadline), _) => deadline <= now,
                (None, Some(silence)) if is_wait(&pending.request) => {
                    deaf_since(pending.since).is_some_and(|since| since + silence <= now)
                }
                (None, _) => false,
            })
            .map(|(seq, _)| *seq)
            .collect();
        let mut outcome = Outcome::default();
        let leads = |seq: &&u64| self.pending.get(seq).is_some_and(|pending| pending.leads);
        if let Some(first) = late.iter().find(leads) {
            // Nobody will say whether it was made.
            self.come_back(*first + 1);
        }
        let mut callers = Vec::new();
        for seq in late {
            let Some(pending) = self.pending.get_mut(&seq) else { continue };
            let may_be_done = pending.sent && self.welcomed;
            if pending.request.op.as_ref().is_some_and(gives_up_locks) {
                // Nobody else does: they would be asserted for as long as anybody here has the file open.
                pending.deadline = None;
                callers.extend(pending.reply.take());
            } else if may_be_done && opens_file(&pending.request) {
                // What the master may yet open is closed then.
                (pending.deadline, pending.cancelled) = (None, true);
                callers.extend(pending.reply.take());
            } else if may_be_done && lock_in(&pending.request).is_some() {
                // A lock that the master may yet give is given back then.
                pending.deadline = None;
                callers.extend(pending.reply.take());
                self.cancel(seq, &mut outcome.freed);
            } else {
                callers.extend(self.give_up(seq, &mut outcome.freed).and_then(|late| late.reply));
            }
        }
        if self.welcomed {
            // They wait for bytes of other files, whose time is bounded: their own begins when they are sent.
            for deadline in self.lane.iter_mut().filter_map(|pending| pending.deadline.as_mut()) {
                *deadline = silence.map_or(*deadline, |bound| now + bound);
            }
        }
        let given_up = self.lane.take(|pending| pending.deadline.is_some_and(|deadline| deadline <= now));
        if given_up.iter().any(|pending| pending.leads) {
            self.lane.wait_again(|pending| pending.awaits);
        }
        callers.extend(given_up.into_iter().filter_map(|late| late.reply));
        self.go_on(&mut outcome);
        for reply in callers {
            let what = if self.welcomed { "connected, but no answer came" } else { self.cause.as_str() };
            let error = FsError::new(ErrorCode::ErrorTimedOut, format!("{}: {what}", bound()));
            outcome.completions.push(Completion { reply, heard: Response::nothing(error), got: None });
        }
        outcome
    }

    pub fn want_keep_alive(&mut self) {
        self.keep_alive_due = true;
    }

    pub fn say_goodbye(&mut self) {
        self.goodbye.get_or_insert(false);
    }

    /// How long the session outlives its last sign of life.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Whether the goodbye is on its way.
    pub fn goodbye_sent(&self) -> bool {
        self.goodbye == Some(true)
    }

    /// A new stream: its first frame. From here the old one is silent.
    pub fn hello(&mut self, name: &str, host: &str, now: Duration) -> Hello {
        self.stream += 1;
        self.welcomed = false;
        self.waker = None;
        self.under_way = 0;
        self.hello_at = now;
        self.alive_at.clear();
        for open in self.quiet.take(Opens::All) {
            (0..open.count).for_each(|_| self.held.opened(open.ino, open.reader.as_ref(), None));
        }
        // What was given back is not asserted.
        self.returned.clear();
        self.told.clear();
        // The hello tells of all locks.
        self.alone.news.clear();
        self.held.forget_unwanted();
        let held = self.leases.assert(Seen { stream: self.stream, clock: 0 });
        Hello {
            version: Versions::SUPPORTED.min,
            max_version: Versions::SUPPORTED.max,
            max_level: FeatureLevel::NEWEST.get(),
            history: self.history.clone(),
            session: self.session,
            nonce: self.nonce,
            client: name.to_owned(),
            host: host.to_owned(),
            opens: self.held.opens(),
            locks: self.held.locks(),
            cluster_id: self.cluster_id.clone(),
            takes_leases: true,
            read_leases: held.read,
            write_leases: held.write,
        }
    }

    /// The stream may be used: everything unanswered is sent, in its order.
    pub fn welcome(&mut self, welcome: &v1::Welcome, freed: &mut usize) {
        self.session = welcome.session;
        self.cluster_id.clone_from(&welcome.cluster_id);
        self.replicas = welcome.replicas;
        self.chunk_size = welcome.chunk_size;
        self.ttl = Duration::from_millis(welcome.ttl_ms);
        self.leases.confirmed(self.hello_at, self.ttl);
        // The master forgot the waits of the lost stream: what was cancelled is over, and so is the cancelling.
        let over: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| pending.cancelled || is_cancel(&pending.request))
            .map(|(seq, _)| *seq)
            .collect();
        for seq in over {
            self.remove(seq, freed);
        }
        self.deferred.clear();
        self.rewind.reconnected();
        self.unsent = self.pending.keys().copied().collect();
        self.welcomed = true;
    }

    /// The master closed the session, because it was silent too long. A mutation that was sent may or may not have been carried
    /// out: it is sent again in the new session with the name of the old one, whose answers the master has kept, and is done only if
    /// it was not. A commit without bytes is answered that it was not made: it sets attributes for a program that was told long ago, under
    /// a lease that is lost, and whether they may still be set is to be found out first. Locks are lost. Files stay open: the next hello asserts them, for the new session.
    pub fn expired(&mut self, nonce: u64) -> Outcome {
        let ended = EarlierSession { session: self.session, nonce: self.nonce };
        self.session = 0;
        self.nonce = nonce;
        self.welcomed = false;
        self.returned.clear();
        self.alive_at.clear();
        self.alone.end();
        self.behind.session_ended(QueuePosition(self.next_place));
        let lost = self.held.drop_locks();
        if lost > 0 {
            tracing::warn!(owners = lost, "the session expired: its locks are lost");
        }
        self.commits_are_forgotten();
        let (mut unknown, mut unmade) = (Vec::new(), Vec::new());
        for (seq, pending) in &mut self.pending {
            if is_bare_commit(&pending.request) {
                unmade.push(*seq);
                continue;
            }
            // What was made under a number of the old session is known by its name, sent or not.
            let is_told = pending.promise.is_some();
            if !is_told && (!pending.sent || harmless_twice(&pending.request)) {
                continue;
            }
            if pending.request.earlier.len() < limits::EARLIER_SESSIONS_MAX {
                pending.request.earlier.push(ended);
            } else {
                unknown.push(*seq);
            }
        }
        for pending in self.lane.iter_mut().filter(|pending| pending.promise.is_some()) {
            // Surely not made. The first sessions are those in which its inodes got their numbers.
            pending.request.earlier.truncate(limits::EARLIER_SESSIONS_MAX - 1);
            pending.request.earlier.push(ended);
        }
        let mut outcome = Outcome::default();
        let ended = self.leases.end();
        outcome.leaving.extend(ended.into_iter().map(|(ino, held)| self.leaving(ino, held, None)));
        let unmade = unmade.into_iter().filter_map(|seq| self.remove(seq, &mut outcome.freed));
        let mut unmade: Vec<PendingRequest> = unmade.collect();
        // Commits that were never sent: of chunks which are fenced now.
        unmade.extend(self.lane.take(|pending| pending.reply.is_some()));
        for mut pending in unmade {
            if let Some(reply) = pending.reply.take() {
                let heard = Response::nothing(ErrorCode::ErrorSessionExpired.into());
                outcome.completions.push(Completion { reply, heard, got: None });
            }
        }
        for seq in unknown {
            let Some(mut pending) = self.remove(seq, &mut outcome.freed) else { continue };
            let error = FsError::new(
                ErrorCode::ErrorIo,
                "sessions expire again and again before the answer comes: the change may or may not have been made",
            );
            self.undo(&pending.request, &error, &mut outcome);
            if let Some(reply) = pending.reply.take() {
                outcome.completions.push(Completion { reply, heard: Response::nothing(error), got: None });
            }
        }
        // To the new session they are new.
        self.pending.values_mut().for_each(|pending| pending.sent = false);
        outcome
    }

    /// Nothing will be answered any more.
    pub fn fail_all(&mut self, error: &FsError) -> Outcome {
        self.broken.get_or_insert_with(|| error.clone());
        self.unsent.clear();
        self.deferred.clear();
        self.rewind = Replay::default();
        let mut outcome = Outcome::default();
        let held = self.lane.take(|_| true);
        let pending = std::mem::take(&mut self.pending).into_values().map(|pending| *pending);
        for mut pending in pending.chain(held) {
            outcome.freed += usize::from(pending.counted);
            if let Some(reply) = pending.reply.take() {
                outcome.completions.push(Completion {
                    reply,
                    heard: Response::nothing(error.clone()),
                    got: None,
                });
            }
        }
        self.locks_pending = 0;
        self.behind = OpTracker::default();
        outcome
    }
}
