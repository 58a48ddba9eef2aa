//! Reconnect and expiry: how a session survives lost streams, elections and silence, and how it ends.
//!
//! On a new stream the client reclaims what the session holds and resends every unanswered request. A session
//! that was silent for too long expires with its leases; its requests and uncontested locks continue in the
//! next session.

use super::async_meta::replay::Replay;
use super::classify::{
    gives_up_locks, is_bare_commit, is_cancel, is_idempotent, is_wait, lock_in, opens_file,
};
use super::delegation::opens::Opens;
use super::requests::{Completion, Outcome, PendingRequest, Response};
use super::state::SessionState;
use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker::OpTracker;
use crate::leases::Seen;
use dfs_proto::v1::{self, EarlierSession, ErrorCode, Hello};
use dfs_proto::{FeatureLevel, FsError, Versions, limits};
use std::time::Duration;
use tokio::time::Instant;

impl SessionState {
    /// This process was paused for `away`. That time does not count against any deadline.
    pub fn discount_pause(&mut self, away: Duration, now: Instant, bound: Option<Duration>) {
        self.connection.silent_since = (self.connection.silent_since + away).min(now);
        let Some(latest) = bound.map(|bound| now + bound) else { return };
        let waiting = self
            .requests
            .pending
            .values_mut()
            .map(|pending| &mut **pending)
            .chain(self.async_meta.queue.iter_mut());
        for deadline in waiting.filter_map(|pending| pending.deadline.as_mut()) {
            *deadline = (*deadline + away).min(latest);
        }
    }

    /// Fails the requests whose deadline has passed. The master may still apply one that was sent, but the
    /// session does not resend it. A blocking lock request waits for the holder indefinitely, but for a
    /// master at most `silence`.
    pub fn overdue(
        &mut self,
        now: Instant,
        silence: Option<Duration>,
        bound: impl Fn() -> String,
    ) -> Outcome {
        let unreachable_since =
            |since: Instant| self.connection.silent_since().map(|silent| since.max(silent));
        let late: Vec<u64> = self
            .requests
            .pending
            .iter()
            .filter(|(_, pending)| match (pending.deadline, silence) {
                (Some(deadline), _) => deadline <= now,
                (None, Some(silence)) if is_wait(&pending.request) => {
                    unreachable_since(pending.since).is_some_and(|since| since + silence <= now)
                }
                (None, _) => false,
            })
            .map(|(seq, _)| *seq)
            .collect();

        let mut outcome = Outcome::default();
        let leads = |seq: &&u64| self.requests.pending.get(seq).is_some_and(|pending| pending.leads);
        if let Some(first) = late.iter().find(leads) {
            // The outcome of this commit will never be known.
            self.mark_for_replay(*first + 1);
        }

        let mut callers = Vec::new();
        for seq in late {
            let Some(pending) = self.requests.pending.get_mut(&seq) else { continue };
            let may_be_done = pending.sent && self.connection.welcomed;
            if pending.request.op.as_ref().is_some_and(gives_up_locks) {
                // Keep the request. Otherwise the session would reclaim the locks for as long as this client
                // has the file open.
                pending.deadline = None;
                callers.extend(pending.reply.take());
            } else if may_be_done && opens_file(&pending.request) {
                // If the master still opens the file, the session closes it.
                pending.deadline = None;
                pending.cancelled = true;
                callers.extend(pending.reply.take());
            } else if may_be_done && lock_in(&pending.request).is_some() {
                // If the master still grants the lock, the session releases it.
                pending.deadline = None;
                callers.extend(pending.reply.take());
                self.cancel(seq, &mut outcome.freed);
            } else {
                callers.extend(self.give_up(seq, &mut outcome.freed).and_then(|late| late.reply));
            }
        }

        if self.connection.welcomed {
            // Queued requests wait for other files' data, which has its own deadline. Their time-out starts
            // when they are sent.
            for deadline in self.async_meta.queue.iter_mut().filter_map(|pending| pending.deadline.as_mut()) {
                *deadline = silence.map_or(*deadline, |bound| now + bound);
            }
        }

        let given_up =
            self.async_meta.queue.take(|pending| pending.deadline.is_some_and(|deadline| deadline <= now));
        if given_up.iter().any(|pending| pending.leads) {
            self.async_meta.queue.wait_again(|pending| pending.awaits);
        }
        callers.extend(given_up.into_iter().filter_map(|late| late.reply));
        self.continue_replay(&mut outcome);

        for reply in callers {
            let cause = if self.connection.welcomed {
                "connected, but no answer came"
            } else {
                self.connection.cause.as_str()
            };
            let error = FsError::new(ErrorCode::ErrorTimedOut, format!("{}: {cause}", bound()));
            outcome.completions.push(Completion {
                reply,
                response: Response::nothing(error),
                granted_lock: None,
            });
        }
        outcome
    }

    /// Starts a new stream and builds its first frame. The old stream sends nothing more.
    pub fn hello(&mut self, name: &str, host: &str, now: Duration) -> Hello {
        self.connection.stream += 1;
        self.connection.welcomed = false;
        self.connection.waker = None;
        self.connection.in_flight = 0;
        self.keep_alive.hello_at = now;
        self.keep_alive.alive_at.clear();
        self.lifecycle.resend_goodbye();

        for open in self.handles.delegated_opens.take(Opens::All) {
            (0..open.count).for_each(|_| self.handles.reclaim.opened(open.ino, open.reader.as_ref(), None));
        }

        // Returned leases are not reclaimed.
        self.leasing.returned.clear();
        self.leasing.getattr_replies.clear();

        // The hello lists all locks.
        self.handles.delegated_locks.reports.clear();
        self.handles.reclaim.forget_unwanted();

        let held = self.leasing.leases.assert(Seen { stream: self.connection.stream, clock: 0 });
        let (locks, predecessor) = self.locks_for_hello();
        Hello {
            version: Versions::SUPPORTED.min,
            max_version: Versions::SUPPORTED.max,
            max_level: FeatureLevel::NEWEST.get(),
            release: dfs_proto::RELEASE.to_owned(),
            history: self.identity.history.clone(),
            session: self.identity.session,
            nonce: self.identity.nonce,
            client: name.to_owned(),
            host: host.to_owned(),
            opens: self.handles.reclaim.opens(),
            locks,
            cluster_id: self.identity.cluster_id.clone(),
            takes_leases: true,
            leases_only_open_files: false,
            read_leases: held.read,
            write_leases: held.write,
            range_leases: held.ranges,
            window: Some(self.leasing.leases.window.get()),
            predecessor,
        }
    }

    /// The stream may be used: everything unanswered is sent, in its order.
    pub fn welcome(&mut self, welcome: &v1::Welcome, freed: &mut usize) {
        if self.identity.session == 0 {
            self.inherit_locks(&welcome.kept_locks);
        }
        self.identity.session = welcome.session;
        self.identity.cluster_id.clone_from(&welcome.cluster_id);
        self.identity.replicas = welcome.replicas;
        self.identity.chunk_size = welcome.chunk_size;
        self.keep_alive.ttl = Duration::from_millis(welcome.ttl_ms);
        self.leasing.leases.confirmed(self.keep_alive.hello_at, self.keep_alive.ttl);

        // The master dropped the lock waits of the lost stream, so cancelled requests and their cancellations
        // are finished.
        let finished: Vec<u64> = self
            .requests
            .pending
            .iter()
            .filter(|(_, pending)| pending.cancelled || is_cancel(&pending.request))
            .map(|(seq, _)| *seq)
            .collect();

        for seq in finished {
            self.remove(seq, freed);
        }
        self.requests.deferred.clear();
        self.async_meta.replay.reconnected();
        self.requests.unsent = self.requests.pending.keys().copied().collect();
        self.connection.welcomed = true;
    }

    /// The master expired the session, because it was silent for too long. A mutation that was sent may or
    /// may not have been applied. The client resends it in the new session with the old session's identity;
    /// the master has kept that session's answers and applies it at most once. A commit without data fails:
    /// it sets attributes that were acknowledged long ago under a lease that is now lost, so the client must
    /// first check whether they may still be set. The next hello reclaims the open files for the new session,
    /// and asks for the locks.
    pub fn expired(&mut self, nonce: u64) -> Outcome {
        let ended = EarlierSession { session: self.identity.session, nonce: self.identity.nonce };
        self.identity.session = 0;
        self.identity.nonce = nonce;
        self.connection.welcomed = false;
        self.leasing.returned.clear();
        self.keep_alive.alive_at.clear();
        self.handles.delegated_locks.end();
        self.async_meta.tracker.session_ended(QueuePosition(self.async_meta.next_place));
        self.doubt_locks(ended);
        self.forget_commits();

        let mut unknown = Vec::new();
        let mut unapplied = Vec::new();
        for (seq, pending) in &mut self.requests.pending {
            if is_bare_commit(&pending.request) {
                unapplied.push(*seq);
                continue;
            }

            // An asynchronous operation may use inode numbers of the old session, so it names that session,
            // sent or not.
            let is_acknowledged = pending.pending_op.is_some();
            if !is_acknowledged && (!pending.sent || is_idempotent(&pending.request)) {
                continue;
            }

            if pending.request.earlier.len() < limits::EARLIER_SESSIONS_MAX {
                pending.request.earlier.push(ended);
            } else {
                unknown.push(*seq);
            }
        }

        for pending in self.async_meta.queue.iter_mut().filter(|pending| pending.pending_op.is_some()) {
            // Certainly not applied. Keep the first sessions, because they reserved its inode numbers.
            pending.request.earlier.truncate(limits::EARLIER_SESSIONS_MAX - 1);
            pending.request.earlier.push(ended);
        }

        let mut outcome = Outcome::default();
        let ended = self.leasing.leases.end();
        outcome.recalls.extend(ended.into_iter().map(|(ino, held)| self.leasing.recall_of(ino, held, None)));

        let unapplied = unapplied.into_iter().filter_map(|seq| self.remove(seq, &mut outcome.freed));
        let mut unapplied: Vec<PendingRequest> = unapplied.collect();
        // Commits that were never sent refer to chunks that are now fenced.
        unapplied.extend(self.async_meta.queue.take(|pending| pending.reply.is_some()));

        for mut pending in unapplied {
            if let Some(reply) = pending.reply.take() {
                let response = Response::nothing(ErrorCode::ErrorSessionExpired.into());
                outcome.completions.push(Completion { reply, response, granted_lock: None });
            }
        }

        for seq in unknown {
            let Some(mut pending) = self.remove(seq, &mut outcome.freed) else { continue };
            let error = FsError::new(
                ErrorCode::ErrorIo,
                "sessions expired repeatedly before the response arrived: the change may or may not have \
                 been made",
            );
            self.async_meta.undo(&pending, &error, &mut outcome);
            if let Some(reply) = pending.reply.take() {
                outcome.completions.push(Completion {
                    reply,
                    response: Response::nothing(error),
                    granted_lock: None,
                });
            }
        }

        // The new session has not sent any of them.
        self.requests.pending.values_mut().for_each(|pending| pending.sent = false);
        outcome
    }

    /// Fails every request: the session is permanently broken.
    pub fn fail_all(&mut self, error: &FsError) -> Outcome {
        self.lifecycle.broken.get_or_insert_with(|| error.clone());
        if let Some(journal) = &self.async_meta.journal {
            journal.seal();
        }

        self.requests.unsent.clear();
        self.requests.deferred.clear();
        self.async_meta.replay = Replay::default();

        let mut outcome = Outcome::default();
        let held = self.async_meta.queue.take(|_| true);
        let pending = std::mem::take(&mut self.requests.pending).into_values().map(|pending| *pending);
        for mut pending in pending.chain(held) {
            outcome.freed += usize::from(pending.counted);
            if let Some(reply) = pending.reply.take() {
                outcome.completions.push(Completion {
                    reply,
                    response: Response::nothing(error.clone()),
                    granted_lock: None,
                });
            }
        }

        self.requests.locks_pending = 0;
        self.async_meta.tracker = OpTracker::default();
        outcome
    }
}
