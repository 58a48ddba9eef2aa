//! Commits of buffered data. They have no deadline, so the write path always learns their outcome, and none
//! is submitted while its file's lease is lost.

use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker::Barrier;
use crate::session::Session;
use crate::session::classify::change_in;
use crate::session::requests::{Completion, Outcome, PendingRequest, Response};
use crate::session::state::SessionState;
use dfs_proto::v1::{self, Cred, ErrorCode, mutation, request};
use dfs_proto::{FsError, FsResult, InodeNo};
use dfs_telemetry::trace;
use tokio::sync::oneshot;

fn request_of(commit: v1::Commit) -> request::Op {
    request::Op::Mutation(v1::Mutation { op: Some(mutation::Op::Commit(commit)) })
}

/// The response to a commit that was not sent.
fn lease_lost() -> Response {
    let error = FsError::new(ErrorCode::ErrorStaleEpoch, "the file's write lease was lost");
    Response { answered: true, ..Response::nothing(error) }
}

impl Session {
    /// As [`Session::commit`], without a deadline.
    pub(crate) async fn commit_buffered(
        &self,
        cred: &Cred,
        commit: v1::Commit,
        last_for: &[QueuePosition],
    ) -> Response {
        let ordered = {
            let mut state = self.shared.state();
            if state.orders_commits(commit.ino) {
                Ok(state.submit_commit(cred, commit, last_for, None))
            } else {
                Err(commit)
            }
        };

        let response = match ordered {
            Ok((answer, outcome)) => {
                self.shared.settle(outcome);
                let _phase = trace::phase("master");
                answer.await.map_err(|_| self.shared.gone())
            }
            Err(commit) => self.commit_after_barrier(cred, commit).await,
        };
        response.unwrap_or_else(Response::nothing)
    }

    async fn commit_after_barrier(&self, cred: &Cred, commit: v1::Commit) -> FsResult<Response> {
        let shared = &self.shared;
        let ino = InodeNo(commit.ino);
        let op = request_of(commit);
        let is_lost = || shared.leases.lost_at(ino).is_some();

        let barrier = shared.state().before_commit(&op, ino.get());
        if barrier != Barrier::Nothing {
            tokio::select! {
                biased;
                caught_up = shared.catch_up(|_| barrier, None) => caught_up?,
                lost = shared.watch(|_| is_lost(), None) => lost?,
            }
        }
        let _slot = shared.reserve.acquire().await.map_err(|_| shared.gone())?;

        let (reply, answer) = oneshot::channel();
        {
            let mut state = shared.state();
            if let Some(error) =
                state.lifecycle.broken.as_ref().or(state.async_meta.tracker.failed_create(&op))
            {
                return Err(error.clone());
            }
            // Leases end under this mutex.
            if is_lost() {
                return Ok(lease_lost());
            }
            state.submit(cred, op, Some(reply), None, false);
        }
        shared.wake();

        let _phase = trace::phase("master");
        answer.await.map_err(|_| shared.gone())
    }

    /// Confirms or drops a file's prepared commit, ahead of all queued operations.
    pub(crate) async fn decide_prepared(&self, ino: InodeNo, outcome: v1::Confirmed) -> FsResult<()> {
        let op = request_of(v1::Commit { ino: ino.get(), confirms: Some(outcome), ..v1::Commit::default() });
        self.try_call(&Cred::default(), op, |_, _| Barrier::Nothing).await?.result.map(drop)
    }

    /// Detaches the queued operations from a revoked lease, and fails its queued commit. False: a commit is
    /// in flight.
    pub(crate) fn detach_from_lease(&self, ino: InodeNo) -> bool {
        let mut outcome = Outcome::default();
        let is_detached = self.shared.state().detach_from_lease(ino, &mut outcome);
        self.shared.settle(outcome);
        is_detached
    }

    /// Whether the masters have been silent for this long.
    pub(crate) fn is_silent_for(&self, time: std::time::Duration) -> bool {
        self.shared.state().connection.silent_since().is_some_and(|since| since.elapsed() >= time)
    }

    /// Why the client can never reach the masters again, if that is so.
    pub(crate) fn fatal_error(&self) -> Option<FsError> {
        self.shared.state().lifecycle.broken.clone()
    }

    /// The last refusal of an acknowledged operation on an inode.
    pub(crate) fn last_failure(&self, ino: InodeNo) -> Option<(u64, FsError)> {
        self.shared.state().async_meta.tracker.failures.last(ino)
    }

    /// The user who last opened a file for writing, while it is open at the master. If the master has
    /// refused to create it: its creator.
    pub(crate) fn writer_of(&self, ino: InodeNo) -> Option<Cred> {
        let state = self.shared.state();
        let creator = || state.async_meta.refused_creators.peek(&ino.get());
        state.handles.reclaim.writer(ino.get()).or_else(creator).cloned()
    }

    /// Whether the buffered data of a file may come from another user than [`Session::writer_of`].
    pub(crate) fn has_several_writers(&self, ino: InodeNo) -> bool {
        self.shared.state().handles.reclaim.has_several_writers(ino.get())
    }
}

impl SessionState {
    pub(super) fn detach_from_lease(&mut self, ino: InodeNo, outcome: &mut Outcome) -> bool {
        let is_commit = |pending: &PendingRequest| match change_in(&pending.request) {
            Some(mutation::Op::Commit(commit)) => commit.ino == ino.get(),
            _ => false,
        };
        self.async_meta.tracker.revoke(ino.get());

        let queued = self.async_meta.queue.take(is_commit);
        if queued.iter().any(|pending| pending.leads) {
            self.async_meta.queue.wait_again(|pending| pending.awaits);
        }
        let replies = queued.into_iter().filter_map(|pending| pending.reply);
        outcome.completions.extend(replies.map(|reply| Completion {
            reply,
            response: lease_lost(),
            granted_lock: None,
        }));

        !self.requests.pending.values().any(|pending| is_commit(pending))
    }
}
