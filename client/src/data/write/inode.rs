//! Write-back state of one inode, from unsent data to its commit. No I/O.

use super::attrs::{AttrSet, PendingAttrs};
use super::commit::prepared::{Fate, Prepared, PreparedSlices};
use super::extents::{Extents, Run};
use super::{CommitId, PoolPolicy, RunNo, Waiter};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::journal::Stamp;
use bytes::Bytes;
use dfs_proto::v1::{self, Attr, Timestamp};
use dfs_proto::{ChunkId, Epoch, FsError};
use std::collections::VecDeque;
use std::time::Duration;

/// A part of a run that was sent to a chunk. It is either committed, or resent if its chunk is abandoned.
#[derive(Clone, Debug)]
pub struct Record {
    pub run: RunNo,
    /// Where it begins in the file.
    pub offset: u64,
    pub bytes: Bytes,
    /// When its oldest byte was written.
    pub since: Duration,
    pub chunk: ChunkId,
    pub epoch: Epoch,
    /// Where it begins in the chunk.
    pub chunk_offset: u64,
    /// The chunk offset at which the daemons' record ends. For a piece of a pack, that is the end of the
    /// pack.
    pub record_end: u64,
}

impl Record {
    #[must_use]
    pub fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    #[must_use]
    pub fn file_end(&self) -> u64 {
        self.offset + self.len()
    }

    /// In an encrypted chunk this lies a little before the end of its stored bytes, and still within its
    /// record.
    #[must_use]
    pub fn chunk_end(&self) -> u64 {
        self.chunk_offset + self.len()
    }
}

/// A commit in flight.
#[derive(Debug)]
pub struct Committing {
    pub id: CommitId,
    pub kill_priv: Option<v1::Cred>,
    pub records: Vec<Record>,
    /// Attributes that it sets.
    pub attrs: Option<PendingAttrs>,
    /// Set for a prepared commit, which is sent while its data is still in flight.
    pub ahead: Option<PreparedSlices>,
}

impl Committing {
    /// Removes its records. The response handler then treats them as lost.
    pub fn drop_bytes(&mut self) -> Vec<Record> {
        self.kill_priv = None;
        self.attrs = None;
        if let Some(ahead) = &mut self.ahead {
            ahead.fate = Fate::Lost;
        }
        std::mem::take(&mut self.records)
    }
}

/// The write-back state of an inode with uncommitted data.
#[derive(Debug)]
pub struct Inode {
    pub policy: PoolPolicy,
    /// The dirty data that reads overlay on the committed data.
    pub extents: Extents,
    /// The last run cut.
    pub last_run: RunNo,
    /// Runs that wait for a chunk, oldest first.
    pub queued: VecDeque<Run>,
    /// Total bytes in `queued`.
    pub queued_bytes: u64,
    /// How many of those bytes the pool has counted.
    pub counted_bytes: u64,
    /// Records in chunks, oldest first; all older than `queued`.
    pub sent: VecDeque<Record>,
    /// All older than `sent`.
    pub committing: Option<Committing>,
    /// Older than `committing`, which carries its outcome.
    pub prepared: Option<Prepared>,
    /// The commit target: runs up to this one are to be synced and committed now.
    pub target: RunNo,
    /// Waiters, each with the last run that it waits for.
    pub waiters: Vec<(RunNo, Waiter)>,
    /// The chunk that took the last record. Reusing it lets adjacent file ranges become one slice.
    pub chunk: Option<ChunkId>,
    /// Whether the inode is in the send queue.
    pub in_line: bool,
    pub mtime: Timestamp,
    /// Buffered attribute changes, newer than those in `committing`.
    pub attrs: Option<PendingAttrs>,
    /// The next commit clears suid, sgid and capabilities.
    pub kill_priv: Option<v1::Cred>,
    /// The answer to the last commit.
    pub attr: Option<Attr>,
    /// The unreported error for which data was dropped.
    pub error: Option<FsError>,
    /// The error was reported to a sync of all files, but not to the writer.
    pub told_sync: bool,
    /// An error that a write returned. The next sync or close reports it too.
    pub told_write: Option<FsError>,
    /// When it last made progress: its first write, or a commit.
    pub progress_at: Duration,
    pub stamp: Stamp,
}

impl Inode {
    #[must_use]
    pub fn new(policy: PoolPolicy, now: Duration) -> Self {
        Self {
            policy,
            extents: Extents::default(),
            last_run: RunNo::default(),
            queued: VecDeque::new(),
            queued_bytes: 0,
            counted_bytes: 0,
            sent: VecDeque::new(),
            committing: None,
            prepared: None,
            target: RunNo::default(),
            waiters: Vec::new(),
            chunk: None,
            in_line: false,
            mtime: Timestamp::default(),
            attrs: None,
            kill_priv: None,
            attr: None,
            error: None,
            told_sync: false,
            told_write: None,
            progress_at: now,
            stamp: Stamp::default(),
        }
    }

    /// The state that remains after its data is dropped: a commit in flight, and a prepared commit.
    #[must_use]
    pub fn without_bytes(&self, committing: Option<Committing>, prepared: Option<Prepared>) -> Self {
        let mut rest = Self::new(self.policy, self.progress_at);
        rest.last_run = self.last_run;
        rest.target = self.last_run;
        rest.mtime = self.mtime;
        for record in prepared.iter().flat_map(|prepared| &prepared.records) {
            rest.extents.show(record.run, record.offset, &record.bytes);
        }
        rest.committing = committing;
        rest.prepared = prepared;
        rest
    }

    /// Nothing waits to be committed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.oldest_run().is_none()
            && self.extents.unsent() == 0
            && self.committing.is_none()
            && self.prepared.is_none()
    }

    /// Whether all written data is durable.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.oldest_volatile().is_none() && self.extents.unsent() == 0
    }

    /// Bytes in memory.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        let records = self.in_commits().chain(&self.sent);
        self.extents.unsent() + self.queued_bytes + records.map(Record::len).sum::<u64>()
    }

    /// The records of the prepared commit and of the commit in flight.
    pub fn in_commits(&self) -> impl Iterator<Item = &Record> {
        let prepared = self.prepared.iter().flat_map(|prepared| &prepared.records);
        prepared.chain(self.committing.iter().flat_map(|commit| &commit.records))
    }

    /// Whether no state is left, so that the entry can be removed.
    #[must_use]
    pub fn is_forgettable(&self) -> bool {
        let all_reported = self.error.is_none() && self.told_write.is_none();
        self.is_clean() && self.waiters.is_empty() && all_reported && self.kill_priv.is_none()
    }

    /// The oldest run with uncommitted data or attributes.
    #[must_use]
    pub fn oldest_run(&self) -> Option<RunNo> {
        let prepared = self.prepared.as_ref().and_then(|prepared| prepared.records.first());
        prepared.map(|record| record.run).or_else(|| self.oldest_uncommitted())
    }

    /// The same, ignoring the prepared commit.
    #[must_use]
    pub fn oldest_uncommitted(&self) -> Option<RunNo> {
        let committing = self.committing.as_ref().and_then(|commit| commit.records.first());
        let bytes = committing.map(|record| record.run).or_else(|| self.oldest_bytes());
        let attrs = self.attrs_unsettled().next().map(|attrs| attrs.run);
        bytes.into_iter().chain(attrs).min()
    }

    /// Attributes that are set but not committed: those in a commit, then those that came later.
    pub fn attrs_unsettled(&self) -> impl Iterator<Item = &PendingAttrs> {
        let setting = self.committing.as_ref().and_then(|commit| commit.attrs.as_ref());
        setting.into_iter().chain(&self.attrs)
    }

    /// The oldest run of bytes that no commit names yet.
    #[must_use]
    pub fn oldest_bytes(&self) -> Option<RunNo> {
        self.sent.front().map(|record| record.run).or_else(|| self.queued.front().map(|run| run.no))
    }

    /// Whether some waiter would report an error to a program.
    #[must_use]
    pub fn tells(&self) -> bool {
        self.waiters.iter().any(|(_, waiter)| matches!(waiter, Waiter::Flush(_) | Waiter::Sync(_)))
    }

    /// Whether a name change waits for the data.
    #[must_use]
    pub fn is_followed(&self) -> bool {
        self.waiters.iter().any(|(_, waiter)| matches!(waiter, Waiter::Change(_)))
    }

    /// Whether at most one commit is needed to make the inode clean, counting the one in flight.
    pub fn is_one_commit(&self) -> bool {
        let rest = self.oldest_bytes().is_some() || self.attrs.is_some() || self.extents.unsent() > 0;
        match (&self.prepared, &self.committing) {
            (Some(prepared), None) => prepared.ahead.fate == Fate::Stored && !rest,
            (_, Some(commit)) => commit.ahead.is_none() && !rest,
            (None, None) => true,
        }
    }

    /// Whether all data written before the buffered attribute change is already in a commit.
    #[must_use]
    pub fn attrs_are_next(&self) -> bool {
        let Some(attrs) = &self.attrs else { return false };
        self.oldest_bytes().is_none_or(|run| run > attrs.run)
    }

    /// The uncommitted attribute changes, merged, and their ctime.
    #[must_use]
    pub fn attrs_shown(&self) -> Option<(AttrSet, Timestamp)> {
        let all = self.attrs_unsettled().map(|attrs| (attrs.set, attrs.ctime));
        all.reduce(|(mut set, _), (later, ctime)| {
            set.then(later);
            (set, ctime)
        })
    }

    /// The write time of the oldest run beyond the commit target.
    #[must_use]
    pub fn oldest_unasked(&self) -> Option<Duration> {
        let sent = self.sent.get(self.sent.partition_point(|record| record.run <= self.target));
        let queued = self.queued.get(self.queued.partition_point(|run| run.no <= self.target));
        sent.map(|record| record.since).into_iter().chain(queued.map(|run| run.since)).min()
    }

    /// Queues what is unsent.
    pub fn cut_all(&mut self) {
        let runs = self.extents.cut_all(&mut self.last_run);
        self.queue(runs);
    }

    /// Queues the pieces that have reached the maximum record length.
    pub fn cut_full(&mut self) {
        let runs = self.extents.cut_full(&mut self.last_run);
        self.queue(runs);
    }

    fn queue(&mut self, runs: Vec<Run>) -> u64 {
        let bytes = runs.iter().map(|run| run.bytes.len() as u64).sum();
        self.queued_bytes += bytes;
        self.queued.extend(runs);
        bytes
    }

    /// Takes at most `limit` bytes from the front of the queue.
    pub fn take_queued(&mut self, limit: u64) -> Option<Run> {
        let front = self.queued.front_mut()?;
        let taken = match usize::try_from(limit) {
            Ok(limit) if limit < front.bytes.len() => {
                let head = Run { bytes: front.bytes.split_to(limit), ..front.clone() };
                front.offset += head.bytes.len() as u64;
                head
            }
            _ => self.queued.pop_front()?,
        };
        self.queued_bytes -= taken.bytes.len() as u64;
        Some(taken)
    }

    /// Whether everything up to the target is in chunks.
    #[must_use]
    pub fn target_is_sent(&self) -> bool {
        self.queued.front().is_none_or(|run| run.no > self.target)
    }

    /// Requeues a failed record's visible data as new runs. Returns their total length.
    pub fn requeue(&mut self, record: &Record) -> u64 {
        let again = self.extents.recut(
            record.run,
            record.offset,
            record.file_end(),
            record.since,
            &mut self.last_run,
        );

        let bytes = self.queue(again);
        if let Some(attrs) = self.attrs.as_mut().filter(|attrs| attrs.run > record.run) {
            // The attributes were set after this data was written, so they must still be committed after it.
            self.last_run.0 += 1;
            attrs.run = self.last_run;
        }

        // The write that hid the record's other bytes may not be cut yet. The record's waiters must wait for
        // that write instead. Otherwise, after a crash, the file could show data older than both.
        let awaited = |(target, _): &(RunNo, Waiter)| *target >= record.run;
        if record.run <= self.target || self.waiters.iter().any(awaited) {
            self.cut_all();
            self.target = self.last_run;
        }

        for (target, _) in &mut self.waiters {
            if *target >= record.run {
                *target = self.last_run;
            }
        }
        bytes
    }

    /// Sets the time of the next commit, unless anything but plain data is pending.
    pub(super) fn touch_between_commits(&mut self, mtime: Timestamp) -> bool {
        let is_plain = self.committing.is_none()
            && self.prepared.is_none()
            && self.attrs.is_none()
            && self.error.is_none();
        if is_plain {
            self.mtime = mtime;
        }
        is_plain
    }

    /// Drops a buffered mtime, because a later write supersedes it.
    pub fn forget_set_mtime(&mut self) {
        let setting = self.committing.as_mut().and_then(|commit| commit.attrs.as_mut());
        for attrs in setting.into_iter().chain(self.attrs.as_mut()) {
            attrs.set.mtime = None;
        }
    }

    /// Buffers attribute changes, ordered after all data written before the last of them.
    pub fn set(&mut self, mut attrs: PendingAttrs, later: Option<PendingAttrs>) {
        if let Some(later) = later {
            // Waiters for the earlier change now wait for both.
            for (target, _) in &mut self.waiters {
                if *target >= attrs.run {
                    *target = later.run.max(*target);
                }
            }
            attrs.then(&later);
        }
        self.attrs = Some(attrs);
    }

    /// The name changes that wait only for data and attributes that are already in a commit.
    pub fn last_for(&self) -> Vec<QueuePosition> {
        let attrs = self.attrs.as_ref().map(|attrs| attrs.run);
        let oldest = self.oldest_bytes().into_iter().chain(attrs).min();
        let waiters = self.waiters.iter().filter(|(target, _)| oldest.is_none_or(|oldest| *target < oldest));
        let place = |(_, waiter): &(RunNo, Waiter)| match waiter {
            Waiter::Change(place) => Some(*place),
            Waiter::Flush(_) | Waiter::Sync(_) => None,
        };
        waiters.filter_map(place).collect()
    }

    /// Removes and returns the waiters whose data is committed, or durable if that is all they need.
    pub fn satisfied(&mut self) -> Vec<Waiter> {
        let durable = self.oldest_volatile();
        let committed = self.oldest_run();
        let undecided = self.is_undecided();
        let is_done = |(target, waiter): &(RunNo, Waiter)| match waiter {
            Waiter::Sync(_) => durable.is_none_or(|oldest| *target < oldest),
            Waiter::Flush(_) | Waiter::Change(_) => {
                !undecided && committed.is_none_or(|oldest| *target < oldest)
            }
        };
        let (done, waiting) = self.waiters.drain(..).partition(is_done);
        self.waiters = waiting;
        let done: Vec<(RunNo, Waiter)> = done;
        done.into_iter().map(|(_, waiter)| waiter).collect()
    }
}
