//! One synchronous call: what it waits for, its slot in the window, and its cancellation.

use super::monitoring::waits::{self, Waiting};
use super::shared::Shared;
use super::state::SessionState;
use super::{Response, Session, classify};
use crate::async_meta::tracker::Barrier;
use dfs_proto::v1::{self, Cred, hold, request};
use dfs_proto::{FsResult, limits};
use dfs_telemetry::trace;
use tokio::sync::{SemaphorePermit, oneshot};

impl Session {
    pub(super) async fn call(&self, cred: &Cred, op: request::Op) -> Response {
        self.await_operation(cred, &op).await;
        self.try_call(cred, op, SessionState::before).await.unwrap_or_else(Response::nothing)
    }

    pub(super) async fn call_with(&self, cred: &Cred, op: request::Op, more: v1::Compound) -> Response {
        self.await_operation(cred, &op).await;
        let more = (more != v1::Compound::default()).then_some(more);
        let call = async { self.send(cred, op, more, SessionState::before).await?.answer().await };
        call.await.unwrap_or_else(Response::nothing)
    }

    pub(super) async fn try_call(
        &self,
        cred: &Cred,
        op: request::Op,
        after: impl FnOnce(&mut SessionState, &request::Op) -> Barrier,
    ) -> FsResult<Response> {
        self.send(cred, op, None, after).await?.answer().await
    }

    /// Submits a request once the requests that must precede it are answered.
    pub(super) async fn send(
        &self,
        cred: &Cred,
        mut op: request::Op,
        compound: Option<v1::Compound>,
        after: impl FnOnce(&mut SessionState, &request::Op) -> Barrier,
    ) -> FsResult<Sent<'_>> {
        let shared = &*self.shared;
        let waiting = waits::cause_of(&op).map(|cause| self.waiting(cause));
        let mut waits = match &op {
            request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(lock)) }) => Some(lock.wait),
            _ => None,
        };
        let deadline = shared.deadline();

        if classify::gives_up_locks(&op) {
            // Nothing else releases the lock, and requests that wait for it may fill the window. The request
            // therefore bypasses the window and is sent eventually, whatever result the program gets.
            let (reply, answer) = oneshot::channel();
            shared.take(cred, op, compound, Some(reply), deadline, false)?;
            shared.wake();
            return Ok(Sent { shared, answer, lock: None, _reserved: None, _waiting: waiting });
        }

        if waits.is_some() && shared.state().would_overtake_release(&op) {
            shared.until(|state| !state.would_overtake_release(&op), deadline).await?;
        }

        let error_count = shared.state().async_meta.tracker.deferred_errors.count();
        shared.catch_up(|state| after(state, &op), deadline).await?;
        {
            let state = shared.state();
            if let Some(error) = state.async_meta.tracker.failed_create(&op) {
                return Err(error.clone());
            }
            // The request may rely on an operation that failed meanwhile, and may remove the only copy left.
            if classify::is_destructive(&op) {
                state.async_meta.tracker.deferred_errors.since(error_count)?;
            }
        }

        // Urgent requests have reserved slots, whatever programs are waiting for.
        let reserved = if classify::is_urgent(&op) {
            Some(shared.place(&shared.reserve, deadline).await?)
        } else {
            shared.place(&shared.window, deadline).await?.forget();
            None
        };

        if waits == Some(true) && shared.window.available_permits() < limits::SESSION_WINDOW_FREE {
            classify::make_non_blocking(&mut op);
            waits = Some(false);
        }

        let (reply, answer) = oneshot::channel();
        // A blocking lock request has no deadline. Dropping the future cancels it.
        let deadline = deadline.filter(|_| waits != Some(true));
        let seq = shared.take(cred, op, compound, Some(reply), deadline, reserved.is_none())?;
        shared.wake();
        Ok(Sent {
            shared,
            answer,
            lock: waits.map(|waits| (seq, waits)),
            _reserved: reserved,
            _waiting: waiting,
        })
    }
}

/// A request in flight.
pub(super) struct Sent<'s> {
    shared: &'s Shared,
    answer: oneshot::Receiver<Response>,
    /// For a lock request: its sequence number, and whether it blocks.
    lock: Option<(u64, bool)>,
    /// Its reserved slot, if it does not use a slot of the window.
    _reserved: Option<SemaphorePermit<'s>>,
    _waiting: Option<Waiting<'s>>,
}

impl Sent<'_> {
    pub(super) async fn answer(mut self) -> FsResult<Response> {
        let _phase = trace::phase("master");
        let answer = (&mut self.answer).await;
        if let Some((seq, _)) = self.lock.take() {
            self.shared.state().handles.reclaim.taken(seq);
        }
        answer.map_err(|_| self.shared.gone())
    }
}

impl Drop for Sent<'_> {
    /// Cancels a lock request that the caller no longer waits for.
    fn drop(&mut self) {
        let Some((seq, waits)) = self.lock.take() else { return };
        // From here on, delivering an answer fails, and the sender notices.
        self.answer.close();
        let mut freed = 0;
        {
            let mut state = self.shared.state();
            if !state.undo_unreceived_lock(seq) && waits {
                state.cancel(seq, &mut freed);
            }
        }
        self.shared.window.add_permits(freed);
        self.shared.wake();
    }
}
