//! Lease table: which cached data this client may use, and for which files it may buffer writes.
//!
//! ```text
//!            granted with an answer           recalled            flushed; client and kernel caches invalidated
//!  none ───────────────────────────▶ held ───────────────▶ returning ───────────────────────────▶ none (or read)
//!                                     │                    (no cache hits, no new buffered writes)
//!                                     └── the deadline passes: treated as none until the master answers again
//! ```
//!
//! Each lease gets a number when it begins, its *term* (unrelated to Raft's terms). A cache entry carries the
//! term under which it was stored and is valid while the inode's lease has that term. Ending a lease thus
//! invalidates all of its entries in one step.
//!
//! This module does no I/O. The session reports grants and recalls in the order in which they arrived.

mod deferral;
mod loss;
mod pin;
mod ranges;
mod reader_slice;
mod stale_pages;
mod takeover;
mod time_slice;
mod window;

use dfs_env::Clock;
use dfs_proto::v1::{ByteRange, LeaseKind, RangeLease};
use dfs_proto::{InodeNo, limits};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
pub use pin::LeasePin;
pub(crate) use ranges::{Coverage, Kept, Ranges};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use time_slice::TimeSlice;
pub(crate) use time_slice::WRITER_SHARE;
use tokio::sync::Notify;

/// The number of mutexes over which the inodes' leases are spread.
const SHARDS: usize = 16;
/// How much earlier than the master the client treats its session as expired.
const MARGIN: Duration = Duration::from_millis(limits::LEASE_MARGIN_MS);

/// What a lease allows; each allows what those before it do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Read,
    Write,
}

impl Kind {
    /// The kind that a recall lets the client keep.
    #[must_use]
    pub fn from_proto(kind: LeaseKind) -> Option<Self> {
        match kind {
            LeaseKind::LeaseNone => None,
            LeaseKind::LeaseRead => Some(Self::Read),
            LeaseKind::LeaseWrite => Some(Self::Write),
        }
    }

    /// The wire representation.
    #[must_use]
    pub fn to_proto(kind: Option<Self>) -> LeaseKind {
        match kind {
            None => LeaseKind::LeaseNone,
            Some(Self::Read) => LeaseKind::LeaseRead,
            Some(Self::Write) => LeaseKind::LeaseWrite,
        }
    }
}

/// Identifies one continuous period of holding a lease. Data cached in one term is invalid in any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTerm(u64);

impl LeaseTerm {
    /// The term with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }
}

/// When the master read the state behind a response: on which stream, and after how many changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    pub stream: u64,
    pub clock: u64,
}

impl Seen {
    /// Whether state read at `self` is covered by a lease held since `since`.
    fn is_under(self, since: Self) -> bool {
        self.stream == since.stream && self.clock >= since.clock
    }
}

#[derive(Clone, Copy, Debug)]
struct HeldLease {
    kind: Kind,
    /// The number of its last grant.
    grant: u64,
    /// No other client has changed the inode since then.
    since: Seen,
    term: LeaseTerm,
    /// The inode's version when it was last seen under it.
    version: u64,
    /// The version after the last asynchronous resize.
    resized: u64,
    /// A caller waited for this lease and has not used it yet. Until then a recall is only recorded in
    /// `deferred_recall`, with the kind to keep. Otherwise two clients would pass the lease back and forth
    /// forever.
    reserved: bool,
    /// How many [`LeasePin`]s defer a recall in the same way.
    pins: u16,
    has_long_pins: bool,
    deferred_recall: Option<Option<Kind>>,
    /// Set for a lease that a caller waited for. It defers a recall as `reserved` does.
    slice: Option<TimeSlice>,
    /// It was a write lease until a reader recalled it.
    was_downgraded: bool,
    /// It is being returned, or downgraded to this kind.
    returning_to: Option<Option<Kind>>,
    /// The kernel wrote back pages under it, so data may be buffered even under a read lease.
    has_kernel_writes: bool,
    /// This client created the inode under this lease, and no other client has accessed it since. An open
    /// counts as an access.
    is_unshared: bool,
    /// This client has renamed the inode under this lease.
    was_renamed: bool,
    /// How far this new directory is below one whose write lease the leader has granted.
    nesting: u32,
    /// It must be returned without waiting for the flush.
    is_revoked: bool,
    /// It is a range lease (`ranges.rs`).
    is_partial: bool,
    /// A recall needs all of it.
    must_not_split: bool,
}

impl HeldLease {
    const fn new(kind: Kind, grant: u64, since: Seen, term: LeaseTerm) -> Self {
        Self {
            kind,
            grant,
            since,
            term,
            version: 0,
            reserved: false,
            pins: 0,
            has_long_pins: false,
            deferred_recall: None,
            slice: None,
            was_downgraded: false,
            resized: 0,
            returning_to: None,
            has_kernel_writes: false,
            is_unshared: false,
            is_revoked: false,
            is_partial: false,
            must_not_split: false,
            was_renamed: false,
            nesting: 0,
        }
    }

    /// Whether this lease covers data cached in `term`.
    fn covers_term(&self, term: LeaseTerm) -> bool {
        self.returning_to != Some(None) && !self.is_partial && self.term == term
    }

    fn begin_return(&mut self, keep: Option<Kind>) {
        self.reserved = false;
        self.returning_to = Some(self.returning_to.map_or(keep, |returning_to| returning_to.min(keep)));
    }
}

/// A lease cannot be returned yet, because writes were buffered under it meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unclean;

/// The inodes whose leases a hello reclaims.
#[derive(Debug, Default, PartialEq)]
pub struct Asserted {
    pub read: Vec<u64>,
    pub write: Vec<u64>,
    /// Those of `write` that are range leases.
    pub ranges: Vec<RangeLease>,
}

/// The leases that this client holds, sharded by inode.
pub struct Leases {
    clock: Arc<dyn Clock>,
    shards: Vec<Mutex<LruCache<InodeNo, HeldLease>>>,
    /// The maximum number of leases in one shard.
    shard_capacity: usize,
    next_term: AtomicU64,
    /// Until when the leases are valid, in milliseconds since boot.
    deadline: AtomicU64,
    /// Leases that were lost and may have buffered data, with the inode's version at that time. That data is
    /// not visible to any program until it is recovered (`vfs/recovery/`).
    lost: Mutex<HashMap<InodeNo, u64>>,
    lost_count: AtomicUsize,
    /// Those of `lost` whose data was written under a lock that is lost too. It is locked after `lost`.
    lost_with_lock: Mutex<HashSet<InodeNo>>,
    stale_pages: stale_pages::StalePages,
    ranges: ranges::RangeTable,
    /// A reserved lease was used, or a pin has ended.
    used: Notify,
    write_granted: Notify,
    /// The last use of a lease that a walk has taken, in milliseconds since boot.
    walk_pauses_from: AtomicU64,
    pub(crate) window: window::Window,
}

impl Leases {
    /// An empty table. Leases beyond `most` are returned, the least recently used first.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, most: usize) -> Self {
        Self {
            clock,
            shards: (0..SHARDS).map(|_| Mutex::new(LruCache::unbounded())).collect(),
            shard_capacity: (most / SHARDS).max(1),
            next_term: AtomicU64::new(1),
            deadline: AtomicU64::new(0),
            lost: Mutex::default(),
            lost_with_lock: Mutex::default(),
            lost_count: AtomicUsize::new(0),
            stale_pages: stale_pages::StalePages::default(),
            ranges: ranges::RangeTable::default(),
            used: Notify::new(),
            write_granted: Notify::new(),
            walk_pauses_from: AtomicU64::new(0),
            window: window::Window::default(),
        }
    }

    fn shard(&self, ino: InodeNo) -> MutexGuard<'_, LruCache<InodeNo, HeldLease>> {
        self.shards[usize::try_from(ino.get() % SHARDS as u64).expect("below SHARDS")].lock()
    }

    /// The master has confirmed a message that was sent at `sent` (since boot). Leases are valid for `ttl`
    /// from then, less a margin.
    pub fn confirmed(&self, sent: Duration, ttl: Duration) {
        let until = (sent + ttl).saturating_sub(MARGIN.min(ttl / 3));
        self.deadline.fetch_max(millis(until), Ordering::SeqCst);
    }

    /// How long data cached under a lease stays valid without another confirmation from the master.
    #[must_use]
    pub fn left(&self) -> Duration {
        let now = millis(self.clock.boot());
        Duration::from_millis(self.deadline.load(Ordering::SeqCst).saturating_sub(now))
    }

    /// Records a lease granted with an answer that the master read at `since`. Returns a lease to evict, if
    /// there are too many.
    pub fn granted(&self, ino: InodeNo, kind: Kind, grant: u64, since: Seen) -> Option<(InodeNo, Kind)> {
        self.granted_in(ino, kind, None, grant, since)
    }

    /// The same for a lease that may be limited to `ranges`.
    pub fn granted_in(
        &self,
        ino: InodeNo,
        kind: Kind,
        ranges: Option<&[ByteRange]>,
        grant: u64,
        since: Seen,
    ) -> Option<(InodeNo, Kind)> {
        let term = LeaseTerm(self.next_term.fetch_add(1, Ordering::Relaxed));
        let mut shard = self.shard(ino);
        // A new grant continues the term, so the cached data stays valid.
        let held = shard.get_or_insert_mut(ino, || HeldLease::new(kind, grant, since, term));
        held.kind = kind;
        held.grant = grant;
        held.slice.take_if(|slice| kind == Kind::Write && slice.is_for_reader());
        self.ranges.granted(ino, held, ranges, since);

        if kind == Kind::Write {
            self.write_granted.notify_waiters();
        }
        if shard.len() <= self.shard_capacity {
            return None;
        }

        let idle = shard.iter().rev().find(|(_, held)| held.returning_to.is_none()).map(|(ino, _)| *ino)?;
        let held = shard.peek_mut(&idle)?;
        held.returning_to = Some(None);
        Some((idle, held.kind))
    }

    /// The term under which an inode's data may be cached now. The data is valid until that term ends.
    #[must_use]
    pub fn term(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.valid_lease(ino).map(|held| held.term)
    }

    /// The inode's lease, if cached data may be used under it now.
    fn valid_lease(&self, ino: InodeNo) -> Option<HeldLease> {
        let held = self.shard(ino).get(&ino).copied().filter(|held| held.covers_term(held.term))?;
        (!self.left().is_zero()).then_some(held)
    }

    /// The term under which state that the master read at `seen` may be cached.
    #[must_use]
    pub fn term_at(&self, ino: InodeNo, seen: Seen) -> Option<LeaseTerm> {
        self.valid_lease(ino).filter(|held| seen.is_under(held.since)).map(|held| held.term)
    }

    /// The term of the write lease under which the master read state at `seen`, even if that lease has timed
    /// out or is being returned.
    pub(crate) fn write_tenure_at(&self, ino: InodeNo, seen: Seen) -> Option<LeaseTerm> {
        self.shard(ino)
            .peek(&ino)
            .filter(|held| held.kind == Kind::Write && seen.is_under(held.since))
            .map(|held| held.term)
    }

    /// The stream on which an inode's lease was granted or last reclaimed.
    pub(crate) fn stream_of(&self, ino: InodeNo) -> Option<u64> {
        Some(self.shard(ino).peek(&ino)?.since.stream)
    }

    /// Time since boot.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.clock.boot()
    }

    /// The inode was seen in this version under its lease.
    pub fn seen(&self, ino: InodeNo, term: LeaseTerm, version: u64) {
        if let Some(held) = self.shard(ino).peek_mut(&ino).filter(|held| held.term == term) {
            held.version = held.version.max(version);
        }
    }

    /// Corrects the version after one of this client's own changes: `taken` was predicted, and `version` is
    /// the actual one.
    pub fn corrected(&self, ino: InodeNo, taken: u64, version: u64) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.version = if held.version == taken { version } else { held.version.max(version) };
        }
    }

    /// The version that an inode had when its lease was lost with the session, if data may still be buffered
    /// from then.
    #[must_use]
    pub fn lost_at(&self, ino: InodeNo) -> Option<u64> {
        if self.lost_count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        self.lost().get(&ino).copied()
    }

    /// Records that this client itself advanced the inode to this version, under its current or lost lease.
    pub fn advance_version(&self, ino: InodeNo, version: u64) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.version = version.max(held.version);
        }
        if let Some(lost) = self.lost().get_mut(&ino) {
            *lost = version.max(*lost);
        }
    }

    /// Records the version that an asynchronous resize will produce; 0 after its refusal.
    pub(crate) fn resized(&self, ino: InodeNo, version: u64) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.resized = version;
        }
    }

    /// Whether this version of a file predates an acknowledged resize.
    pub(crate) fn predates_resize(&self, ino: InodeNo, version: u64) -> bool {
        self.shard(ino).peek(&ino).is_some_and(|held| version < held.resized)
    }

    /// The data buffered under a lease that was lost at this version may now be committed, or is gone.
    pub fn settle_lost(&self, ino: InodeNo, version: u64) {
        let mut lost = self.lost();
        if lost.get(&ino) == Some(&version) {
            lost.remove(&ino);
            self.lost_with_lock().remove(&ino);
        }
        self.lost_count.store(lost.len(), Ordering::SeqCst);
    }

    fn lost(&self) -> MutexGuard<'_, HashMap<InodeNo, u64>> {
        self.lost.lock()
    }

    /// Whether data cached in a term is valid.
    #[must_use]
    pub fn is_current(&self, ino: InodeNo, term: LeaseTerm) -> bool {
        self.term(ino) == Some(term)
    }

    /// How long an inode's data cached in a term stays valid. None: it is no longer valid.
    #[must_use]
    pub fn left_in(&self, ino: InodeNo, term: LeaseTerm) -> Option<Duration> {
        let mut shard = self.shard(ino);
        let held = shard.get_mut(&ino).filter(|held| held.covers_term(term))?;
        self.record_hit(held);
        drop(shard);

        Some(self.left()).filter(|left| !left.is_zero())
    }

    /// Whether data cached in a term is valid, without marking the lease as recently used.
    #[must_use]
    pub fn lasts(&self, ino: InodeNo, term: LeaseTerm) -> bool {
        let is_current = self.shard(ino).peek(&ino).is_some_and(|held| held.covers_term(term));
        is_current && !self.left().is_zero()
    }

    /// The kind of lease held on an inode, unless it is being returned.
    #[must_use]
    pub fn kind(&self, ino: InodeNo) -> Option<Kind> {
        let held = self.shard(ino).peek(&ino).copied()?;
        if held.returning_to.is_none() && !held.is_partial { Some(held.kind) } else { None }
    }

    /// Takes the write lease on an inode that this client is about to create with a reserved number, on this
    /// stream. No other client knows of the inode. Returns the same as [`Leases::granted`].
    pub fn born(&self, ino: InodeNo, stream: u64) -> Option<(InodeNo, Kind)> {
        let surplus = self.granted(ino, Kind::Write, 0, Seen { stream, clock: 0 });
        self.mark_unshared(ino);
        surplus
    }

    /// This client has created an inode that no other client can know of yet.
    pub fn mark_unshared(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.is_unshared = held.kind == Kind::Write;
        }
    }

    /// Whether no other client can have an inode open.
    #[must_use]
    pub fn is_unshared(&self, ino: InodeNo) -> bool {
        let held = self.shard(ino).peek(&ino).copied();
        held.is_some_and(|held| held.is_unshared && held.returning_to.is_none()) && !self.left().is_zero()
    }

    /// Whether an inode is [ours alone](Self::is_ours_alone), and still has the name under which it was
    /// created.
    pub(crate) fn is_unpublished(&self, ino: InodeNo) -> bool {
        self.is_unshared(ino) && self.shard(ino).peek(&ino).is_some_and(|held| !held.was_renamed)
    }

    /// The nesting of a new directory in this one. None: it could exceed the depth limit.
    pub(crate) fn nesting_in(&self, dir: InodeNo) -> Option<u32> {
        Some(self.shard(dir).peek(&dir)?.nesting + 1).filter(|nesting| *nesting <= limits::ASYNC_NESTING_MAX)
    }

    pub(crate) fn set_nesting(&self, dir: InodeNo, nesting: u32) {
        if let Some(held) = self.shard(dir).peek_mut(&dir) {
            held.nesting = nesting;
        }
    }

    pub(crate) fn renamed(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.was_renamed = true;
        }
    }

    /// Whether this client may change an inode without asking the master.
    #[must_use]
    pub fn may_write(&self, ino: InodeNo) -> bool {
        self.kind(ino) == Some(Kind::Write) && self.lost_at(ino).is_none() && !self.left().is_zero()
    }

    /// Returns when [`Leases::may_write`] holds, whoever has asked for the lease.
    pub(crate) async fn until_writable(&self, ino: InodeNo) {
        loop {
            let granted = self.write_granted.notified();
            if self.may_write(ino) {
                return;
            }
            granted.await;
        }
    }

    /// Runs `act` if the client holds a write lease, in `term` if one is given. The lease cannot end while
    /// `act` runs. `act` must not access the lease table.
    pub fn writing<T>(&self, ino: InodeNo, term: Option<LeaseTerm>, act: impl FnOnce() -> T) -> Option<T> {
        let mut shard = self.shard(ino);
        let held = shard.get_mut(&ino).filter(|held| !held.is_partial && self.lost_at(ino).is_none())?;
        let is_other_term = term.is_some_and(|term| term != held.term);
        if is_other_term || held.kind != Kind::Write || held.returning_to.is_some() || self.left().is_zero() {
            return None;
        }
        let done = act();
        self.record_use(held);
        Some(done)
    }

    /// Runs `act` to buffer the kernel's write-back of a shared mapping. Any lease suffices, even one that is
    /// being returned, which then ends only after the commit. The lease cannot end while `act` runs. `act`
    /// must not access the lease table.
    pub fn keeping<T>(&self, ino: InodeNo, act: impl FnOnce() -> T) -> Option<T> {
        self.keeping_checked(ino, None, act)
    }

    /// The same for pages that may be stale, and that were `checked` under a lease.
    pub(crate) fn keeping_checked<T>(
        &self,
        ino: InodeNo,
        checked: Option<LeaseTerm>,
        act: impl FnOnce() -> T,
    ) -> Option<T> {
        let mut shard = self.shard(ino);
        let held = shard.get_mut(&ino).filter(|held| !held.is_partial && self.lost_at(ino).is_none())?;
        if checked != Some(held.term) && self.stale_pages.need_check(ino, held.term) {
            return None;
        }

        held.has_kernel_writes = true;
        Some(act())
    }

    /// Runs `act` if the lease of `term` is being returned. The same rules apply as for [`Leases::keeping`].
    pub(crate) fn returning<T>(&self, ino: InodeNo, term: LeaseTerm, act: impl FnOnce() -> T) -> Option<T> {
        let shard = self.shard(ino);
        let is_returning =
            shard.peek(&ino).is_some_and(|held| held.term == term && held.returning_to.is_some());
        (is_returning && self.lost_at(ino).is_none()).then(act)
    }

    /// Picks about `count` leases to return because the master is short of memory, the least recently used
    /// first.
    pub fn shed(&self, count: usize) -> Vec<(InodeNo, Kind)> {
        let mut chosen = Vec::new();
        if count == 0 {
            // This is the case for nearly every frame, and programs contend for the shard locks.
            return chosen;
        }

        for shard in &self.shards {
            let mut shard = shard.lock();
            let idle = shard.iter().rev().filter(|(_, held)| held.returning_to.is_none() && !held.reserved);
            let idle: Vec<InodeNo> = idle.map(|(ino, _)| *ino).take(count.div_ceil(SHARDS)).collect();
            for ino in idle {
                if let Some(held) = shard.peek_mut(&ino) {
                    held.begin_return(None);
                    chosen.push((ino, held.kind));
                }
            }
        }

        chosen
    }

    /// The term of the inode's lease, even if it is being returned. Data buffered under it stays visible
    /// until the lease is gone.
    #[must_use]
    pub fn tenure(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.shard(ino).peek(&ino).filter(|held| !held.is_partial).map(|held| held.term)
    }

    /// Records a recall and returns the kind that is held. `Err(Some)`: nothing is held under this grant,
    /// which the client must report to the master. `Err(None)`: the lease is already being returned that far.
    pub fn recalled(&self, ino: InodeNo, grant: u64, keep: Option<Kind>) -> Result<Kind, Option<u64>> {
        let mut shard = self.shard(ino);
        let Some(held) = shard.peek_mut(&ino).filter(|held| held.grant == grant) else {
            return Err(Some(grant));
        };

        held.is_unshared = false;
        let is_in_time_slice = |held: &HeldLease| {
            let defers = |slice: TimeSlice| slice.defers_recall(self.now(), keep.is_some());
            held.returning_to.is_none() && self.slice_of(held).is_some_and(defers)
        };
        match held.returning_to.or(held.deferred_recall) {
            Some(returning_to) if returning_to <= keep => Err(None),
            _ if held.reserved || held.pins > 0 || is_in_time_slice(held) => {
                held.deferred_recall = Some(keep);
                Ok(held.kind)
            }
            _ => {
                held.begin_return(keep);
                Ok(held.kind)
            }
        }
    }

    /// Drops a lease that both the master and this client know has ended: the inode lost its last name and is
    /// not open. A recalled lease is still returned, because the master waits for it.
    pub fn forget(&self, ino: InodeNo) {
        let mut shard = self.shard(ino);
        if shard.peek(&ino).is_some_and(|held| held.returning_to.is_none() && held.deferred_recall.is_none())
        {
            self.remove(&mut shard, ino);
        }
    }

    fn remove(&self, shard: &mut LruCache<InodeNo, HeldLease>, ino: InodeNo) {
        if let Some(mut held) = shard.pop(&ino) {
            self.ranges.set(ino, &mut held, None);
        }
    }

    /// Starts returning a lease voluntarily, and returns its term. None: there is no lease, or it is already
    /// being returned.
    pub fn surrender(&self, ino: InodeNo) -> Option<LeaseTerm> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino).filter(|held| held.returning_to.is_none())?;
        held.returning_to = Some(None);
        Some(held.term)
    }

    /// The grant number of a lease that is being returned entirely, for the master. Its cached data is
    /// invalid, but a commit must precede the return.
    #[must_use]
    pub fn flushing(&self, ino: InodeNo) -> Option<u64> {
        let held = self.shard(ino).peek(&ino).copied()?;
        (held.returning_to == Some(None)).then_some(held.grant)
    }

    /// Finishes returning the lease of this term, or downgrading it to `keep`, if it is `clean`. Nothing is
    /// cached or buffered beyond `keep` any more. `clean` must not access the lease table. Returns the grant
    /// number for the master. None: a stricter recall has arrived meanwhile, or the lease was lost with its
    /// session; a later lease is returned by its own recall.
    ///
    /// # Errors
    /// It is not clean.
    pub fn finish_return(
        &self,
        ino: InodeNo,
        term: Option<LeaseTerm>,
        keep: Option<Kind>,
        clean: impl FnOnce() -> bool,
    ) -> Result<Option<u64>, Unclean> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino).filter(|held| Some(held.term) == term);
        let Some(held) = held else { return Ok(None) };
        if held.returning_to.is_none_or(|returning_to| returning_to < keep) {
            return Ok(None);
        }
        if !clean() {
            return Err(Unclean);
        }

        let grant = held.grant;
        match keep.filter(|_| !held.is_partial) {
            Some(kind) => {
                held.was_downgraded |= kind < held.kind;
                held.kind = held.kind.min(kind);
                held.returning_to = None;
                held.must_not_split = false;
            }
            None => self.remove(&mut shard, ino),
        }
        Ok(Some(grant))
    }

    /// Downgrades a write lease that no caller waits for to a read lease, if it is `clean`. `clean` must not
    /// access the lease table. Returns the grant number for the master. A range lease ends, here and there.
    pub fn downgrade_if_clean(&self, ino: InodeNo, clean: impl FnOnce() -> bool) -> Option<u64> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino)?;
        if held.kind != Kind::Write || held.returning_to.is_some() || held.reserved || !clean() {
            return None;
        }

        let grant = held.grant;
        held.kind = Kind::Read;
        held.is_unshared = false;
        held.slice = None;
        if held.is_partial {
            self.remove(&mut shard, ino);
        }
        Some(grant)
    }

    /// The leases to reclaim on a new stream. Their grant numbers are 0 from here on.
    #[must_use]
    pub fn assert(&self, begins: Seen) -> Asserted {
        let mut asserted = Asserted::default();
        for shard in &self.shards {
            for (ino, held) in shard.lock().iter_mut() {
                held.grant = 0;
                held.since = begins;
                match held.kind {
                    Kind::Read => asserted.read.push(ino.get()),
                    Kind::Write => asserted.write.push(ino.get()),
                }
                asserted.ranges.extend(held.is_partial.then(|| self.ranges.to_proto(*ino)));
            }
        }
        asserted
    }

    /// The session has ended: drops all leases and returns them.
    pub fn end(&self) -> Vec<(InodeNo, Kind)> {
        self.deadline.store(0, Ordering::SeqCst);
        let mut held = Vec::new();
        for shard in &self.shards {
            let mut shard = shard.lock();
            for (ino, lease) in shard.iter() {
                held.push((*ino, lease.kind));
                self.stale_pages.expect(*ino, lease);
                self.stale_pages.lose(*ino, lease);
            }

            let writes =
                shard.iter().filter(|(_, lease)| lease.kind == Kind::Write || lease.has_kernel_writes);

            let mut lost = self.lost();
            for (ino, lease) in writes {
                // Data that is still buffered from an earlier session keeps the version recorded then.
                lost.entry(*ino).or_insert(lease.version);
            }
            self.lost_count.store(lost.len(), Ordering::SeqCst);
            drop(lost);
            shard.clear();
        }
        self.ranges.clear();

        held
    }

    /// Every inode on which a lease is held.
    #[must_use]
    pub fn all(&self) -> Vec<InodeNo> {
        let mut inos = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock();
            inos.extend(shard.iter().map(|(ino, _)| *ino));
        }
        inos
    }

    /// How many are held.
    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub mod testing;

#[cfg(test)]
mod tests;
