//! Write-back state machine: events in, [`Action`]s out, no I/O. This file handles inodes and commits;
//! `dispatch.rs` handles chunks.

use super::attrs::{AttrSet, PendingAttrs};
use super::chunk::{OpenChunk, Pool};
use super::close_policy::{RecentHealth, SMALL};
use super::commit;
use super::commit::prepared::{Fate, Prepared, PreparedSlices};
use super::inode::{Committing, Inode, Record};
use super::{Action, CommitId, PoolPolicy, RunNo, Settings, Waiter};
use crate::async_meta::ordered_queue::QueuePosition;
use bytes::Bytes;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{COMMIT_SLICES_MAX, FILE_SIZE_MAX};
use dfs_proto::v1::{self, Attr, Cred, Timestamp};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

/// Records in one commit. Where they overlap one may fall into two slices, so this many always fit.
pub(super) const COMMIT_RECORDS: usize = COMMIT_SLICES_MAX / 2;
/// Committed records up to this long are worth keeping for reads: small files are often read soon after.
const KEEP_MAX: usize = 128 << 10;

/// How many time-outs bytes may make no progress while others do that go the same way.
const SLOW: u32 = 10;
/// Files that are gathered for one sync, at most.
const GATHERED_MAX: usize = 64;

/// What of an inode is not committed, as its attributes show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dirty {
    /// Where the last dirty byte ends: the file is at least this long.
    pub end: u64,
    /// They are few, and nothing is left out from the beginning of the file to there.
    pub whole: bool,
    /// When it was last written, in the master's time.
    pub mtime: Timestamp,
    /// What was set since, and when.
    pub set: Option<(AttrSet, Timestamp)>,
}

/// The state machine of the write path. It has one owner. Each event is a method, and its effects collect in
/// `actions`.
#[derive(Debug)]
pub struct Core {
    pub(super) settings: Settings,
    pub(super) default_policy: PoolPolicy,
    /// Policies of inodes that have one of their own; a bounded memory, the default serves when it has forgotten.
    policies: lru::LruCache<InodeNo, PoolPolicy>,
    /// Inodes with something that is not committed or not reported. Ordered, so that a run repeats from its seed.
    pub(super) inodes: BTreeMap<InodeNo, Inode>,
    pub(super) chunks: HashMap<ChunkId, OpenChunk>,
    pub(super) pools: BTreeMap<PoolPolicy, Pool>,
    /// Inodes with queued runs: each sends a record in turn.
    pub(super) line: VecDeque<InodeNo>,
    /// Inodes that nobody waits for in a hurry. All are synced and committed together: when somebody wants a sync, when they are
    /// many, at the next tick at the latest.
    gathered: BTreeSet<InodeNo>,
    /// Inodes of which a commit may go beside the bytes, as soon as these are sent.
    pub(super) hasty: Vec<InodeNo>,
    /// Commits that the masters have noted before their bytes were known to be on the disks.
    pub(super) noted: u64,
    /// Chunks of which a sync is wanted that is not asked for.
    pub(super) sync_wanted: BTreeSet<ChunkId>,
    /// When a daemon, by its address, last acknowledged anything.
    pub(super) heard: HashMap<String, Duration>,
    /// No burst begins before.
    pub(super) bursts_from: Duration,
    /// Records that are sent and not acknowledged.
    pub(super) unacked: usize,
    /// Seals that the master has not answered.
    pub(super) seals: usize,
    pub(super) weather: RecentHealth,
    /// Bytes in memory: unsent, queued, sent, committing.
    used: u64,
    /// Bytes written since everything was last asked to be committed.
    since_relief: u64,
    next_id: u64,
    /// The one that is open.
    pub(super) session: SessionId,
    pub(super) actions: Vec<Action>,
}

/// The error of bytes that could not be stored for this reason, if one is known.
fn not_stored(cause: Option<&FsError>, otherwise: &str) -> FsError {
    let Some(cause) = cause else { return FsError::new(ErrorCode::ErrorIo, otherwise) };
    let code = match cause.code {
        ErrorCode::ErrorNoSpace | ErrorCode::ErrorNoNodes => ErrorCode::ErrorNoSpace,
        _ => ErrorCode::ErrorIo,
    };
    if code == cause.code { cause.clone() } else { FsError::new(code, cause.to_string()) }
}

impl Core {
    #[must_use]
    pub fn new(settings: Settings, default_policy: impl Into<PoolPolicy>) -> Self {
        let default_policy = default_policy.into();
        Self {
            settings,
            default_policy,
            policies: lru::LruCache::new(std::num::NonZeroUsize::MIN.saturating_add(65_535)),
            inodes: BTreeMap::new(),
            chunks: HashMap::new(),
            pools: BTreeMap::new(),
            line: VecDeque::new(),
            gathered: BTreeSet::new(),
            hasty: Vec::new(),
            noted: 0,
            sync_wanted: BTreeSet::new(),
            heard: HashMap::new(),
            bursts_from: Duration::ZERO,
            unacked: 0,
            seals: 0,
            weather: RecentHealth::default(),
            used: 0,
            since_relief: 0,
            next_id: 0,
            session: SessionId(0),
            actions: Vec::new(),
        }
    }

    /// Takes out what is to be done, in order.
    pub fn take_actions(&mut self) -> Vec<Action> {
        let mut actions = Vec::with_capacity(self.actions.len());
        let chunks = &self.chunks;
        let in_burst = |chunk: u64| chunks.get(&ChunkId(chunk)).is_some_and(|chunk| chunk.burst.is_some());
        for action in self.actions.drain(..) {
            match action {
                Action::Append { address, mut request } if in_burst(request.chunk) => {
                    let others = std::mem::take(&mut request.forward);
                    let to = |address| Action::Append { address, request: request.clone() };
                    actions.extend(std::iter::once(address).chain(others).map(to));
                }
                other => actions.push(other),
            }
        }
        actions
    }

    /// Bytes that wait in memory.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// How many commits went to the masters beside their bytes.
    #[must_use]
    pub fn noted(&self) -> u64 {
        self.noted
    }

    /// Whether time alone changes nothing.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let asked = self.gathered.is_empty() && self.sync_wanted.is_empty();
        self.used == 0 && asked && !self.chunks.values().any(OpenChunk::is_waiting)
    }

    /// The cluster's policy, for inodes that have none.
    pub fn set_default_policy(&mut self, policy: impl Into<PoolPolicy>) {
        self.default_policy = policy.into();
    }

    /// An inode's own policy, for what is written from now on.
    pub fn set_policy(&mut self, ino: InodeNo, policy: impl Into<PoolPolicy>) {
        let policy = policy.into();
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

    fn inode(&mut self, ino: InodeNo, now: Duration) -> &mut Inode {
        let policy = self.policies.get(&ino).copied().unwrap_or(self.default_policy);
        self.inodes.entry(ino).or_insert_with(|| Inode::new(policy, now))
    }

    /// An error that no writer was told of, for whoever writes or flushes next. `told_sync`: a sync of everything was.
    pub fn keep_error(&mut self, ino: InodeNo, error: FsError, told_sync: bool, now: Duration) {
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

    /// The error for whoever writes. Its program may not hear it: when a write(2) is sent in several requests and a later one fails, the kernel
    /// answers how much was written before; and who was killed hears nothing. So it stays for whoever syncs or closes.
    fn take_error_to_write(&mut self, ino: InodeNo, now: Duration) -> Option<FsError> {
        let error = self.take_error(ino)?;
        self.inode(ino, now).told_write = Some(error.clone());
        Some(error)
    }

    /// A write that waited for the disks was answered this error. With its bytes others may be lost that somebody else wrote: whoever syncs or
    /// closes is to hear of it, too.
    pub fn write_was_told(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
        self.inode(ino, now).told_write.get_or_insert_with(|| error.clone());
    }

    /// The error for whoever syncs or closes.
    pub(super) fn take_error_to_sync(&mut self, ino: InodeNo) -> Option<FsError> {
        let told = self.inodes.get_mut(&ino)?.told_write.take();
        self.take_error(ino).or(told)
    }

    /// Whether whoever syncs or closes an inode now would be told of nothing but what a write was answered.
    #[must_use]
    pub fn is_told(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.error.is_none() && inode.told_write.is_some())
    }

    pub(super) fn forget_if_done(&mut self, ino: InodeNo) {
        if self.inodes.get(&ino).is_some_and(Inode::is_forgettable) {
            self.inodes.remove(&ino);
        }
    }

    /// Buffers bytes. None: there is no memory for them now.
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
        let inode = self.inode(ino, now);
        if inode.is_clean() {
            inode.progress_at = now;
        }
        inode.mtime = mtime;
        inode.forget_set_mtime();
        let before = inode.extents.unsent();
        inode.extents.write(offset, data, now);
        // Never less than before: what the write covers is unsent now.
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
        Some(Ok(()))
    }

    /// Asks for everything to be synced and committed, so that its memory comes free; `cut`: what is not a full run
    /// too.
    fn relieve(&mut self, cut: bool, now: Duration) {
        self.since_relief = 0;
        let inos: Vec<InodeNo> = self.inodes.keys().copied().collect();
        for ino in inos {
            self.push(ino, cut, now);
        }
        self.dispatch(now);
    }

    /// Asks for an inode's runs to be synced and committed.
    fn push(&mut self, ino: InodeNo, cut: bool, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if cut {
            inode.cut_all();
        }
        inode.target = inode.last_run;
        self.line_up(ino);
        self.mark_syncs(ino);
        self.try_commit(ino, now);
    }

    /// Asks for everything of an inode to be synced and committed soon, together with others.
    fn gather(&mut self, ino: InodeNo, now: Duration) {
        self.gathered.insert(ino);
        if self.gathered.len() >= GATHERED_MAX {
            self.push_gathered(now);
            self.dispatch(now);
        }
    }

    fn push_gathered(&mut self, now: Duration) {
        for ino in std::mem::take(&mut self.gathered) {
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

    /// Nobody can write the inode any more. If there are no bytes, the write that was to clear suid, sgid and capabilities was given up.
    pub fn keep_priv(&mut self, ino: InodeNo) {
        if let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| inode.is_clean()) {
            inode.kill_priv = None;
            self.forget_if_done(ino);
        }
    }

    /// Keeps attributes that a program sets, to be committed soon, with the bytes it wrote before. False: there are none;
    /// somebody else's attributes wait already; or somebody waits for them.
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
        // Whoever waits for what was set before would wait for this and for the bytes in between, and so on for ever.
        let run = inode.attrs.as_ref().map(|attrs| attrs.run);
        if run.is_some_and(|run| inode.waiters.iter().any(|(target, _)| *target >= run)) {
            return false;
        }
        // Bytes written so far come before.
        inode.cut_all();
        inode.last_run.0 += 1;
        let attrs = PendingAttrs { run: inode.last_run, cred: cred.clone(), set, ctime };
        match inode.attrs.take() {
            Some(before) => inode.set(before, Some(attrs)),
            None => inode.set(attrs, None),
        }
        self.line_up(ino);
        self.gather(ino, now);
        true
    }

    /// Asks for everything of an inode to be synced and committed. The waiter is woken when it is; None: it is.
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

    /// Somebody waits for everything of an inode, and for what is gathered. None: there is nothing to wait for.
    pub(super) fn await_all(
        &mut self,
        ino: InodeNo,
        waiter: fn(u64) -> Waiter,
        is_done: fn(&Inode) -> bool,
        now: Duration,
    ) -> FsResult<Option<Waiter>> {
        if let Some(error) = self.take_error(ino) {
            return Err(error);
        }
        if self.inodes.get(&ino).is_none_or(is_done) {
            return Ok(None);
        }
        let waiter = waiter(self.id());
        self.push_gathered(now);
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.cut_all();
            inode.waiters.push((inode.last_run, waiter));
        }
        self.push(ino, true, now);
        Ok(Some(waiter))
    }

    /// A change of names comes after everything that was written to an inode so far, which is synced and committed soon, together with
    /// others. It is woken then; None: everything is committed.
    ///
    /// # Errors
    /// Why bytes were lost, which is still to be told.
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
        self.gather(ino, now);
        Ok(Some(waiter))
    }

    /// Whether nobody needs to wait until an inode's bytes are stored before something else is done that comes after them: that is
    /// certain, and one commit.
    #[must_use]
    pub fn may_be_followed(&self, ino: InodeNo, now: Duration) -> bool {
        self.inodes.get(&ino).is_none_or(|inode| inode.error.is_none() && inode.is_one_commit())
            && self.may_be_left(ino, now)
    }

    /// Whether a change of names comes after bytes of an inode.
    #[must_use]
    pub fn is_followed(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(Inode::is_followed)
    }

    /// Everything that is gathered is synced and committed now: somebody waits for it.
    pub fn hurry(&mut self, now: Duration) {
        self.push_gathered(now);
        self.dispatch(now);
    }

    /// Asks for everything of an inode to be synced and committed soon. True: nobody needs to wait for it. `size`: up to where the
    /// file is known to have no holes; None: it may have some.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn leave(&mut self, ino: InodeNo, size: Option<u64>, now: Duration) -> FsResult<bool> {
        if let Some(error) = self.take_error_to_sync(ino) {
            return Err(error);
        }
        // How much of a sparse file is allocated only the master knows, and programs ask for that.
        let dense = |inode: &Inode| size.is_some_and(|size| !inode.extents.has_gap_beyond(size));
        let left = self.inodes.get(&ino).is_none_or(dense) && self.may_be_left(ino, now);
        if left {
            self.gather(ino, now);
        }
        Ok(left)
    }

    /// The inodes with something that is not committed, and those with an error that is not reported.
    #[must_use]
    pub fn dirty_inodes(&self) -> Vec<InodeNo> {
        let untold = |inode: &Inode| inode.error.is_some() && !inode.told_sync;
        let dirty = self.inodes.iter().filter(|(_, inode)| !inode.is_clean() || untold(inode));
        dirty.map(|(ino, _)| *ino).collect()
    }

    /// Whether everything is committed, and every error told to whoever writes or renames the file next.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.inodes.values().all(|inode| inode.is_clean() && inode.error.is_none())
    }

    #[must_use]
    pub fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        let inode = self.inodes.get(&ino)?;
        let (end, set) = (inode.extents.end(), inode.attrs_shown());
        let unsettled = end.is_some() || set.is_some() || inode.is_undecided();
        // Of many bytes nobody asks for that: a close waits for them anyhow.
        let whole = end.is_some_and(|end| end <= SMALL) && !inode.extents.has_gap_beyond(0);
        unsettled.then(|| Dirty { end: end.unwrap_or(0), whole, mtime: inode.mtime, set })
    }

    /// Whether bytes of a file wait that leave holes, or fill some: `dense` is how long it is if it is known to have none.
    #[must_use]
    pub fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        let written = self.inodes.get(&ino).filter(|inode| !inode.extents.is_empty());
        written.is_some_and(|inode| dense.is_none_or(|size| inode.extents.has_gap_beyond(size)))
    }

    /// Whether the masters have refused the last request for chunks that an inode's bytes wait for.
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

    /// The inode is gone: its bytes need not be written.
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

    /// Takes an inode out with everything that it has in memory and in chunks. What the masters have noted stays: they are to hear what
    /// becomes of it, and if it is durable it is no loss.
    fn drop_bytes(&mut self, ino: InodeNo) -> Option<Inode> {
        let mut inode = self.inodes.remove(&ino)?;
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
                self.gathered.insert(ino);
            }
        }
        Some(inode)
    }

    /// Records that nobody needs any more.
    fn drop_records(&mut self, records: Vec<Record>) {
        for record in records {
            self.used -= record.len();
            self.release(&record);
        }
    }

    /// Drops an inode's bytes for an error that whoever waits for them, or else the next caller, gets to see.
    pub(super) fn fail_inode(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
        let Some(inode) = self.drop_bytes(ino) else { return };
        self.weather.failed(now);
        if !inode.tells() {
            tracing::warn!(%ino, %error, "write-back failed and data was lost; the next write, fsync or close of the file returns the error");
            self.inode(ino, now).error = Some(error.clone());
        }
        self.wake_all(ino, inode.waiters, &Err(error.clone()));
    }

    fn wake_all(&mut self, ino: InodeNo, waiters: Vec<(RunNo, Waiter)>, result: &FsResult<Option<Attr>>) {
        let woken =
            waiters.into_iter().map(|(_, waiter)| Action::Wake { ino, waiter, result: result.clone() });
        self.actions.extend(woken);
    }

    /// Commits an inode's oldest records if they are wanted and on disk, and attributes that were set after all others;
    /// no other commit of it may be in flight.
    pub(super) fn try_commit(&mut self, ino: InodeNo, now: Duration) {
        self.commit(ino, false, now);
    }

    /// The same. `hasty`: records that are on their way to the disks may be named, in a commit that is only noted.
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
        let slices = commit::slices(&records);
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

    /// The master answered a commit in this session.
    pub fn committed(
        &mut self,
        (ino, id): (InodeNo, CommitId),
        session: SessionId,
        result: FsResult<Option<Attr>>,
        now: Duration,
    ) {
        self.weather.commit_ended(result.is_ok(), now);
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
                // The answer does not say which chunk was fenced, so all that the commit named are given up.
                let chunks: BTreeSet<ChunkId> = commit.records.iter().map(|record| record.chunk).collect();
                let tell = error.code == ErrorCode::ErrorStaleEpoch;
                // If somebody else has changed the inode meanwhile, the next commit is refused as a whole (`vfs/commit_observer.rs`).
                self.take_back(ino, commit);
                for chunk in chunks {
                    self.give_up(chunk, &[], &error, tell, now);
                }
                self.line_up(ino);
                self.mark_syncs(ino);
                self.try_commit(ino, now);
                self.wake_satisfied(ino);
            }
            // Its bytes are stored all the same, and the next commit of them waits for that.
            Err(error) if commit.ahead.is_some() && error.code != ErrorCode::ErrorConflict => {
                tracing::debug!(%ino, %error, "a commit could not be prepared");
                // Perhaps it was, and only the answer is lost: then it is to be dropped.
                inode.prepared.get_or_insert_with(|| Prepared::lost(session, now));
                self.take_back(ino, commit);
                self.line_up(ino);
                self.mark_syncs(ino);
                self.try_commit(ino, now);
                self.wake_satisfied(ino);
            }
            // The file is gone, or its session, with what was prepared for it; or the masters hear of it later.
            Err(error) if commit.records.is_empty() && commit.attrs.is_none() => {
                if matches!(error.code, ErrorCode::ErrorStale | ErrorCode::ErrorConflict) {
                    let before = inode.prepared.take().map_or_else(Vec::new, |before| before.records);
                    self.take_out(ino, before);
                } else {
                    if inode.tells() {
                        self.tell_error(ino, &error);
                    }
                    self.gathered.insert(ino);
                }
                self.wake_satisfied(ino);
                self.forget_if_done(ino);
            }
            // Somebody else has changed the file since its lease was lost: nothing of it may come back.
            Err(error) if error.code == ErrorCode::ErrorConflict => {
                self.drop_records(commit.records);
                self.fail_inode(ino, &FsError { code: ErrorCode::ErrorIo, ..error }, now);
            }
            Err(error) if commit.attrs.is_some() => {
                // Perhaps because of the attributes: the bytes get another chance without them.
                self.tell_error(ino, &error);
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

    /// Tells whoever waits for an inode of an error that has cost no bytes, or else keeps it for the next caller.
    fn tell_error(&mut self, ino: InodeNo, error: &FsError) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if !inode.tells() {
            inode.error.get_or_insert_with(|| error.clone());
        }
        let told =
            inode.waiters.extract_if(.., |(_, waiter)| matches!(waiter, Waiter::Flush(_) | Waiter::Sync(_)));
        let told = told.collect();
        self.wake_all(ino, told, &Err(error.clone()));
    }

    /// A commit did not happen: what it held waits again, older than everything else.
    fn take_back(&mut self, ino: InodeNo, commit: Committing) {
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
        // In front again, they are requeued first.
        for record in commit.records.into_iter().rev() {
            if self.chunks.contains_key(&record.chunk) {
                inode.sent.push_front(record);
            } else {
                self.used -= record.len();
                self.used += inode.requeue(&record);
            }
        }
    }

    /// Records of an inode are committed.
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

    /// A record's bytes are committed: they leave memory.
    fn settle(&mut self, record: Record) {
        self.used -= record.len();
        if let Some(chunk) = self.chunks.get(&record.chunk)
            && let Some(pool) = self.pools.get_mut(&chunk.policy)
        {
            pool.failures = 0;
        }
        self.release(&record);
        if record.bytes.len() <= KEEP_MAX {
            self.actions.push(Action::Keep {
                chunk: record.chunk,
                offset: record.chunk_offset,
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

    /// Takes a given-up chunk's records of an inode back into its queue.
    pub(super) fn requeue(&mut self, ino: InodeNo, chunk: ChunkId, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let (failed, sent): (VecDeque<Record>, VecDeque<Record>) =
            inode.sent.drain(..).partition(|record| record.chunk == chunk);
        inode.sent = sent;
        let prepared = inode.gave_up(chunk);
        if inode.prepared.as_ref().is_some_and(|prepared| prepared.records.is_empty()) {
            // Perhaps nothing else is to be committed.
            self.gathered.insert(ino);
        }
        self.send_again(ino, prepared.into_iter().chain(failed).collect(), now);
    }

    /// Takes records that their chunk has lost back into their inode's queue.
    pub(super) fn send_again(&mut self, ino: InodeNo, failed: Vec<Record>, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        for record in failed {
            self.used -= record.len();
            self.used += inode.requeue(&record);
        }
        self.line_up(ino);
        // A flush may wait for later records now, which nobody has asked to be synced; or which are synced already, and
        // waited for these, of which a later write may have left nothing.
        self.mark_syncs(ino);
        self.try_commit(ino, now);
        self.wake_satisfied(ino);
    }

    /// Time has passed: gives up what makes no progress, sends and commits what has grown old.
    pub fn tick(&mut self, now: Duration) {
        self.check_chunks(now);
        let mut due = Vec::new();
        let mut stalled = Vec::new();
        let mut lonely = Vec::new();
        for (ino, inode) in &self.inodes {
            if inode.is_clean() {
                continue;
            }
            if inode.must_confirm(now) {
                lonely.push(*ino);
            }
            // A commit in flight is bounded by the session; dropping its bytes now could reorder commits.
            let bytes = inode.oldest_uncommitted().is_some() || inode.extents.unsent() > 0;
            if bytes
                && inode.committing.is_none()
                && let Some(error) = self.no_room(inode).or_else(|| self.stall_error(inode, now))
            {
                stalled.push((*ino, error));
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
        for (ino, error) in stalled {
            tracing::error!(%ino, %error, "write-back timed out and data was lost: check the chunk daemons with `dfs status`");
            self.fail_inode(ino, &error, now);
        }
        for (ino, unsent) in due {
            self.push(ino, unsent, now);
        }
        for ino in lonely {
            self.try_commit(ino, now);
        }
        self.push_gathered(now);
        self.dispatch(now);
    }

    /// Why an inode's bytes have made no progress, if that is so for too long. While others get to the disks these may only be
    /// slow, and its turn is to come.
    fn stall_error(&self, inode: &Inode, now: Duration) -> Option<FsError> {
        let timeout = self.settings.operation_timeout;
        let waited = now.saturating_sub(inode.progress_at);
        let pool = self.pools.get(&inode.policy);
        let stored_at = pool.map_or(Duration::ZERO, |pool| pool.stored_at);
        let is_late = !timeout.is_zero() && waited > timeout;
        let is_stalled = is_late && (now.saturating_sub(stored_at) > timeout || waited > timeout * SLOW);
        let cause = pool.and_then(|pool| pool.error.as_ref());
        is_stalled.then(|| not_stored(cause, "no chunk daemon accepted the data in time"))
    }

    /// Why memory does not come free.
    #[must_use]
    pub fn full_error(&self) -> FsError {
        let cause = self.pools.values().find_map(|pool| pool.error.as_ref());
        not_stored(cause, "timed out waiting for write buffer memory")
    }

    /// The memory in use, counted anew: must equal [`Core::used`].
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
