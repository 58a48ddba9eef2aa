//! Prepared commits: the commit is sent in parallel with its data, so that an fsync of a small write waits
//! for the daemons' disks and the masters' logs at the same time.
//!
//! This costs an extra commit, so the client does it only while no other file's data is in flight, as for
//! fan-out (`fan_out.rs`). The master's half is in `master/state/src/ops/data/prepared.rs`.
//!
//! ```text
//!   append + sync ─▶ every replica ─┐
//!   Commit{prepare} ─▶ masters ─────┴─▶ fsync returns      next commit, or 20 ms later: Commit{confirms}
//! ```
//!
//! Until the commit is confirmed, the client treats the data as uncommitted: reads find it in memory, and the
//! lease is not returned.

use super::COMMIT_RECORDS;
use crate::data::write::chunk_pool::OpenChunk;
use crate::data::write::inode::{Inode, Record};
use crate::data::write::{RunNo, Waiter};
use dfs_proto::v1::{self, CommitSlice};
use dfs_proto::{ChunkId, SessionId};
use std::collections::HashMap;
use std::time::Duration;

/// A prepared commit is confirmed at this age if no other commit follows it.
pub(crate) const CONFIRM_DELAY: Duration = Duration::from_millis(20);

/// The state of a prepared commit's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Some replica has not yet acknowledged the sync.
    Awaited,
    /// The data is on disk on every replica, so the commit must be confirmed.
    Stored,
    /// The chunk was abandoned, so the commit must be dropped.
    Lost,
}

/// The slices of a prepared commit and the state of their data.
#[derive(Debug)]
pub struct PreparedSlices {
    pub slices: Vec<CommitSlice>,
    pub fate: Fate,
}

impl PreparedSlices {
    /// The outcome to send to the masters: confirm or drop.
    #[must_use]
    pub fn outcome(&self) -> v1::Confirmed {
        if self.fate == Fate::Stored { v1::Confirmed::of(&self.slices) } else { v1::Confirmed::default() }
    }
}

/// A prepared commit that the masters have logged.
#[derive(Debug)]
pub struct Prepared {
    /// Empty if the data was lost and is being resent.
    pub records: Vec<Record>,
    pub ahead: PreparedSlices,
    pub since: Duration,
    /// The session that prepared it. Once that session ends, sealing decides the outcome.
    pub session: SessionId,
}

impl Prepared {
    /// A placeholder for a commit that may have been prepared and must be dropped.
    #[must_use]
    pub const fn lost(session: SessionId, now: Duration) -> Self {
        let ahead = PreparedSlices { slices: Vec::new(), fate: Fate::Lost };
        Self { records: Vec::new(), ahead, since: now, session }
    }
}

impl Inode {
    /// Whether the outcome of the prepared commit, if any, is known, so that the next commit can carry it.
    #[must_use]
    pub fn may_confirm(&self) -> bool {
        self.prepared.as_ref().is_none_or(|prepared| prepared.ahead.fate != Fate::Awaited)
    }

    /// Whether the prepared commit's outcome must be sent even though there is nothing else to commit.
    pub(in crate::data::write) fn must_confirm(&self, now: Duration) -> bool {
        let Some(prepared) = &self.prepared else { return false };
        let waited_for = self.waiters.iter().any(|(_, waiter)| !matches!(waiter, Waiter::Sync(_)));
        match prepared.ahead.fate {
            Fate::Awaited => false,
            Fate::Stored => waited_for || now.saturating_sub(prepared.since) >= CONFIRM_DELAY,
            Fate::Lost => self.oldest_bytes().is_none() && self.extents.unsent() == 0,
        }
    }

    /// Whether the masters have, or may have, a prepared commit whose outcome they have not received.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.prepared.is_some() || self.committing.as_ref().is_some_and(|commit| commit.ahead.is_some())
    }

    /// The oldest run that is not yet durable.
    #[must_use]
    pub fn oldest_volatile(&self) -> Option<RunNo> {
        let prepared = self.prepared.as_ref().filter(|prepared| prepared.ahead.fate == Fate::Awaited);
        let prepared = prepared.and_then(|prepared| prepared.records.first()).map(|record| record.run);
        prepared.or_else(|| self.oldest_uncommitted())
    }

    /// How many of the oldest records can go in a prepared commit. That is all awaited records, if they are
    /// being fanned out to one chunk and every waiter needs only durability. Otherwise it is 0.
    #[must_use]
    pub fn preparable(&self, chunks: &HashMap<ChunkId, OpenChunk>) -> usize {
        let only_synced = self.waiters.iter().all(|(_, waiter)| matches!(waiter, Waiter::Sync(_)));
        let plain = self.attrs.is_none() && self.kill_priv.is_none();
        let Some(first) = self.sent.front().filter(|_| only_synced && plain && self.target_is_sent()) else {
            return 0;
        };
        let count = self.sent.partition_point(|record| record.run <= self.target);
        let on_its_way = chunks.get(&first.chunk).filter(|chunk| chunk.burst.is_some());
        let goes = |record: &Record| {
            record.chunk == first.chunk
                && on_its_way.is_some_and(|chunk| chunk.sync_sent >= record.record_end)
        };
        if count <= COMMIT_RECORDS && self.sent.iter().take(count).all(goes) { count } else { 0 }
    }

    /// Updates the prepared commits after a chunk is synced up to `synced` on every replica. True: one became
    /// durable.
    pub(in crate::data::write) fn synced(&mut self, chunk: ChunkId, synced: u64) -> bool {
        let committing = self.committing.as_mut().and_then(|commit| commit.ahead.as_mut());
        let mut more = false;
        for ahead in committing.into_iter().chain(self.prepared.as_mut().map(|prepared| &mut prepared.ahead))
        {
            let ends = |slice: &CommitSlice| slice.chunk == chunk.get() && slice.record_end <= synced;
            if ahead.fate == Fate::Awaited && ahead.slices.iter().all(ends) {
                ahead.fate = Fate::Stored;
                more = true;
            }
        }
        more
    }

    /// Handles an abandoned chunk. Returns the records of the prepared commit that must be resent.
    pub(in crate::data::write) fn chunk_abandoned(&mut self, chunk: ChunkId) -> Vec<Record> {
        let lost = |ahead: &PreparedSlices| {
            ahead.fate == Fate::Awaited && ahead.slices.iter().any(|slice| slice.chunk == chunk.get())
        };
        if let Some(ahead) = self.committing.as_mut().and_then(|commit| commit.ahead.as_mut())
            && lost(ahead)
        {
            ahead.fate = Fate::Lost;
        }

        match self.prepared.as_mut().filter(|prepared| lost(&prepared.ahead)) {
            Some(prepared) => {
                prepared.ahead.fate = Fate::Lost;
                std::mem::take(&mut prepared.records)
            }
            None => Vec::new(),
        }
    }
}
