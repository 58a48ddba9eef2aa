//! Executes the core's actions: appends to chunk daemons, and commits, allocations and seals at the master.

use super::{Purpose, Writer, WriterState};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::encrypt::Encryption;
use crate::data::streams::{AppendEvent, AppendLink};
use crate::data::write::core::Core;
use crate::data::write::core::rewrite::Pieces;
use crate::data::write::errors::WriteBackError;
use crate::data::write::{Action, CommitId, PoolPolicy, Waiter};
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Cred, hold, mutation};
use dfs_proto::{ChunkId, FsError, InodeNo, NodeId};
use dfs_telemetry::trace::Span;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long an allocation waits for the answers to failure reports.
const FAILURE_REPORT_WAIT: Duration = Duration::from_secs(10);

impl Writer {
    /// Executes the core's actions. Appends go to their streams under the lock, which keeps them in order.
    pub(super) fn execute_actions(&self, state: &mut WriterState) {
        // All waiters of an inode share one error.
        let mut failures: HashMap<InodeNo, WriteBackError> = HashMap::new();
        loop {
            let mut actions = state.core.drain_actions();
            if actions.is_empty() {
                break;
            }

            // Send commits first. A prepared commit takes longer than its data: the masters log it and then
            // apply it.
            let commits = actions.extract_if(.., |action| matches!(action, Action::Commit { .. }));
            self.commit_together(state, commits);

            for action in actions {
                match action {
                    Action::Append { address, mut request, encryption } => {
                        request.trace = state.trace_of(&request);
                        self.append(state, &address, request, encryption);
                    }
                    Action::Commit { .. } => unreachable!("the commits were taken out"),
                    Action::Alloc { policy, count, beside } => self.alloc(policy, count, beside),
                    Action::Seal { chunk, failed, suspects } => self.seal(chunk, failed, &suspects),
                    Action::Wake { ino, waiter: Waiter::Change(place), result } => {
                        state.followed.push((ino, place, result));
                    }
                    Action::Wake { ino, waiter, result } => {
                        state.spans.remove(&ino);
                        if let Some(flush) = state.flushes.remove(&waiter) {
                            let failure = |error| {
                                failures
                                    .entry(ino)
                                    .or_insert_with(|| self.write_back_error(ino, error))
                                    .clone()
                            };

                            let result = match result.map_err(failure) {
                                // An error that no caller takes is pending again before the lock is released.
                                Err(_) if flush.purpose != Purpose::Report => Ok(None),
                                result => result,
                            };

                            // The waiter may have given up.
                            drop(flush.done.send(result));
                        }
                    }
                    Action::Keep { chunk, offset, bytes } => self.hooks.keep(chunk, offset, bytes),
                }
            }
        }

        if !state.followed.is_empty() {
            self.spawn(|this| async move { this.report_followed() });
        }
    }

    fn append(
        &self,
        state: &mut WriterState,
        address: &str,
        request: v1::AppendRequest,
        encryption: Option<Encryption>,
    ) {
        if !state.links.contains_key(address) {
            state.next_link += 1;
            let link = self.open_link(address, state.next_link);
            state.links.insert(address.to_owned(), (state.next_link, link));
        }
        if !state.links.get(address).is_some_and(|(_, link)| link.send(request, encryption)) {
            state.links.remove(address);
            let error = FsError::new(ErrorCode::ErrorUnavailable, format!("{address}: the stream broke"));
            let now = state.now(&self.env);
            state.core.link_down(address, &error, now);
        }
    }

    fn open_link(&self, address: &str, number: u64) -> AppendLink {
        let this = self.this.clone();
        let at = address.to_owned();
        AppendLink::open(&self.env, &self.handle, address, move |event| {
            let Some(writer) = this.upgrade() else { return };
            match event {
                AppendEvent::Reply(reply) => writer.with(|core, now| core.append_replied(&at, reply, now)),
                AppendEvent::KeepAlive => writer.with(|core, now| core.heard_from(&at, now)),
                AppendEvent::Down(error) => writer.link_down(&at, number, &error),
            }
        })
    }

    /// Handles the end of an append stream. One lock covers removing and reporting it, so the core accounts
    /// for every append sent to it, and later appends go to a new stream.
    fn link_down(&self, address: &str, number: u64, error: &FsError) {
        let mut state = self.lock();
        if state.links.get(address).is_some_and(|(current, _)| *current == number) {
            state.links.remove(address);
            let now = state.now(&self.env);
            state.core.link_down(address, error, now);
            self.execute_actions(&mut state);
            self.work.notify_one();
        }
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, work: impl FnOnce(Arc<Self>) -> F) {
        if let Some(this) = self.this.upgrade() {
            self.handle.spawn(Span::current().instrument(work(this)));
        }
    }

    /// Reports `followed` to the session. This is deferred because the session's lock is taken before the
    /// write path's. Every later commit waits for it.
    fn report_followed(&self) {
        let _in_order = self.report_lock.lock();
        let followed = std::mem::take(&mut self.lock().followed);
        for (ino, place, result) in followed {
            self.master.followed(ino, place, result);
        }
    }

    /// Sends commits from one task, so that they share a frame and a log entry. With a task for each, the
    /// session's stream would run in between.
    fn commit_together(&self, state: &WriterState, actions: impl Iterator<Item = Action>) {
        let commits = actions.filter_map(|action| {
            let Action::Commit { ino, id, cred, commit, last_for, made } = action else { return None };
            let sent = self.this.upgrade()?.commit((ino, id), cred, commit, last_for, made);
            Some(state.span_of(ino).instrument(sent))
        });

        let commits: Vec<_> = commits.collect();
        if !commits.is_empty() {
            self.handle.spawn(futures::future::join_all(commits));
        }
    }

    async fn commit(
        self: Arc<Self>,
        (ino, id): (InodeNo, CommitId),
        cred: Cred,
        commit: v1::Commit,
        last_for: Vec<QueuePosition>,
        made: Vec<v1::CommitSlice>,
    ) {
        self.report_followed();
        let answer = self.master.commit(&cred, commit, &last_for).await;
        let result = answer.and_then(|body| match body {
            Body::Entry(entry) => Ok(entry.attr),
            other => Err(unexpected(&other)),
        });
        if let Ok(attr) = &result {
            self.hooks.committed(ino, &made, attr.as_ref());
        }

        // If a new session has begun since, the confirmation finds nothing there, which is harmless.
        let session = self.master.session();
        match &result {
            Err(error) if error.code == ErrorCode::ErrorConflict => {
                self.save_conflicting(ino, error, |core, now| {
                    let pieces = core.conflicting(ino, id);
                    core.committed((ino, id), session, Err(error.clone()), now);
                    pieces
                });
            }
            _ => self.with(|core, now| {
                core.committed((ino, id), session, result, now);
                self.settle_entry(core, ino);
            }),
        }
    }

    /// Saves the data that `take` removes from the buffer. The save begins before any caller gets the error.
    pub(crate) fn save_conflicting(
        &self,
        ino: InodeNo,
        cause: &FsError,
        take: impl FnOnce(&mut Core, Duration) -> Pieces,
    ) {
        let save = self.outage_hooks().map(|hooks| hooks.begin_save(ino, cause));
        let pieces = self.with(take);
        if let Some(save) = save {
            // The receiver is gone only while the client shuts down.
            let _gone = save.send(pieces);
        }
    }

    fn alloc(&self, policy: PoolPolicy, count: u32, beside: Vec<v1::Placement>) {
        self.spawn(|this| async move {
            // Requests can overtake each other, and the master avoids a daemon only once it has the failure
            // report.
            let _in_time = tokio::time::timeout(FAILURE_REPORT_WAIT, this.failure_reports.closed()).await;
            let request = v1::AllocChunks {
                count,
                replicas: policy.replicas,
                chunk_size: policy.chunk_size,
                placements: beside,
                nonce: 0,
                min_replicas: policy.min_replicas,
                class: policy.class,
                is_strict: policy.is_strict,
            };

            let answer = this.master.mutate(&Cred::default(), mutation::Op::AllocChunks(request)).await;
            let result = answer.and_then(|body| match body {
                Body::Chunks(chunks) => Ok(chunks.chunks),
                other => Err(unexpected(&other)),
            });
            this.with(|core, now| core.allocated(policy, result, now));
        });
    }

    fn seal(&self, chunk: ChunkId, failed: bool, suspects: &[NodeId]) {
        let report = (!suspects.is_empty()).then(|| self.failure_reports.subscribe());
        let suspects = suspects.iter().map(|node| node.get()).collect();
        let request = v1::SealChunk { chunk: chunk.get(), failed, suspects };
        self.spawn(|this| async move {
            if let Ok(_permit) = this.seals.acquire().await
                && let Err(error) = this.master.hold(&Cred::default(), hold::Op::SealChunk(request)).await
            {
                // Nothing is lost: the chunk is fenced and sealed when the session ends.
                tracing::warn!(%chunk, %error, "cannot ask the master to seal a chunk");
            }
            drop(report);
            this.with(Core::sealed);
        });
    }
}

fn unexpected(body: &Body) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("unexpected response from the master: {body:?}"))
}
