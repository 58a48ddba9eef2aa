//! Per-chunk work queue: serializes a chunk's mutations, with a runner that exists only while there is work.
//!
//! The first job starts the runner. It takes queued jobs in batches, so waiting appends share one write, and
//! exits when the queue is empty. Syncs run concurrently: the fdatasync of record n does not delay the write
//! of record n + 1.

use super::StoreContext;
use super::append::NewRecord;
use super::chunk::{Chunk, Phase};
use super::commands::CommandOutcome;
use super::dirs::DataDir;
use super::dirs::moves::Move;
use super::dirs::shares::{self, Turn};
use super::disk_watchdog;
use super::durable::WriteProgress;
use super::staged_replica::StagedReplica;
use dfs_env::defect::{self, Defect};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{UNSYNCED_BYTES, WRITE_BATCH_BYTES, WRITE_BATCH_RECORDS, WRITE_INLINE_BYTES};
use dfs_proto::{Epoch, FsError, FsResult};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// Receives the result of an append.
pub type ProgressSender = oneshot::Sender<FsResult<WriteProgress>>;

/// A mutation of a chunk.
pub enum Job {
    Append { record: NewRecord, sync: bool, done: ProgressSender },
    Order { order: ChunkCommand, done: oneshot::Sender<FsResult<CommandOutcome>> },
}

/// A command of the leader for one chunk.
pub enum ChunkCommand {
    Fence(Epoch),
    Seal {
        epoch: Epoch,
        length: u64,
    },
    Delete,
    /// Put this finished copy in its place.
    Install(Box<StagedReplica>),
    /// The same for a copy of its own file on another disk.
    Move(Box<Move>),
    /// Use this file of it, too, that a disk had which stood still at the start.
    TakeIn(Arc<Chunk>),
    /// Remove what is left of it in other directories.
    DropSpares,
    /// Close its file, whose disk has failed.
    Close,
    /// Forget its files in directories that were removed or replaced.
    ForgetDetached,
}

impl ChunkCommand {
    /// The disk that it needs, if that is not the one where the chunk is.
    pub(super) fn dir(&self) -> Option<Arc<DataDir>> {
        match self {
            Self::Install(draft) => Some(draft.dir()),
            Self::Move(copied) => Some(copied.target()),
            _ => None,
        }
    }
}

/// The queued jobs. Their producers bound them: each holds a memory permit (`server/append.rs`) or is a
/// command of the leader.
#[derive(Default)]
pub struct Jobs {
    waiting: VecDeque<Job>,
    running: bool,
    /// The chunk has no file and has left the store: add the job to a new one.
    gone: bool,
}

/// What the runner does next.
enum Work {
    Append(Vec<NewRecord>, Vec<(bool, ProgressSender)>),
    Order(ChunkCommand, oneshot::Sender<FsResult<CommandOutcome>>),
}

/// Keeps the chunk usable if its runner panics. Waiters see their senders dropped.
struct RunnerGuard<'a>(&'a Mutex<Jobs>);

impl Drop for RunnerGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut jobs = self.0.lock();
            jobs.running = false;
            jobs.waiting.clear();
        }
    }
}

impl Chunk {
    /// Adds a job. Gives it back when the chunk has left the store.
    pub(super) fn add(self: &Arc<Self>, job: Job) -> Result<(), Box<Job>> {
        let mut jobs = self.jobs.lock();
        if jobs.gone {
            return Err(Box::new(job));
        }
        jobs.waiting.push_back(job);
        if !std::mem::replace(&mut jobs.running, true) {
            tokio::spawn(Arc::clone(self).run());
        }
        Ok(())
    }

    async fn run(self: Arc<Self>) {
        let _guard = RunnerGuard(&self.jobs);
        while let Some(work) = self.next_work() {
            match work {
                Work::Append(records, answers) => self.run_appends(records, answers).await,
                Work::Order(order, done) => {
                    let dir = order.dir().or_else(|| self.dir());
                    let change = move |chunk: &Self| match order {
                        ChunkCommand::Fence(epoch) => chunk.fence(epoch),
                        ChunkCommand::Seal { epoch, length } => chunk.seal(epoch, length),
                        ChunkCommand::Delete => chunk.delete().and_then(|()| chunk.drop_spares()),
                        ChunkCommand::Install(draft) => chunk.install(*draft),
                        ChunkCommand::Move(copied) => chunk.complete_move(*copied),
                        ChunkCommand::TakeIn(other) => Ok(chunk.adopt_duplicate(other)),
                        ChunkCommand::DropSpares => chunk.drop_spares(),
                        ChunkCommand::Close => Ok(chunk.close()),
                        ChunkCommand::ForgetDetached => chunk.forget_detached(),
                    };

                    let result = self.change(dir, change).await;
                    if done.send(result.unwrap_or_else(|error| Err(error.into()))).is_err() {
                        // The leader has disconnected, or its command has timed out.
                        self.shared.note(self.id);
                    }
                }
            }

            self.progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Changes the chunk's file on one of the few threads that may wait for the disk `dir`.
    async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        dir: Option<Arc<DataDir>>,
        change: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> std::io::Result<T> {
        let slot = match dir {
            Some(dir) => dir.changes.slot().await,
            None => None,
        };
        let chunk = Arc::clone(self);
        let call = move || {
            let result = change(&chunk);
            drop(slot);
            Ok(result)
        };
        self.shared.env.blocking(call).await
    }

    fn next_work(&self) -> Option<Work> {
        // The map's lock first, as everywhere: see the lock order at `Chunk::jobs`.
        let mut map = (self.phase() == Phase::Absent).then(|| self.shared.chunks.lock());
        let mut jobs = self.jobs.lock();
        let mut records = Vec::new();
        let mut answers = Vec::new();
        let mut bytes = 0;

        while let Some(job) = jobs.waiting.pop_front() {
            match job {
                Job::Append { record, sync, done } => {
                    bytes += record.payload.len();
                    records.push(record);
                    answers.push((sync, done));
                    if records.len() >= WRITE_BATCH_RECORDS || bytes >= WRITE_BATCH_BYTES {
                        break;
                    }
                }
                Job::Order { order, done } if records.is_empty() => return Some(Work::Order(order, done)),
                order @ Job::Order { .. } => {
                    jobs.waiting.push_front(order);
                    break;
                }
            }
        }

        if !records.is_empty() {
            return Some(Work::Append(records, answers));
        }

        jobs.running = false;
        if let Some(map) = &mut map {
            jobs.gone = true;
            map.remove(&self.id);
        }
        None
    }

    async fn run_appends(self: &Arc<Self>, records: Vec<NewRecord>, answers: Vec<(bool, ProgressSender)>) {
        let bytes: usize = records.iter().map(|record| record.payload.len()).sum();
        let ends: Vec<u64> = records.iter().map(NewRecord::end).collect();
        let syncs = answers.iter().any(|(sync, _)| *sync);
        let turn = self.await_turn(&records, bytes as u64, syncs).await;

        // A few bytes into the page cache take less time than a change of thread. Creating a file may not be
        // quick, and while the disk is at work a write may have to wait for the file system's journal: if the
        // disk hangs, so would the whole daemon.
        let at_rest = || self.dir().is_some_and(|dir| dir.changes.is_idle());
        let results = if bytes <= WRITE_INLINE_BYTES && self.phase() == Phase::Open && at_rest() {
            self.append(&records)
        } else {
            match self.change(self.dir(), move |chunk| chunk.append(&records)).await {
                Ok(results) => results,
                Err(error) => answers.iter().map(|_| Err(FsError::from_io(&error))).collect(),
            }
        };

        for (((sync, done), result), end) in answers.into_iter().zip(results).zip(ends) {
            match result {
                Ok(length) if sync && defect::has(Defect::AckBeforeSync) => {
                    let _ = done.send(Ok(WriteProgress { length, synced: length }));
                    if self.syncs.lock().start() {
                        tokio::spawn(Arc::clone(self).run_syncs());
                    }
                }
                Ok(_) if sync && self.held().synced < end => self.request_sync(end, done),
                // The caller may have been cancelled.
                Ok(length) => drop(done.send(Ok(WriteProgress { length, synced: self.held().synced }))),
                Err(error) => drop(done.send(Err(error))),
            }
        }

        let held = self.held();
        if let Some(turn) = turn
            && syncs
        {
            self.syncs.lock().hold(turn);
        }
        if held.length.saturating_sub(held.synced) >= UNSYNCED_BYTES && self.syncs.lock().start() {
            tokio::spawn(Arc::clone(self).run_syncs());
        }
    }

    /// The wait holds up only this chunk, and ends before its writer takes the disk for a stalled one. A
    /// command of the leader does not wait for all batches before it.
    async fn await_turn(&self, records: &[NewRecord], bytes: u64, syncs: bool) -> Option<Turn> {
        if self.jobs.lock().waiting.iter().any(|job| matches!(job, Job::Order { .. })) {
            return None;
        }

        let held = self.held();
        let unsynced = if syncs { held.length.saturating_sub(held.synced) } else { 0 };
        let request =
            shares::Request { identity: records.first()?.identity, bytes, awaited_bytes: bytes + unsynced };
        self.dir()?.await_turn(request, self.shared.dirs.patience * 2 / 3).await
    }

    /// Answers `done` when everything below `upto` is on disk.
    fn request_sync(self: &Arc<Self>, upto: u64, done: ProgressSender) {
        if self.syncs.lock().ask(upto, done) {
            dfs_env::spawn_eager(Arc::clone(self).run_syncs());
        }
    }

    async fn run_syncs(self: Arc<Self>) {
        loop {
            // Each disk has its own: one that hangs must not take those of the others.
            let slot = match self.dir() {
                Some(dir) => disk_watchdog::slot(&dir.syncs).await,
                None => None,
            };
            let chunk = Arc::clone(&self);
            let call = move || {
                let result = chunk.sync();
                drop(slot);
                Ok(result)
            };

            let result = self.shared.env.blocking(call).await.unwrap_or_else(|error| Err(error.into()));
            self.progress.fetch_add(1, Ordering::Relaxed);
            let mut syncs = self.syncs.lock();
            if !syncs.ended(&result, self.held().length) {
                return;
            }
        }
    }
}

trait FromIo {
    fn from_io(error: &std::io::Error) -> Self;
}

impl FromIo for FsError {
    /// The same cause for everybody who waited for one call.
    fn from_io(error: &std::io::Error) -> Self {
        Self::new(ErrorCode::ErrorIo, error.to_string())
    }
}

impl StoreContext {
    /// Adds a job to a chunk's queue; the chunk is made known when it was not.
    pub(super) fn submit(self: &Arc<Self>, id: dfs_proto::ChunkId, mut job: Job) {
        loop {
            let chunk = Arc::clone(
                self.chunks.lock().entry(id).or_insert_with(|| Arc::new(Chunk::absent(id, Arc::clone(self)))),
            );
            match chunk.add(job) {
                Ok(()) => return,
                Err(back) => job = *back,
            }
        }
    }
}
