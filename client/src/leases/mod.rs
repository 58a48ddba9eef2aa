//! Lease table: which cached data this client may use, and for which files it may buffer writes.
//!
//! ```text
//!            granted with an answer           recalled            flushed; client and kernel caches invalidated
//!  none ───────────────────────────▶ held ───────────────▶ returning ───────────────────────────▶ none (or read)
//!                                     │                    (no cache hits, no new buffered writes)
//!                                     └── the deadline passes: treated as none until the master answers again
//! ```
//!
//! Each lease gets a number when it begins, its *term* (unrelated to Raft's terms). A cache entry carries the term
//! under which it was stored and is valid while the inode's lease has that term. Ending a lease thus invalidates
//! all of its entries in one step.
//!
//! This module does no I/O. The session reports grants and recalls in the order in which they arrived.

#[doc(hidden)]
pub use crate::compat::leases::*;
use dfs_env::Clock;
use dfs_proto::v1::LeaseKind;
use dfs_proto::{InodeNo, limits};
use lru::LruCache;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Locks that leases of different inodes share.
const SHARDS: usize = 16;
/// How long a lease is kept for whoever waited for it.
const USE: Duration = Duration::from_millis(20);
/// How long before the master may give a session up its client does.
const MARGIN: Duration = Duration::from_millis(limits::LEASE_MARGIN_MS);

/// What a lease allows; each allows what those before it do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Read,
    Write,
}

impl Kind {
    /// What may be kept of a lease that is asked for.
    #[must_use]
    pub fn from_proto(kind: LeaseKind) -> Option<Self> {
        match kind {
            LeaseKind::LeaseNone => None,
            LeaseKind::LeaseRead => Some(Self::Read),
            LeaseKind::LeaseWrite => Some(Self::Write),
        }
    }

    /// As the protocol says it.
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
    /// Whether what was seen now holds under a lease that has been there since then.
    fn is_under(self, since: Self) -> bool {
        self.stream == since.stream && self.clock >= since.clock
    }
}

#[derive(Clone, Copy, Debug)]
struct HeldLease {
    kind: Kind,
    /// The number of its last grant.
    grant: u64,
    /// Nobody else has changed the inode since then.
    since: Seen,
    term: LeaseTerm,
    /// The inode's version when it was last seen under it.
    version: u64,
    /// Somebody here has waited for it and has not used it yet: so long it is not given up, if that is wanted (and how far).
    /// Else two clients would hand it to each other for ever.
    reserved: bool,
    wanted: Option<Option<Kind>>,
    /// It is being given up, down to this.
    leaving: Option<Option<Kind>>,
    /// The kernel wrote back pages under it: bytes may be kept under a read lease.
    kept: bool,
    /// The inode was made here under it, and nobody else has wanted to look at it since: to open a file is to look.
    alone: bool,
}

impl HeldLease {
    const fn new(kind: Kind, grant: u64, since: Seen, term: LeaseTerm) -> Self {
        let (reserved, kept, alone) = (false, false, false);
        Self { kind, grant, since, term, version: 0, reserved, wanted: None, leaving: None, kept, alone }
    }

    /// Whether what was learned in a term is as good as the lease.
    fn is_believed_in(&self, term: LeaseTerm) -> bool {
        self.leaving != Some(None) && self.term == term
    }

    fn leave(&mut self, keep: Option<Kind>) {
        self.reserved = false;
        self.leaving = Some(self.leaving.map_or(keep, |leaving| leaving.min(keep)));
    }
}

/// A lease cannot be returned yet, because writes were buffered under it meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unclean;

/// Inodes on which leases are asserted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Asserted {
    pub read: Vec<u64>,
    pub write: Vec<u64>,
}

/// The leases that this client holds, sharded by inode.
pub struct Leases {
    clock: Arc<dyn Clock>,
    shards: Vec<Mutex<LruCache<InodeNo, HeldLease>>>,
    /// Of one shard.
    most: usize,
    next_term: AtomicU64,
    /// Until when they count, in milliseconds since boot.
    deadline: AtomicU64,
    /// Leases that ended with their session and under which bytes may be kept, and the version that the inode had then: these
    /// bytes are shown to nobody, and committed only if nobody else has changed the inode since.
    lost: Mutex<HashMap<InodeNo, u64>>,
    lost_count: AtomicUsize,
    /// A reserved lease was used.
    used: Notify,
}

impl Leases {
    /// None. More than `most` are given back, the least used first.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, most: usize) -> Self {
        Self {
            clock,
            shards: (0..SHARDS).map(|_| Mutex::new(LruCache::unbounded())).collect(),
            most: (most / SHARDS).max(1),
            next_term: AtomicU64::new(1),
            deadline: AtomicU64::new(0),
            lost: Mutex::default(),
            lost_count: AtomicUsize::new(0),
            used: Notify::new(),
        }
    }

    fn shard(&self, ino: InodeNo) -> MutexGuard<'_, LruCache<InodeNo, HeldLease>> {
        // Every change is a single step: a poisoned shard is whole.
        self.shards[usize::try_from(ino.get() % SHARDS as u64).expect("below SHARDS")]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// The master has confirmed a message that was sent at `sent` (since boot): leases count for `ttl` from then, less a
    /// margin.
    pub fn confirmed(&self, sent: Duration, ttl: Duration) {
        let until = (sent + ttl).saturating_sub(MARGIN.min(ttl / 3));
        self.deadline.fetch_max(millis(until), Ordering::SeqCst);
    }

    /// For how long what is cached under a lease may still be believed without another word from the master.
    #[must_use]
    pub fn left(&self) -> Duration {
        let now = millis(self.clock.boot());
        Duration::from_millis(self.deadline.load(Ordering::SeqCst).saturating_sub(now))
    }

    /// A lease was granted with an answer that was seen then. Answers one that is to be given up for it, if there are too
    /// many.
    pub fn granted(&self, ino: InodeNo, kind: Kind, grant: u64, since: Seen) -> Option<(InodeNo, Kind)> {
        let term = LeaseTerm(self.next_term.fetch_add(1, Ordering::Relaxed));
        let mut shard = self.shard(ino);
        match shard.get_mut(&ino) {
            // One lease goes on as another: what was learned under it is as good as before.
            Some(held) => (held.kind, held.grant) = (kind, grant),
            None => drop(shard.put(ino, HeldLease::new(kind, grant, since, term))),
        }
        if shard.len() <= self.most {
            return None;
        }
        let idle = shard.iter().rev().find(|(_, held)| held.leaving.is_none()).map(|(ino, _)| *ino)?;
        let held = shard.peek_mut(&idle)?;
        held.leaving = Some(None);
        Some((idle, held.kind))
    }

    /// The term under which something that is learned of an inode now may be kept, and believed until it ends.
    #[must_use]
    pub fn term(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.believed(ino).map(|held| held.term)
    }

    /// The lease under which what is known of an inode may be believed now.
    fn believed(&self, ino: InodeNo) -> Option<HeldLease> {
        let held = self.shard(ino).get(&ino).copied().filter(|held| held.leaving != Some(None))?;
        (!self.left().is_zero()).then_some(held)
    }

    /// The term under which what the master saw then may be kept.
    #[must_use]
    pub fn term_at(&self, ino: InodeNo, seen: Seen) -> Option<LeaseTerm> {
        self.believed(ino).filter(|held| seen.is_under(held.since)).map(|held| held.term)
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

    /// An inode was taken to be of a version after a change of this client's own, and is of this one.
    pub fn corrected(&self, ino: InodeNo, taken: u64, version: u64) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.version = if held.version == taken { version } else { held.version.max(version) };
        }
    }

    /// The version that an inode had when its lease was lost with the session, if bytes may be kept from before.
    #[must_use]
    pub fn lost_at(&self, ino: InodeNo) -> Option<u64> {
        if self.lost_count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        self.lost().get(&ino).copied()
    }

    /// Under the lease that is held, or was until it was lost, this client itself has brought the inode to this version.
    pub fn was_brought_to(&self, ino: InodeNo, version: u64) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.version = version.max(held.version);
        }
        if let Some(lost) = self.lost().get_mut(&ino) {
            *lost = version.max(*lost);
        }
    }

    /// What was kept under a lease that was lost at this version may be committed, or is gone.
    pub fn settle_lost(&self, ino: InodeNo, version: u64) {
        let mut lost = self.lost();
        if lost.get(&ino) == Some(&version) {
            lost.remove(&ino);
        }
        self.lost_count.store(lost.len(), Ordering::SeqCst);
    }

    fn lost(&self) -> MutexGuard<'_, HashMap<InodeNo, u64>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether what was learned in a term may be believed.
    #[must_use]
    pub fn is_current(&self, ino: InodeNo, term: LeaseTerm) -> bool {
        self.term(ino) == Some(term)
    }

    /// For how long what was learned of an inode in a term may still be believed; None: not any more.
    #[must_use]
    pub fn left_in(&self, ino: InodeNo, term: LeaseTerm) -> Option<Duration> {
        let is_current = self.shard(ino).get(&ino).is_some_and(|held| held.is_believed_in(term));
        is_current.then(|| self.left()).filter(|left| !left.is_zero())
    }

    /// Whether it may be believed, for whoever does not use the lease by asking.
    #[must_use]
    pub fn lasts(&self, ino: InodeNo, term: LeaseTerm) -> bool {
        let is_current = self.shard(ino).peek(&ino).is_some_and(|held| held.is_believed_in(term));
        is_current && !self.left().is_zero()
    }

    /// What is held on an inode and not being given up.
    #[must_use]
    pub fn kind(&self, ino: InodeNo) -> Option<Kind> {
        let held = self.shard(ino).peek(&ino).copied()?;
        if held.leaving.is_none() { Some(held.kind) } else { None }
    }

    /// This client is about to make an inode under a number of its own, on this stream: nobody else knows of it, so it may write it.
    /// Answers as [`Leases::granted`].
    pub fn born(&self, ino: InodeNo, stream: u64) -> Option<(InodeNo, Kind)> {
        let surplus = self.granted(ino, Kind::Write, 0, Seen { stream, clock: 0 });
        self.made_unseen(ino);
        surplus
    }

    /// This client has made an inode of which nobody else can know yet.
    pub fn made_unseen(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.alone = held.kind == Kind::Write;
        }
    }

    /// Whether nobody else can have an inode open.
    #[must_use]
    pub fn is_ours_alone(&self, ino: InodeNo) -> bool {
        let held = self.shard(ino).peek(&ino).copied();
        held.is_some_and(|held| held.alone && held.leaving.is_none()) && !self.left().is_zero()
    }

    /// Whether an inode may be changed here without asking.
    #[must_use]
    pub fn may_write(&self, ino: InodeNo) -> bool {
        self.kind(ino) == Some(Kind::Write) && self.lost_at(ino).is_none() && !self.left().is_zero()
    }

    /// Does something that takes a write lease, if there is one, and in this term if one is given. While it is being done,
    /// the lease does not end; it must not look at leases itself.
    pub fn writing<T>(&self, ino: InodeNo, term: Option<LeaseTerm>, act: impl FnOnce() -> T) -> Option<T> {
        let mut shard = self.shard(ino);
        let held = shard.get_mut(&ino).filter(|_| self.lost_at(ino).is_none())?;
        let another = term.is_some_and(|term| term != held.term);
        if another || held.kind != Kind::Write || held.leaving.is_some() || self.left().is_zero() {
            return None;
        }
        let done = act();
        self.spend(held);
        Some(done)
    }

    /// Keeps what the kernel writes back of a shared mapping, under any lease, also one that is being given up: it ends only
    /// when that is committed. While it is being done, the lease does not end; it must not look at leases itself.
    pub fn keeping<T>(&self, ino: InodeNo, act: impl FnOnce() -> T) -> Option<T> {
        let mut shard = self.shard(ino);
        let held = shard.get_mut(&ino).filter(|_| self.lost_at(ino).is_none())?;
        held.kept = true;
        Some(act())
    }

    /// Whoever waited for a lease has used it.
    pub fn used(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            self.spend(held);
        }
    }

    fn spend(&self, held: &mut HeldLease) {
        if std::mem::take(&mut held.reserved) && held.wanted.is_some() {
            self.used.notify_waiters();
        }
    }

    /// Leases to be given up because the master is short of memory: so many, the least used first.
    pub fn shed(&self, count: usize) -> Vec<(InodeNo, Kind)> {
        let mut chosen = Vec::new();
        if count == 0 {
            // So it is with nearly every frame, and programs want the locks.
            return chosen;
        }
        for shard in &self.shards {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            let idle = shard.iter().rev().filter(|(_, held)| held.leaving.is_none() && !held.reserved);
            let idle: Vec<InodeNo> = idle.map(|(ino, _)| *ino).take(count.div_ceil(SHARDS)).collect();
            for ino in idle {
                if let Some(held) = shard.peek_mut(&ino) {
                    held.leave(None);
                    chosen.push((ino, held.kind));
                }
            }
        }
        chosen
    }

    /// Somebody here has waited for this lease, and is about to be told that he has it.
    pub fn reserve(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.reserved = true;
        }
    }

    /// A lease that was recalled is to be given up now, or when whoever waited for it has used it. Answers the kind that is
    /// held; None: nothing any more.
    pub async fn depart(&self, ino: InodeNo) -> Option<Kind> {
        let used = async {
            loop {
                let used = self.used.notified();
                if !self.shard(ino).peek(&ino).is_some_and(|held| held.reserved && held.wanted.is_some()) {
                    return;
                }
                used.await;
            }
        };
        // Whoever does not use it has given up himself.
        let _in_time = tokio::time::timeout(USE, used).await;
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino)?;
        if let Some(keep) = held.wanted.take() {
            held.leave(keep);
        }
        Some(held.kind)
    }

    /// In which term the inode is leased, be the lease given up or not: what was kept under it is shown until it is gone.
    #[must_use]
    pub fn tenure(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.shard(ino).peek(&ino).map(|held| held.term)
    }

    /// Somebody else needs the inode. What is to be given up: the kind that is held. `Err`: nothing is held under this
    /// grant, and that is what the master is to be told; or it is being given up as far already (None).
    pub fn recalled(&self, ino: InodeNo, grant: u64, keep: Option<Kind>) -> Result<Kind, Option<u64>> {
        let mut shard = self.shard(ino);
        let Some(held) = shard.peek_mut(&ino).filter(|held| held.grant == grant) else {
            return Err(Some(grant));
        };
        held.alone = false;
        match held.leaving.or(held.wanted) {
            Some(leaving) if leaving <= keep => Err(None),
            _ if held.reserved => {
                held.wanted = Some(keep);
                Ok(held.kind)
            }
            _ => {
                held.leave(keep);
                Ok(held.kind)
            }
        }
    }

    /// The master and this client know both that a lease has ended: the inode lost its last name, and nobody has it open. One
    /// that the master has asked for is given back all the same: it waits for that.
    pub fn forget(&self, ino: InodeNo) {
        let mut shard = self.shard(ino);
        if shard.peek(&ino).is_some_and(|held| held.leaving.is_none() && held.wanted.is_none()) {
            shard.pop(&ino);
        }
    }

    /// A lease that nobody asks for is to be given up: the one of this term. None: there is none, or it is being given up
    /// already.
    pub fn surrender(&self, ino: InodeNo) -> Option<LeaseTerm> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino).filter(|held| held.leaving.is_none())?;
        held.leaving = Some(None);
        Some(held.term)
    }

    /// Nothing is believed of an inode any more that is being given up as a whole, but something is to be committed before: the
    /// number of the grant, for the master.
    #[must_use]
    pub fn flushing(&self, ino: InodeNo) -> Option<u64> {
        let held = self.shard(ino).peek(&ino).copied()?;
        (held.leaving == Some(None)).then_some(held.grant)
    }

    /// Nothing is cached or kept any more beyond what remains of the lease of this term, if it is `clean`, which must not look at
    /// leases. What to tell the master: the number of the grant. None: there is more to give up meanwhile, or that lease is gone:
    /// it was lost with its session, and one that came after it is given up by whoever was told to.
    ///
    /// # Errors
    /// It is not clean.
    pub fn left_behind(
        &self,
        ino: InodeNo,
        term: Option<LeaseTerm>,
        keep: Option<Kind>,
        clean: impl FnOnce() -> bool,
    ) -> Result<Option<u64>, Unclean> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino).filter(|held| Some(held.term) == term);
        let Some(held) = held else { return Ok(None) };
        if held.leaving.is_none_or(|leaving| leaving < keep) {
            return Ok(None);
        }
        if !clean() {
            return Err(Unclean);
        }
        let grant = held.grant;
        match keep {
            Some(kind) => (held.kind, held.leaving) = (held.kind.min(kind), None),
            None => drop(shard.pop(&ino)),
        }
        Ok(Some(grant))
    }

    /// A write lease that nobody waits for becomes a read lease, if it is `clean`, which must not look at leases. Answers the
    /// number of the grant, for the master.
    pub fn write_no_more(&self, ino: InodeNo, clean: impl FnOnce() -> bool) -> Option<u64> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino)?;
        if held.kind != Kind::Write || held.leaving.is_some() || held.reserved || !clean() {
            return None;
        }
        (held.kind, held.alone) = (Kind::Read, false);
        Some(held.grant)
    }

    /// What is held, to be asserted to a master on a stream that begins; grants are numbered 0 from here on.
    #[must_use]
    pub fn assert(&self, begins: Seen) -> Asserted {
        let mut asserted = Asserted::default();
        for shard in &self.shards {
            for (ino, held) in shard.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
                (held.grant, held.since) = (0, begins);
                match held.kind {
                    Kind::Read => asserted.read.push(ino.get()),
                    Kind::Write => asserted.write.push(ino.get()),
                }
            }
        }
        asserted
    }

    /// The session is over: nothing is held. Answers what was.
    pub fn end(&self) -> Vec<(InodeNo, Kind)> {
        self.deadline.store(0, Ordering::SeqCst);
        let mut held = Vec::new();
        for shard in &self.shards {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            held.extend(shard.iter().map(|(ino, lease)| (*ino, lease.kind)));
            let writes = shard.iter().filter(|(_, lease)| lease.kind == Kind::Write || lease.kept);
            let mut lost = self.lost();
            for (ino, lease) in writes {
                // What is kept from the session before that counts from what it was then.
                lost.entry(*ino).or_insert(lease.version);
            }
            self.lost_count.store(lost.len(), Ordering::SeqCst);
            drop(lost);
            shard.clear();
        }
        held
    }

    /// Every inode on which one is held.
    #[must_use]
    pub fn all(&self) -> Vec<InodeNo> {
        let mut inos = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            inos.extend(shard.iter().map(|(ino, _)| *ino));
        }
        inos
    }

    /// How many are held.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().unwrap_or_else(PoisonError::into_inner).len()).sum()
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub mod testing;

#[cfg(test)]
mod tests;
