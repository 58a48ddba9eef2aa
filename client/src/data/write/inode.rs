//! Write-back state of one inode, from unsent data to its commit. No I/O.

use super::attrs::{AttrSet, PendingAttrs};
use super::commit::prepared::{Fate, Prepared, PreparedSlices};
use super::extents::{Extents, Run};
use super::{CommitId, PoolPolicy, RunNo, Waiter};
use crate::async_meta::ordered_queue::QueuePosition;
use bytes::Bytes;
use dfs_proto::v1::{self, Attr, Timestamp};
use dfs_proto::{ChunkId, Epoch, FsError};
use std::collections::VecDeque;
use std::time::Duration;

/// A part of a run that stands in a chunk. It is committed, or its chunk is given up and it is sent again.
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
    /// Where in the chunk the daemons' record ends that has it: behind its own end if it is a piece of a pack.
    pub record_end: u64,
}

impl Record {
    #[must_use]
    pub fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Never: a record without bytes is not made.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    #[must_use]
    pub fn file_end(&self) -> u64 {
        self.offset + self.len()
    }

    #[must_use]
    pub fn chunk_end(&self) -> u64 {
        self.chunk_offset + self.len()
    }
}

/// A commit that the master has not answered.
#[derive(Debug)]
pub struct Committing {
    pub id: CommitId,
    pub kill_priv: Option<v1::Cred>,
    pub records: Vec<Record>,
    /// Attributes that it sets.
    pub attrs: Option<PendingAttrs>,
    /// It is only to be noted, as its bytes are on their way.
    pub ahead: Option<PreparedSlices>,
}

impl Committing {
    /// Takes out its records. Its answer will find that they are lost.
    pub fn drop_bytes(&mut self) -> Vec<Record> {
        (self.kill_priv, self.attrs) = (None, None);
        if let Some(ahead) = &mut self.ahead {
            ahead.fate = Fate::Lost;
        }
        std::mem::take(&mut self.records)
    }
}

/// Everything about an inode with bytes that are not committed.
#[derive(Debug)]
pub struct Inode {
    pub policy: PoolPolicy,
    /// What the file shows beyond what is committed.
    pub extents: Extents,
    /// The last run cut.
    pub last_run: RunNo,
    /// Runs that wait for room in a chunk, oldest first.
    pub queued: VecDeque<Run>,
    /// Bytes in them.
    pub queued_bytes: u64,
    /// As many of these as the pool knows of.
    pub counted_bytes: u64,
    /// Records in chunks, oldest first; all older than `queued`.
    pub sent: VecDeque<Record>,
    /// All older than `sent`.
    pub committing: Option<Committing>,
    /// All older than `committing`, which tells what becomes of it.
    pub prepared: Option<Prepared>,
    /// Runs up to here shall be synced and committed now.
    pub target: RunNo,
    /// Who waits until everything up to a run is committed.
    pub waiters: Vec<(RunNo, Waiter)>,
    /// The chunk that took the last record: neighbours in a file become one slice.
    pub chunk: Option<ChunkId>,
    /// Whether it stands in the line of inodes with queued runs.
    pub in_line: bool,
    pub mtime: Timestamp,
    /// Attributes that were set since; what is in `committing` is older.
    pub attrs: Option<PendingAttrs>,
    /// The next commit clears suid, sgid and capabilities.
    pub kill_priv: Option<v1::Cred>,
    /// The answer to the last commit.
    pub attr: Option<Attr>,
    /// Why bytes were dropped; not reported yet.
    pub error: Option<FsError>,
    /// Reported to a sync of everything, but not to who wrote them.
    pub told_sync: bool,
    /// What a write was answered: the next sync or close tells of it, too.
    pub told_write: Option<FsError>,
    /// When it last made progress: its first byte came, or a commit.
    pub progress_at: Duration,
}

impl Inode {
    #[must_use]
    pub fn new(policy: impl Into<PoolPolicy>, now: Duration) -> Self {
        let policy = policy.into();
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
        }
    }

    /// What is left of it when its bytes are dropped: a commit in flight, and one that the masters have noted.
    #[must_use]
    pub fn without_bytes(&self, committing: Option<Committing>, prepared: Option<Prepared>) -> Self {
        let mut rest = Self::new(self.policy, self.progress_at);
        (rest.last_run, rest.target, rest.mtime) = (self.last_run, self.last_run, self.mtime);
        for record in prepared.iter().flat_map(|prepared| &prepared.records) {
            rest.extents.show(record.run, record.offset, &record.bytes);
        }
        (rest.committing, rest.prepared) = (committing, prepared);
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

    /// Nothing was written that is not on the disks.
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

    /// The records that commits name which the masters have not made, or not said so.
    pub fn in_commits(&self) -> impl Iterator<Item = &Record> {
        let prepared = self.prepared.iter().flat_map(|prepared| &prepared.records);
        prepared.chain(self.committing.iter().flat_map(|commit| &commit.records))
    }

    /// Nothing is left to know about it.
    #[must_use]
    pub fn is_forgettable(&self) -> bool {
        let told = self.error.is_none() && self.told_write.is_none();
        self.is_clean() && self.waiters.is_empty() && told && self.kill_priv.is_none()
    }

    /// The oldest run of which something is not committed, bytes or attributes.
    #[must_use]
    pub fn oldest_run(&self) -> Option<RunNo> {
        let prepared = self.prepared.as_ref().and_then(|prepared| prepared.records.first());
        prepared.map(|record| record.run).or_else(|| self.oldest_uncommitted())
    }

    /// The same without what the masters have noted.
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

    /// Whether a program hears of an error through one of those who wait.
    #[must_use]
    pub fn tells(&self) -> bool {
        self.waiters.iter().any(|(_, waiter)| matches!(waiter, Waiter::Flush(_) | Waiter::Sync(_)))
    }

    /// Whether a change of names comes after the bytes.
    #[must_use]
    pub fn is_followed(&self) -> bool {
        self.waiters.iter().any(|(_, waiter)| matches!(waiter, Waiter::Change(_)))
    }

    /// Whether what is not committed is one commit, or will be: nothing is, or is about to be, beside the one in flight.
    pub fn is_one_commit(&self) -> bool {
        let rest = self.oldest_bytes().is_some() || self.attrs.is_some() || self.extents.unsent() > 0;
        match (&self.prepared, &self.committing) {
            (Some(prepared), None) => prepared.ahead.fate == Fate::Stored && !rest,
            (_, Some(commit)) => commit.ahead.is_none() && !rest,
            (None, None) => true,
        }
    }

    /// Whether nothing that was written before the attributes were set is left but in a commit.
    #[must_use]
    pub fn attrs_are_next(&self) -> bool {
        let Some(attrs) = &self.attrs else { return false };
        self.oldest_bytes().is_none_or(|run| run > attrs.run)
    }

    /// What programs set and is not committed.
    #[must_use]
    pub fn attrs_shown(&self) -> Option<(AttrSet, Timestamp)> {
        let all = self.attrs_unsettled().map(|attrs| (attrs.set, attrs.ctime));
        all.reduce(|(mut set, _), (later, ctime)| {
            set.then(later);
            (set, ctime)
        })
    }

    /// When the oldest run that nobody has asked to be committed yet was written.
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

    /// Queues what is as long as a record may be.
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

    /// Takes at most `room` bytes from the front of the queue.
    pub fn take_queued(&mut self, room: u64) -> Option<Run> {
        let front = self.queued.front_mut()?;
        let taken = match usize::try_from(room) {
            Ok(room) if room < front.bytes.len() => {
                let head = Run { bytes: front.bytes.split_to(room), ..front.clone() };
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

    /// Takes a failed record's visible bytes into new runs. Answers how many bytes that are.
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
            // Set after these bytes were written, so still committed after them.
            self.last_run.0 += 1;
            attrs.run = self.last_run;
        }
        // What hid the record's other bytes may not be cut yet. Whoever waits for the record must wait for that instead: else
        // the file could show, after a crash, what was there before both.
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

    /// Bytes were written: a time that was set before does not count any more.
    pub fn forget_set_mtime(&mut self) {
        let setting = self.committing.as_mut().and_then(|commit| commit.attrs.as_mut());
        for attrs in setting.into_iter().chain(self.attrs.as_mut()) {
            attrs.set.mtime = None;
        }
    }

    /// Attributes wait, after everything that was written before they were set last.
    pub fn set(&mut self, mut attrs: PendingAttrs, later: Option<PendingAttrs>) {
        if let Some(later) = later {
            // Whoever waits for the earlier ones waits for both.
            for (target, _) in &mut self.waiters {
                if *target >= attrs.run {
                    *target = later.run.max(*target);
                }
            }
            attrs.then(&later);
        }
        self.attrs = Some(attrs);
    }

    /// The changes that nothing more is in the way of once everything is committed that is not here any more.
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

    /// Takes out the waiters whose bytes are all committed, or durable if they want no more.
    pub fn satisfied(&mut self) -> Vec<Waiter> {
        let (durable, committed) = (self.oldest_volatile(), self.oldest_run());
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
