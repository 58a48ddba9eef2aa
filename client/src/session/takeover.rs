//! Session takeover: moves a session to another process, which reclaims it as after a lost stream.
//!
//! ```text
//!   old process   connected ──suspend──▶ suspended ──resume──▶ reconnects
//!                                            │ snapshot
//!   new process               restore ──▶ suspended ──resume──▶ reconnects
//! ```
//!
//! A suspended session has no stream. Only one of the two processes may resume it.

use super::Session;
use super::classify::{change_in, gives_up_locks};
use super::delegation::opens::Opens;
use super::requests::SessionEvent;
use super::shared::Shared;
use super::state::{Identity, SessionState};
use crate::ClientConfig;
use crate::async_meta::deferred_errors::DeferredErrors;
use crate::async_meta::tracker::Barrier;
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::{SessionId, takeover};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

impl SessionState {
    /// Whether the session can be suspended. The snapshot has no pending requests, so none may be a mutation.
    /// Queries can be dropped, and the next hello replaces all opens, locks and leases.
    fn check_idle(&self) -> Result<(), &'static str> {
        let ops = &self.async_meta;
        // After a failure, the invalidation of the operation's effects may not have begun.
        let async_idle = ops.tracker.all() == Barrier::Nothing
            && ops.queue.is_empty()
            && !ops.tracker.has_recent_refusal(Instant::now());

        let requests = || self.requests.pending.values().map(|pending| &pending.request);
        let is_mutating = || requests().any(|request| change_in(request).is_some());
        let is_unlocking = || requests().any(|request| request.op.as_ref().is_some_and(gives_up_locks));
        let is_unreachable =
            !self.connection.welcomed || self.lifecycle.is_over() || self.leasing.leases.left().is_zero();

        if is_unreachable {
            Err("the cluster is unreachable")
        } else if !async_idle || is_mutating() {
            Err("metadata operations are in flight")
        } else if self.fencing.defers_unlocks() || is_unlocking() {
            Err("locks are being released")
        } else if self.fencing.stops_programs() {
            Err("a program that has lost a lock has neither given it up nor ended")
        } else {
            Ok(())
        }
    }
}

impl Session {
    /// Drops the stream and returns the session's snapshot.
    ///
    /// # Errors
    /// What the session is busy with. It is then unchanged.
    pub(crate) fn suspend(&self) -> Result<takeover::Session, &'static str> {
        let shared = &self.shared;
        let now = self.shared.now();
        let mut state = shared.state();
        state.check_idle()?;

        let leases = shared.leases.snapshot().ok_or("leases are being returned")?;
        // Both under the mutex: the connection task applies no frame after the snapshot, and does not
        // reconnect.
        state.connection.disconnected("the session is being handed over".to_owned());
        shared.suspended.send_replace(true);
        for open in state.handles.delegated_opens.take(Opens::All) {
            (0..open.count).for_each(|_| state.handles.reclaim.opened(open.ino, open.reader.as_ref(), None));
        }

        if let Some(stream) = state.connection.waker.take() {
            stream.wake();
        }
        Ok(takeover::Session {
            id: state.identity.session,
            nonce: state.identity.nonce,
            next_seq: state.requests.next_seq,
            cluster_id: state.identity.cluster_id.clone(),
            history: state.identity.history.clone(),
            newest_term: shared.newest_term.load(Ordering::Relaxed),
            leader: state.connection.leader.clone(),
            ttl_ms: u64::try_from(state.keep_alive.ttl.as_millis()).unwrap_or(u64::MAX),
            replicas: state.identity.replicas,
            chunk_size: state.identity.chunk_size,
            root_squash: self.squashes_root(),
            user: self.user().map(Arc::unwrap_or_clone),
            prepares: self.may_prepare(),
            hash_key: self.hash_key().map(|key| Bytes::copy_from_slice(&key)).unwrap_or_default(),
            level: shared.level.load(Ordering::Relaxed),
            now: Some(now),
            opens: state.handles.reclaim.opens(),
            locks: state.handles.reclaim.locks(),
            leases: Some(leases),
            deferred_errors: Some(state.async_meta.tracker.deferred_errors.snapshot()),
        })
    }

    pub(crate) fn has_unanswered_change(&self, ino: Option<dfs_proto::InodeNo>) -> bool {
        let tracker = &self.shared.state().async_meta.tracker;
        ino.map_or_else(|| tracker.all(), |ino| tracker.of(ino.get())) != Barrier::Nothing
    }

    pub(crate) fn save_journals(&self) -> Vec<takeover::Journal> {
        self.shared.state().fencing.attached_journals().collect()
    }

    /// Lets a suspended session reconnect.
    pub(crate) fn resume(&self) {
        self.shared.suspended.send_replace(false);
    }

    /// A suspended session with the state of a snapshot. Returns as [`Session::connect`].
    pub(crate) fn restore(
        env: Env,
        config: &ClientConfig,
        saved: takeover::Session,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<SessionEvent>) {
        let (events, receiver) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared::new(env, config, events));
        shared.suspended.send_replace(true);

        // The clock first: it is set, and not adjusted, only while there is no session.
        if let Some(now) = saved.now {
            shared.set_time(now);
        }
        shared.session.send_replace(SessionId(saved.id));
        shared.newest_term.store(saved.newest_term, Ordering::Relaxed);

        *shared.user.write() = saved.user.clone().map(Arc::new);
        shared.root_squash.store(saved.root_squash, Ordering::Relaxed);
        shared.level.store(saved.level, Ordering::Relaxed);
        shared.prepares.store(saved.prepares, Ordering::Relaxed);

        if let Ok(key) = saved.hash_key.as_ref().try_into() {
            shared.hash_key.get_or_init(|| key);
        }
        shared.leases.restore(&saved.leases.unwrap_or_default());

        let mut state = shared.state();
        let takeover::Session { nonce, cluster_id, history, replicas, chunk_size, .. } = saved;
        state.identity = Identity { session: saved.id, nonce, cluster_id, history, replicas, chunk_size };
        state.requests.next_seq = saved.next_seq;
        state.connection.leader = saved.leader;
        state.keep_alive.ttl = Duration::from_millis(saved.ttl_ms);
        state.handles.reclaim.load(saved.opens, &saved.locks);
        state.async_meta.tracker.deferred_errors =
            DeferredErrors::restore(saved.deferred_errors.unwrap_or_default());
        drop(state);
        (Self::start(&shared), receiver)
    }
}
