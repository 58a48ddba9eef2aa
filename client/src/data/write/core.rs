//! Write-back state machine: events in, [`Action`]s out, no I/O. This file handles inodes and commits;
//! `dispatch.rs` handles chunks.

use super::attrs::{AttrSet, PendingAttrs};
use super::chunk_pool::{OpenChunk, Pool};
use super::close_policy::{RecentHealth, SMALL};
use super::commit;
use super::commit::prepared::{Confirmations, Fate, Prepared, PreparedSlices};
use super::errors::{WriteBackError, timed_out};
use super::inode::{Committing, Inode, Record};
use super::{Action, CommitId, PoolKey, PoolPolicy, RunNo, Settings, Waiter};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::encrypt::PLAINTEXT_BASE;
use crate::failures::FailureLog;
use bytes::Bytes;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{COMMIT_SLICES_MAX, FILE_SIZE_MAX};
use dfs_proto::v1::{self, Attr, Cred, Timestamp};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

/// Limit on records per commit. An overlap can split a record into two slices, so this many always fit.
pub(super) const COMMIT_RECORDS: usize = COMMIT_SLICES_MAX / 2;
/// Committed records up to this length go into the read cache, because small files are often read soon after.
pub(super) const KEEP_MAX: usize = 128 << 10;

/// Limit on the files batched into one sync.
const BATCH_MAX: usize = 64;

/// How an inode's uncommitted changes affect its attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dirty {
    /// Where the last dirty byte ends: the file is at least this long.
    pub end: u64,
    /// The dirty data is small and covers the file from offset 0 to `end` without a gap.
    pub whole: bool,
    /// When it was last written, in the master's time.
    pub mtime: Timestamp,
    /// Buffered attribute changes, and their ctime.
    pub set: Option<(AttrSet, Timestamp)>,
}

/// The state machine of the write path. It has one owner. Each event is a method, and its effects collect in
/// `actions`.
#[derive(Debug)]
pub struct Core<P = PoolPolicy> {
    pub(super) settings: Settings,
    pub(super) default_policy: P,
    /// Policies that differ from the default. The cache is bounded, and an evicted inode uses the default.
    pub(super) policies: lru::LruCache<InodeNo, P>,
    /// Inodes with uncommitted changes or unreported errors. Ordered, so that a test run is reproducible from
    /// its seed.
    pub(super) inodes: BTreeMap<InodeNo, Inode<P>>,
    pub(super) chunks: HashMap<ChunkId, OpenChunk<P>>,
    pub(super) pools: BTreeMap<P, Pool>,
    /// Inodes with queued runs. They send one record each, round robin.
    pub(super) line: VecDeque<InodeNo>,
    /// Inodes whose write-back is not urgent. They are synced and committed as one batch: when a caller
    /// syncs, when the batch is full, or at the next tick.
    batch: BTreeSet<InodeNo>,
    /// Inodes that may use a prepared commit as soon as their data is sent.
    pub(super) hasty: Vec<InodeNo>,
    /// Counts the prepared commits that the masters have logged.
    pub(super) noted: u64,
    pub(super) confirmations: Confirmations,
    /// Chunks that need a sync that has not been requested yet.
    pub(super) sync_wanted: BTreeSet<ChunkId>,
    /// When a daemon, by its address, last acknowledged anything.
    pub(super) last_ack_at: HashMap<String, Duration>,
    /// No fan-out starts before this time.
    pub(super) fan_out_from: Duration,
    /// Whether any chunk so far was encrypted.
    pub(super) encrypts: bool,
    /// Records that are sent and not acknowledged.
    pub(super) unacked: usize,
    /// Seal requests in flight.
    pub(super) seals: usize,
    pub(super) health: RecentHealth,
    pub(super) failures: FailureLog,
    /// Inodes whose buffered data has outlived a lease, and with it the lease's quota credit.
    pub(super) recovered: BTreeSet<InodeNo>,
    /// Bytes in memory: unsent, queued, sent, committing.
    pub(super) used: u64,
    /// Bytes written since the last write-back of all inodes.
    since_relief: u64,
    next_id: u64,
    /// The current session.
    pub(super) session: SessionId,
    pub(super) actions: Vec<Action<P>>,
}

/// The error for data that could not be stored, derived from `cause` if there is one.
pub(super) fn not_stored(cause: Option<&FsError>, otherwise: &str) -> FsError {
    let Some(cause) = cause else { return FsError::new(ErrorCode::ErrorIo, otherwise) };
    let code = match cause.code {
        ErrorCode::ErrorNoSpace | ErrorCode::ErrorNoNodes => ErrorCode::ErrorNoSpace,
        _ => ErrorCode::ErrorIo,
    };
    if code == cause.code { cause.clone() } else { FsError::new(code, cause.to_string()) }
}

impl<P: PoolKey> Core<P> {
    #[must_use]
    pub fn new(settings: Settings, default_policy: P) -> Self {
        Self {
            settings,
            default_policy,
            policies: lru::LruCache::new(std::num::NonZeroUsize::MIN.saturating_add(65_535)),
            inodes: BTreeMap::new(),
            chunks: HashMap::new(),
            pools: BTreeMap::new(),
            line: VecDeque::new(),
            batch: BTreeSet::new(),
            hasty: Vec::new(),
            noted: 0,
            confirmations: Confirmations::default(),
            sync_wanted: BTreeSet::new(),
            last_ack_at: HashMap::new(),
            fan_out_from: Duration::ZERO,
            encrypts: false,
            unacked: 0,
            seals: 0,
            health: RecentHealth::default(),
            failures: FailureLog::default(),
            recovered: BTreeSet::new(),
            used: 0,
            since_relief: 0,
            next_id: 0,
            session: SessionId(0),
            actions: Vec::new(),
        }
    }

    /// Takes the pending actions, in order.
    pub fn drain_actions(&mut self) -> Vec<Action<P>> {
        let mut actions = Vec::with_capacity(self.actions.len());
        let chunks = &self.chunks;
        let in_fan_out = |chunk: u64| chunks.get(&ChunkId(chunk)).is_some_and(|chunk| chunk.burst.is_some());
        for action in self.actions.drain(..) {
            match action {
                Action::Append { address, mut request, encryption } if in_fan_out(request.chunk) => {
                    let others = std::mem::take(&mut request.forward);
                    let to = |address| Action::Append {
                        address,
                        request: request.clone(),
                        encryption: encryption.clone(),
                    };
                    actions.extend(std::iter::once(address).chain(others).map(to));
                }
                other => actions.push(other),
            }
        }

        actions
    }

    /// Bytes buffered in memory.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// The number of prepared commits, which go to the masters in parallel with their data.
    #[must_use]
    pub fn noted(&self) -> u64 {
        self.noted
    }

    /// Whether there is no work for the timer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let nothing_requested = self.batch.is_empty() && self.sync_wanted.is_empty();
        self.used == 0 && nothing_requested && !self.chunks.values().any(OpenChunk::is_waiting)
    }

    /// The cluster's policy, for inodes that have none.
    pub fn set_default_policy(&mut self, policy: P) {
        self.default_policy = policy;
    }

    /// An inode's own policy, for what is written from now on.
    pub fn set_policy(&mut self, ino: InodeNo, policy: P) {
        if policy == self.default_policy {
            self.policies.pop(&ino);
        } else {
            self.policies.put(ino, policy);
        }
    }

    pub(super) fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn inode(&mut self, ino: InodeNo, now: Duration) -> &mut Inode<P> {
        let policy = self.policies.get(&ino).copied().unwrap_or(self.default_policy);
        self.inodes.entry(ino).or_insert_with(|| Inode::new(policy, now))
    }

    /// Keeps an unreported error for the next write or flush. `told_sync`: a sync of all files has already
    /// reported it.
    pub fn keep_error(&mut self, ino: InodeNo, error: FsError, told_sync: bool, now: Duration) {
        if WriteBackError::is_timeout(&error) {
            return;
        }
        let inode = self.inode(ino, now);
        inode.error.get_or_insert(error);
        inode.told_sync |= told_sync;
    }

    fn take_error(&mut self, ino: InodeNo) -> Option<FsError> {
        let inode = self.inodes.get_mut(&ino)?;
        inode.told_sync = false;
        let error = inode.error.take();
        self.forget_if_done(ino);
        error
    }

    /// Takes the error for a write, and keeps a copy for the next sync or close. The program may miss the
    /// first report: it may have been killed, and if a later request of a split write(2) fails, the kernel
    /// returns a short count.
    fn take_error_to_write(&mut self, ino: InodeNo, now: Duration) -> Option<FsError> {
        let error = self.take_error(ino)?;
        self.inode(ino, now).told_write = Some(error.clone());
        Some(error)
    }

    /// Keeps the error of a synchronous write for the next sync or close, because other writers' data may
    /// have been lost with it.
    pub fn write_was_told(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
        if !WriteBackError::is_timeout(error) {
            self.inode(ino, now).told_write.get_or_insert_with(|| error.clone());
        }
    }

    /// Takes the error for a sync or close.
    pub(super) fn take_error_to_sync(&mut self, ino: InodeNo) -> Option<FsError> {
        let reported = self.inodes.get_mut(&ino)?.told_write.take();
        self.take_error(ino).or(reported)
    }

    /// Whether the inode's only pending error is one that a write has already returned.
    #[must_use]
    pub fn is_told(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.error.is_none() && inode.told_write.is_some())
    }

    pub(super) fn forget_if_done(&mut self, ino: InodeNo) {
        if self.inodes.get(&ino).is_some_and(Inode::is_forgettable) {
            self.inodes.remove(&ino);
            self.recovered.remove(&ino);
        }
    }

    /// Buffers data. None: the buffer is full.
    pub fn write(
        &mut self,
        ino: InodeNo,
        offset: u64,
        data: &[u8],
        mtime: Timestamp,
        now: Duration,
    ) -> Option<FsResult<()>> {
        let len = data.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > FILE_SIZE_MAX) {
            return Some(Err(ErrorCode::ErrorFileTooBig.into()));
        }
        if let Some(error) = self.take_error_to_write(ino, now) {
            return Some(Err(error));
        }
        if data.is_empty() {
            return Some(Ok(()));
        }
        if self.used > 0 && self.used + len > self.settings.memory {
            self.relieve(true, now);
            return None;
        }

        self.buffer(ino, offset, data, mtime, now);
        Some(Ok(()))
    }

    /// Buffers data, even if the buffer is full.
    pub(super) fn buffer(&mut self, ino: InodeNo, offset: u64, data: &[u8], mtime: Timestamp, now: Duration) {
        let inode = self.inode(ino, now);
        if inode.is_clean() {
            inode.progress_at = now;
        }
        inode.mtime = mtime;
        inode.forget_set_mtime();

        let before = inode.extents.unsent();
        inode.extents.write(offset, data, now);
        // Cannot underflow: the whole written range is unsent now.
        let added = inode.extents.unsent() - before;
        inode.cut_full();

        let cut = !inode.queued.is_empty();
        self.used += added;
        self.since_relief += added;

        if self.used > self.settings.memory / 4 && self.since_relief >= self.settings.memory / 8 {
            self.relieve(false, now);
        } else if cut {
            self.line_up(ino);
            self.dispatch(now);
        }
    }

    /// Starts write-back of all inodes to free memory. `cut`: include data that does not fill a run.
    fn relieve(&mut self, cut: bool, now: Duration) {
        self.since_relief = 0;
        let inos: Vec<InodeNo> = self.inodes.keys().copied().collect();
        for ino in inos {
            self.push(ino, cut, now);
        }
        self.dispatch(now);
    }

    /// Requests a sync and commit of an inode's runs.
    pub(super) fn push(&mut self, ino: InodeNo, cut: bool, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if cut {
            inode.cut_all();
        }
        inode.target = inode.last_run;
        self.line_up(ino);
        self.mark_syncs(ino);
        self.try_commit(ino, now);
    }

    /// Adds an inode to the next write-back batch.
    fn add_to_batch(&mut self, ino: InodeNo, now: Duration) {
        self.batch.insert(ino);
        if self.batch.len() >= BATCH_MAX {
            self.flush_batch(now);
            self.dispatch(now);
        }
    }

    fn flush_batch(&mut self, now: Duration) {
        for ino in std::mem::take(&mut self.batch) {
            self.push(ino, true, now);
        }
    }

    /// The next commit of the inode clears suid, sgid and capabilities.
    pub fn kill_priv(&mut self, ino: InodeNo, writer: &Cred, now: Duration) {
        let inode = self.inode(ino, now);
        inode.kill_priv = Some(writer.clone());
        if let Some(attrs) = &mut inode.attrs {
            attrs.set.kill_priv();
        }
    }

    /// Handles the inode's last close. If it is clean, the write that was to clear suid, sgid and
    /// capabilities was abandoned.
    pub fn keep_priv(&mut self, ino: InodeNo) {
        if let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| inode.is_clean()) {
            inode.kill_priv = None;
            self.forget_if_done(ino);
        }
    }

    /// Buffers an attribute change, to be committed soon with the data written before it. False: there is no
    /// such data, another user's change is buffered, or a caller waits for the buffered change.
    pub fn set_attrs(
        &mut self,
        ino: InodeNo,
        cred: &Cred,
        set: AttrSet,
        ctime: Timestamp,
        now: Duration,
    ) -> bool {
        let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| !inode.is_clean()) else { return false };
        if inode.attrs_unsettled().any(|attrs| attrs.cred != *cred) {
            return false;
        }

        // A waiter for the earlier change would also have to wait for this one and the data in between, and
        // could starve.
        let run = inode.attrs.as_ref().map(|attrs| attrs.run);
        if run.is_some_and(|run| inode.waiters.iter().any(|(target, _)| *target >= run)) {
            return false;
        }

        // Data written so far is ordered before the change.
        inode.cut_all();
        inode.last_run.0 += 1;

        let attrs = PendingAttrs { run: inode.last_run, cred: cred.clone(), set, ctime };
        match inode.attrs.take() {
            Some(before) => inode.set(before, Some(attrs)),
            None => inode.set(attrs, None),
        }
        self.line_up(ino);
        self.add_to_batch(ino, now);
        true
    }

    /// Requests a sync and commit of all of an inode's data. Returns the waiter to wake then, or None if it
    /// is clean.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn flush(&mut self, ino: InodeNo, now: Duration) -> FsResult<Option<Waiter>> {
        let waiter = self.await_all(ino, Waiter::Flush, Inode::is_clean, now)?;
        if waiter.is_some() {
            self.dispatch(now);
        }
        Ok(waiter)
    }

    /// Registers a waiter for all of an inode's data, and also starts the current batch. None: there is
    /// nothing to wait for.
    pub(super) fn await_all(
        &mut self,
        ino: InodeNo,
        waiter: fn(u64) -> Waiter,
        is_done: fn(&Inode<P>) -> bool,
        now: Duration,
    ) -> FsResult<Option<Waiter>> {
        if let Some(error) = self.take_error(ino) {
            return Err(error);
        }
        if self.inodes.get(&ino).is_none_or(is_done) {
            return Ok(None);
        }

        let waiter = waiter(self.id());
        self.flush_batch(now);
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.cut_all();
            inode.waiters.push((inode.last_run, waiter));
        }
        self.push(ino, true, now);
        Ok(Some(waiter))
    }

    /// Orders a name change after all writes to an inode so far, and adds the inode to the next batch.
    /// Returns the waiter to wake after the commit, or None if the inode is clean.
    ///
    /// # Errors
    /// The inode's unreported write-back error, which stays pending.
    pub fn follow(&mut self, ino: InodeNo, place: QueuePosition, now: Duration) -> FsResult<Option<Waiter>> {
        let Some(inode) = self.inodes.get_mut(&ino) else { return Ok(None) };
        if let Some(error) = &inode.error {
            return Err(error.clone());
        }
        if inode.is_clean() {
            return Ok(None);
        }
        let waiter = Waiter::Change(place);
        inode.cut_all();
        inode.waiters.push((inode.last_run, waiter));
        self.line_up(ino);
        self.add_to_batch(ino, now);
        Ok(Some(waiter))
    }

    /// Whether an operation that is ordered after the inode's data may return before that is stored. Storing
    /// it must be certain, and take only one commit.
    #[must_use]
    pub fn may_be_followed(&self, ino: InodeNo, now: Duration) -> bool {
        self.inodes.get(&ino).is_none_or(|inode| inode.error.is_none() && inode.is_one_commit())
            && self.may_be_left(ino, now)
    }

    /// Whether a name change waits for the inode's data.
    #[must_use]
    pub fn is_followed(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(Inode::is_followed)
    }

    /// Starts write-back of the current batch now, because a caller waits for it.
    pub fn hurry(&mut self, now: Duration) {
        self.flush_batch(now);
        self.dispatch(now);
    }

    /// Applies the close policy. True: the inode joins the next batch, and the caller need not wait. `size`:
    /// the file is known to have no holes up to this offset. None: it may have holes.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn leave(&mut self, ino: InodeNo, size: Option<u64>, now: Duration) -> FsResult<bool> {
        if let Some(error) = self.take_error_to_sync(ino) {
            return Err(error);
        }
        // Only the master knows the allocated size of a sparse file, and programs ask for it.
        let dense = |inode: &Inode<P>| size.is_some_and(|size| !inode.extents.has_gap_beyond(size));
        let left = self.inodes.get(&ino).is_none_or(dense) && self.may_be_left(ino, now);
        if left {
            self.add_to_batch(ino, now);
        }
        Ok(left)
    }

    /// The inodes with uncommitted changes or an unreported error.
    #[must_use]
    pub fn dirty_inodes(&self) -> Vec<InodeNo> {
        let is_unreported = |inode: &Inode<P>| inode.error.is_some() && !inode.told_sync;
        let dirty = self.inodes.iter().filter(|(_, inode)| !inode.is_clean() || is_unreported(inode));
        dirty.map(|(ino, _)| *ino).collect()
    }

    /// Whether everything is committed, and no error is pending for the next write or rename of a file.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.inodes.values().all(|inode| inode.is_clean() && inode.error.is_none())
    }

    #[must_use]
    pub fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        let inode = self.inodes.get(&ino)?;
        let end = inode.extents.end();
        let set = inode.attrs_shown();
        let unsettled = end.is_some() || set.is_some() || inode.is_undecided();
        // Skip the gap check for large files: close waits for them anyway.
        let whole = end.is_some_and(|end| end <= SMALL) && !inode.extents.has_gap_beyond(0);
        unsettled.then(|| Dirty { end: end.unwrap_or(0), whole, mtime: inode.mtime, set })
    }

    /// Whether uncommitted writes may create or fill holes. `dense`: the file's size, if it is known to have
    /// no holes.
    #[must_use]
    pub fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        let written = self.inodes.get(&ino).filter(|inode| !inode.extents.is_empty());
        written.is_some_and(|inode| dense.is_none_or(|size| inode.extents.has_gap_beyond(size)))
    }

    /// Whether the masters refused the last allocation for the inode's pool, and data is waiting for a chunk.
    #[must_use]
    pub fn lacks_room(&self, ino: InodeNo) -> bool {
        let pool = self.inodes.get(&ino).and_then(|inode| self.pools.get(&inode.policy));
        pool.is_some_and(|pool| pool.refusals > 0 && pool.queued > 0)
    }

    /// The dirty bytes within a range, in order.
    #[must_use]
    pub fn read(&self, ino: InodeNo, offset: u64, len: usize) -> Vec<(u64, Bytes)> {
        self.inodes.get(&ino).map_or_else(Vec::new, |inode| inode.extents.read(offset, len))
    }

    /// Discards the data of an inode that is gone.
    pub fn discard(&mut self, ino: InodeNo, now: Duration) {
        self.policies.pop(&ino);
        if let Some(mut inode) = self.drop_bytes(ino) {
            let names = inode.waiters.extract_if(.., |(_, waiter)| matches!(waiter, Waiter::Change(_)));
            let names = names.collect();
            let text = "earlier buffered writes were discarded";
            self.wake_all(ino, names, &Err(FsError::new(ErrorCode::ErrorIo, text)));
            self.wake_all(ino, inode.waiters, &Ok(inode.attr));
        }
        self.dispatch(now);
    }

    /// Removes an inode with its data in memory and in open chunks. A prepared commit stays: the masters must
    /// receive its outcome, and if it is durable its data is not lost.
    fn drop_bytes(&mut self, ino: InodeNo) -> Option<Inode<P>> {
        let mut inode = self.inodes.remove(&ino)?;
        self.recovered.remove(&ino);
        self.used -= inode.extents.unsent() + inode.queued_bytes;
        if let Some(pool) = self.pools.get_mut(&inode.policy) {
            pool.queued -= inode.counted_bytes;
        }

        let undecided = inode.is_undecided();
        let mut committing = inode.committing.take();
        let records = committing.as_mut().map_or_else(Vec::new, Committing::drop_bytes);
        self.drop_records(inode.sent.drain(..).chain(records).collect());

        if undecided {
            let prepared = inode.prepared.take();
            let rest = inode.without_bytes(committing, prepared);
            let lost = rest.prepared.as_ref().is_some_and(|prepared| prepared.records.is_empty());
            self.inodes.insert(ino, rest);
            if lost {
                self.batch.insert(ino);
            }
        }
        Some(inode)
    }

    /// Frees records that are no longer needed.
    pub(super) fn drop_records(&mut self, records: Vec<Record>) {
        for record in records {
            self.used -= record.len();
            self.release(&record);
        }
    }

    /// Drops an inode's data and reports the error to its waiters, or else to the next caller.
    pub(super) fn fail_inode(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
        let Some(inode) = self.drop_bytes(ino) else { return };
        self.health.failed(now);
        self.failures.record(ino, error);
        tracing::warn!(%ino, %error, "write-back failed; a write, fsync or close returns the error");
        if !inode.tells() {
            self.inode(ino, now).error = Some(error.clone());
        }
        self.wake_all(ino, inode.waiters, &Err(error.clone()));
    }

    fn wake_all(&mut self, ino: InodeNo, waiters: Vec<(RunNo, Waiter)>, result: &FsResult<Option<Attr>>) {
        let woken =
            waiters.into_iter().map(|(_, waiter)| Action::Wake { ino, waiter, result: result.clone() });
        self.actions.extend(woken);
    }

    /// Commits an inode's oldest records if they are requested and synced, and buffered attributes once no
    /// earlier data is left. Does nothing while another commit of the inode is in flight.
    pub(super) fn try_commit(&mut self, ino: InodeNo, now: Duration) {
        self.commit(ino, false, now);
    }

    /// The same. `hasty`: records that are not synced yet may go in a prepared commit.
    pub(super) fn commit(&mut self, ino: InodeNo, hasty: bool, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if inode.committing.is_some() || !inode.may_confirm() {
            return;
        }

        let mut count = 0;
        if inode.sent.front().is_some_and(|record| record.run <= inode.target) {
            let chunks = &self.chunks;
            let synced = |record: &Record| {
                chunks.get(&record.chunk).is_some_and(|chunk| chunk.synced >= record.record_end)
            };
            count = inode.sent.iter().take(COMMIT_RECORDS).take_while(|record| synced(record)).count();
        }

        let ahead = if hasty && count == 0 { inode.preparable(&self.chunks) } else { 0 };
        let records: Vec<Record> = inode.sent.drain(..count.max(ahead)).collect();
        let attrs = if inode.attrs_are_next() { inode.attrs.take() } else { None };
        if records.is_empty() && attrs.is_none() && !inode.must_confirm(now) {
            return;
        }

        self.next_id += 1;
        let id = CommitId(self.next_id);
        // A commit that only confirms changes nothing else.
        let writer = if records.is_empty() && attrs.is_none() { None } else { inode.kill_priv.take() };
        let written = (!records.is_empty()).then_some(inode.mtime);
        let set_at = attrs.as_ref().map(|attrs| attrs.ctime);
        let is_encrypted =
            |chunk| self.encrypts && self.chunks.get(&chunk).is_some_and(OpenChunk::is_encrypted);
        let slices = commit::slices_in(&records, is_encrypted);
        let confirmed = inode.prepared.as_ref().filter(|before| before.ahead.fate == Fate::Stored);
        let mut made = confirmed.map_or_else(Vec::new, |before| before.ahead.slices.clone());

        let ahead = if ahead > 0 {
            Some(PreparedSlices { slices: slices.clone(), fate: Fate::Awaited })
        } else {
            made.extend(&slices);
            None
        };

        let commit = v1::Commit {
            ino: ino.get(),
            slices,
            mtime: Some(inode.mtime),
            kill_priv: writer.is_some(),
            writer: writer.clone(),
            set: attrs.as_ref().map(|attrs| attrs.set.change()),
            ctime: written.into_iter().chain(set_at).max_by_key(|time| (time.seconds, time.nanos)),
            prepare: ahead.is_some(),
            confirms: inode.prepared.as_ref().map(|before| before.ahead.outcome()),
        };

        let cred = attrs.as_ref().map_or_else(Cred::default, |attrs| attrs.cred.clone());
        let last_for = inode.last_for();
        inode.committing = Some(Committing { id, kill_priv: writer, records, attrs, ahead });
        inode.progress_at = inode.progress_at.max(now);
        self.actions.push(Action::Commit { ino, id, cred, commit, last_for, made });
    }

    /// Handles the master's response to a commit in this session.
    pub fn committed(
        &mut self,
        (ino, id): (InodeNo, CommitId),
        session: SessionId,
        result: FsResult<Option<Attr>>,
        now: Duration,
    ) {
        self.health.commit_ended(result.is_ok(), now);
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let Some(commit) = inode.committing.take_if(|commit| commit.id == id) else { return };

        match result {
            Ok(attr) => {
                inode.attr = attr;
                inode.progress_at = now;
                if let Some(before) = inode.prepared.take() {
                    self.take_out(ino, before.records);
                }
                match commit.ahead {
                    Some(ahead) => self.prepared(ino, commit.records, ahead, session, now),
                    None => self.take_out(ino, commit.records),
                }

                self.wake_satisfied(ino);
                self.try_commit(ino, now);
                self.forget_if_done(ino);
            }
            Err(error)
                if matches!(error.code, ErrorCode::ErrorStaleEpoch | ErrorCode::ErrorSessionExpired) =>
            {
                // The response does not say which chunk was fenced, so abandon all chunks that the commit
                // named.
                let chunks: BTreeSet<ChunkId> = commit.records.iter().map(|record| record.chunk).collect();
                let request_seal = error.code == ErrorCode::ErrorStaleEpoch;

                // If the lease was lost, the next commit starts with a recovery (`vfs/recovery/`).
                self.take_back(ino, commit);
                for chunk in chunks {
                    self.give_up(chunk, &[], &error, request_seal, now);
                }
                self.line_up(ino);
                self.mark_syncs(ino);
                self.try_commit(ino, now);
                self.wake_satisfied(ino);
            }
            // The data is still being stored, and an ordinary commit follows when it is synced.
            Err(error) if commit.ahead.is_some() && error.code != ErrorCode::ErrorConflict => {
                tracing::debug!(%ino, %error, "a commit could not be prepared");
                // The prepare may have succeeded with only its response lost, so it must be dropped.
                inode.prepared.get_or_insert_with(|| Prepared::lost(session, now));
                self.take_back(ino, commit);
                self.line_up(ino);
                self.mark_syncs(ino);
                self.try_commit(ino, now);
                self.wake_satisfied(ino);
            }
            // A confirmation failed. Either the file or session is gone with its prepared commit, or it is
            // retried later.
            Err(error) if commit.records.is_empty() && commit.attrs.is_none() => {
                if matches!(error.code, ErrorCode::ErrorStale | ErrorCode::ErrorConflict) {
                    let before = inode.prepared.take().map_or_else(Vec::new, |before| before.records);
                    self.take_out(ino, before);
                } else {
                    if inode.tells() {
                        self.report_error(ino, &error);
                    }
                    self.batch.insert(ino);
                }

                self.wake_satisfied(ino);
                self.forget_if_done(ino);
            }
            // None of this data may be committed. The driver has taken a copy to save.
            Err(error) if error.code == ErrorCode::ErrorConflict => {
                self.drop_records(commit.records);
                self.fail_inode(ino, &FsError { code: ErrorCode::ErrorIo, ..error }, now);
            }
            Err(error) if commit.attrs.is_some() => {
                // The attributes may be the cause, so retry the data without them.
                self.report_error(ino, &error);
                self.take_back(ino, Committing { attrs: None, ..commit });
                self.line_up(ino);
                self.mark_syncs(ino);
                self.try_commit(ino, now);
                self.wake_satisfied(ino);
                self.forget_if_done(ino);
            }
            Err(error) => {
                self.drop_records(commit.records);
                self.fail_inode(ino, &error, now);
            }
        }

        self.dispatch(now);
    }

    /// Reports an error that lost no data to the inode's waiters, or else keeps it for the next caller.
    pub(super) fn report_error(&mut self, ino: InodeNo, error: &FsError) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if !inode.tells() {
            inode.error.get_or_insert_with(|| error.clone());
        }
        let reported =
            inode.waiters.extract_if(.., |(_, waiter)| matches!(waiter, Waiter::Flush(_) | Waiter::Sync(_)));
        let reported = reported.collect();
        self.wake_all(ino, reported, &Err(error.clone()));
    }

    /// Puts the contents of a failed commit back, ahead of everything newer.
    pub(super) fn take_back(&mut self, ino: InodeNo, commit: Committing) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let written_since = inode.kill_priv.is_some();
        inode.kill_priv = inode.kill_priv.take().or(commit.kill_priv);

        if let Some(mut attrs) = commit.attrs {
            if written_since {
                attrs.set.kill_priv();
            }
            let later = inode.attrs.take();
            inode.set(attrs, later);
        }

        // Put the records back at the front, so that they are requeued first.
        for record in commit.records.into_iter().rev() {
            if self.chunks.contains_key(&record.chunk) {
                inode.sent.push_front(record);
            } else {
                self.used -= record.len();
                self.used += inode.requeue(&record);
            }
        }
    }

    /// Removes an inode's committed records.
    pub(super) fn take_out(&mut self, ino: InodeNo, records: Vec<Record>) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            for record in &records {
                inode.extents.take(record.run, record.offset, record.file_end());
            }
        }
        for record in records {
            self.settle(record);
        }
    }

    /// Frees the memory of a committed record.
    fn settle(&mut self, record: Record) {
        self.used -= record.len();
        if let Some(chunk) = self.chunks.get(&record.chunk)
            && let Some(pool) = self.pools.get_mut(&chunk.policy)
        {
            pool.failures = 0;
        }

        let cache_base = match self.chunks.get(&record.chunk) {
            Some(chunk) => Some(if chunk.is_encrypted() { PLAINTEXT_BASE } else { 0 }),
            // The chunk was abandoned, so its kind is no longer known.
            None => (!self.encrypts).then_some(0),
        };

        self.release(&record);
        if let Some(base) = cache_base.filter(|_| record.bytes.len() <= KEEP_MAX) {
            self.actions.push(Action::Keep {
                chunk: record.chunk,
                offset: base + record.chunk_offset,
                bytes: record.bytes,
            });
        }
    }

    pub(super) fn wake_satisfied(&mut self, ino: InodeNo) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if inode.waiters.is_empty() {
            return;
        }
        let attr = inode.attr;
        let woken = inode.satisfied();
        self.actions.extend(woken.into_iter().map(|waiter| Action::Wake { ino, waiter, result: Ok(attr) }));
    }

    /// Requeues an inode's records from an abandoned chunk.
    pub(super) fn requeue(&mut self, ino: InodeNo, chunk: ChunkId, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let (failed, sent): (VecDeque<Record>, VecDeque<Record>) =
            inode.sent.drain(..).partition(|record| record.chunk == chunk);
        inode.sent = sent;
        let prepared = inode.gave_up(chunk);
        if inode.prepared.as_ref().is_some_and(|prepared| prepared.records.is_empty()) {
            // The prepared commit must be dropped even if there is nothing else to commit.
            self.batch.insert(ino);
        }
        self.send_again(ino, prepared.into_iter().chain(failed).collect(), now);
    }

    /// Requeues records that were lost with their chunk.
    pub(super) fn send_again(&mut self, ino: InodeNo, failed: Vec<Record>, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        for record in failed {
            self.used -= record.len();
            self.used += inode.requeue(&record);
        }
        self.line_up(ino);
        // A flush may now wait for later records whose sync was never requested. Or later records are already
        // synced and were waiting for these, which a newer write may have overwritten entirely.
        self.mark_syncs(ino);
        self.try_commit(ino, now);
        self.wake_satisfied(ino);
    }

    /// Runs the timers: abandons stalled chunks, fails data that has no space, and writes back old data.
    pub fn tick(&mut self, now: Duration) {
        self.check_chunks(now);
        let mut due = Vec::new();
        let mut without_space = Vec::new();
        let mut lonely = Vec::new();
        for (ino, inode) in &self.inodes {
            if inode.is_clean() {
                continue;
            }

            if inode.must_confirm(now) {
                lonely.push(*ino);
            }

            // Dropping the data of a commit in flight could reorder commits.
            let bytes = inode.oldest_uncommitted().is_some() || inode.extents.unsent() > 0;
            if bytes
                && inode.committing.is_none()
                && let Some(error) = self.no_space_error(inode)
            {
                without_space.push((*ino, error));
                continue;
            }

            let old = |since: Option<Duration>| {
                since.is_some_and(|since| now.saturating_sub(since) >= self.settings.write_behind / 2)
            };
            let unsent = old(inode.extents.oldest_unsent());
            if unsent || old(inode.oldest_unasked()) {
                due.push((*ino, unsent));
            }
        }

        for (ino, error) in without_space {
            tracing::error!(%ino, %error, "the chunk daemons are full and data was lost");
            self.fail_inode(ino, &error, now);
        }
        for (ino, unsent) in due {
            self.push(ino, unsent, now);
        }

        self.confirm_soon(lonely, now);
        self.flush_batch(now);
        self.dispatch(now);
    }

    /// The error for a write that timed out waiting for buffer memory.
    #[must_use]
    pub fn full_error(&self) -> FsError {
        let cause = self.pools.values().find_map(|pool| pool.error.as_ref());
        timed_out(&not_stored(cause, "no write buffer memory came free"))
    }

    /// Checks the invariants. Recounts the memory in use, which must equal [`Core::used`].
    #[cfg(test)]
    pub(super) fn validate(&self) {
        let mut used = 0;
        let mut records = BTreeMap::new();
        for (ino, inode) in &self.inodes {
            used += inode.extents.unsent();
            let queued: u64 = inode.queued.iter().map(|run| run.bytes.len() as u64).sum();
            assert_eq!(queued, inode.queued_bytes);
            used += queued;
            assert_eq!(inode.in_line, self.line.contains(ino));
            assert!(inode.in_line || inode.queued.is_empty(), "{ino} waits outside the line");

            let mut last = RunNo(0);
            for record in inode.in_commits().chain(&inode.sent) {
                assert!(record.run >= last, "records of {ino} stand in order");
                last = record.run;
                used += record.len();
                records.insert((record.chunk, record.chunk_end()), *ino);
            }

            for run in &inode.queued {
                assert!(run.no >= last, "runs of {ino} stand in order");
                last = run.no;
            }
            for record in &inode.sent {
                assert!(self.chunks.contains_key(&record.chunk), "a sent record's chunk is known");
            }
        }

        assert_eq!(used, self.used);
        assert_eq!(self.unacked, self.chunks.values().map(|chunk| chunk.unacked.len()).sum::<usize>());
        for chunk in self.chunks.values() {
            assert!(
                chunk.synced <= chunk.acked && chunk.acked <= chunk.end && chunk.end <= chunk.access.capacity
            );
            for (end, ino) in &chunk.records {
                assert_eq!(records.get(&(chunk.id(), *end)), Some(ino));
            }
        }

        for (policy, pool) in &self.pools {
            let queued: u64 = self
                .inodes
                .values()
                .filter(|inode| inode.policy == *policy)
                .map(|inode| inode.counted_bytes)
                .sum();
            assert_eq!(queued, pool.queued);
        }
    }
}
