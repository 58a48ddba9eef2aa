//! Metadata cache: attributes and names, valid while a lease lasts. Attributes depend on the inode's lease, a name
//! on its directory's.
//!
//! Four rules keep a lookup from returning older data than an earlier one:
//! * Attributes never replace those of a later [`Attr::version`].
//! * A query that was in flight when this client finished a mutation of the same inode or directory may have been
//!   answered from before the mutation, so its response is not cached. Each query takes a [`Ticket`] first, and
//!   each mutation leaves a stamp when it ends ([`Cache::changed`]). The mutation replaces what was cached while it
//!   was in flight.
//! * A response is cached under a lease only if the master read its state no earlier than it granted the lease
//!   ([`Ticket::at`]).
//! * Entries that an in-flight mutation of this client touches are bypassed until it is answered
//!   (`in_flight_mutations.rs`).

mod dir_entries;
mod in_flight_mutations;

#[doc(hidden)]
pub use crate::compat::cache::*;
use crate::leases::{LeaseTerm, Leases, Seen};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, DirPage, Timestamp, TouchItem};
use dir_entries::DirEntries;
pub use dir_entries::ENTRIES_LEARNED_MAX;
use in_flight_mutations::InFlightMutations;
pub use in_flight_mutations::Touched;
use lru::LruCache;
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Number of lock shards. Lookups of different inodes may share one.
const SHARDS: usize = 16;
/// Number of mutation stamps. Inodes that share a stamp only lose a chance to be cached.
const STAMPS: usize = 4096;

/// Taken before a query is sent. Decides whether the response may be cached.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    taken: u64,
    /// When the master read the state in its response.
    seen: Option<Seen>,
}

impl Ticket {
    /// Records when the master read the state in its response. None: the response is not valid under any lease.
    #[must_use]
    pub const fn at(self, seen: Option<Seen>) -> Self {
        Self { seen, ..self }
    }
}

/// The attribute and name cache. It is bounded, with LRU eviction.
pub struct Cache {
    leases: Arc<Leases>,
    clock: AtomicU64,
    /// For each stamp, when this client last finished a mutation of an inode that maps to it.
    stamps: Vec<AtomicU64>,
    doubts: InFlightMutations,
    attrs: Vec<Mutex<LruCache<u64, CachedAttr>>>,
    ahead: PendingNameChanges,
    /// Notified when attributes are cached.
    learned: AttrWaiters,
    names: Vec<Mutex<LruCache<(u64, Bytes), CachedName>>>,
    entries: Mutex<DirEntries>,
}

/// Wakes tasks that wait for attributes. Without waiters, a cache update pays only one atomic load.
#[derive(Default)]
struct AttrWaiters {
    notify: Notify,
    waiting: AtomicUsize,
}

struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl AttrWaiters {
    fn begin(&self) -> WaiterGuard<'_> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        WaiterGuard(&self.waiting)
    }

    fn tell(&self) {
        if self.waiting.load(Ordering::SeqCst) > 0 {
            self.notify.notify_waiters();
        }
    }
}

#[derive(Clone, Copy)]
struct CachedAttr {
    attr: Attr,
    /// The lease term under which the entry is valid.
    term: Option<LeaseTerm>,
}

/// For each inode, how many namespace changes wait for its data to be committed. The cached attributes already
/// include these changes; the answers to the commits do not.
#[derive(Default)]
struct PendingNameChanges {
    of: Mutex<HashMap<InodeNo, u64>>,
    /// The size of the map, so that lookups skip the lock when it is empty.
    inodes: AtomicUsize,
}

impl PendingNameChanges {
    fn of(&self, ino: InodeNo) -> u64 {
        if self.inodes.load(Ordering::SeqCst) == 0 {
            return 0;
        }
        self.lock().get(&ino).copied().unwrap_or(0)
    }

    fn add(&self, ino: InodeNo) {
        let mut of = self.lock();
        *of.entry(ino).or_default() += 1;
        self.inodes.store(of.len(), Ordering::SeqCst);
    }

    fn remove(&self, ino: InodeNo) {
        let mut of = self.lock();
        if let Some(count) = of.get_mut(&ino) {
            *count -= 1;
            if *count == 0 {
                of.remove(&ino);
            }
        }
        self.inodes.store(of.len(), Ordering::SeqCst);
    }

    // Every update is a single step, so a poisoned map is consistent.
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeNo, u64>> {
        self.of.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone, Copy)]
struct CachedName {
    /// `None`: a negative entry.
    ino: Option<InodeNo>,
    term: Option<LeaseTerm>,
}

/// The version of a cached directory listing: the lease term, and this client's count of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Edition {
    pub term: LeaseTerm,
    pub changes: u64,
}

/// Marks a mutation as in flight. The cache is bypassed for what it touches until the guard is dropped, after the
/// answer was cached, and for a while longer if there was no answer.
pub struct MutationGuard {
    cache: Arc<Cache>,
    doubt: u64,
    pub answered: bool,
}

impl MutationGuard {
    /// Call this just before the mutation is sent.
    #[must_use]
    pub fn begin(cache: &Arc<Cache>, touched: Touched) -> Self {
        Self { cache: Arc::clone(cache), doubt: cache.doubts.begin(touched), answered: false }
    }
}

impl Drop for MutationGuard {
    fn drop(&mut self) {
        if self.answered {
            self.cache.doubts.end(self.doubt);
        } else {
            self.cache.doubts.give_up(self.doubt, self.cache.leases.now());
        }
    }
}

impl Cache {
    /// A cache of at most `entries` attributes and as many names. `hash_key`: the cluster's cookie hash key, if known.
    #[must_use]
    pub fn new(leases: Arc<Leases>, entries: usize, hash_key: Option<[u8; 16]>) -> Self {
        let shard = NonZeroUsize::new(entries / SHARDS).unwrap_or(NonZeroUsize::MIN);
        Self {
            leases,
            clock: AtomicU64::new(1),
            stamps: (0..STAMPS).map(|_| AtomicU64::new(0)).collect(),
            doubts: InFlightMutations::default(),
            attrs: (0..SHARDS).map(|_| Mutex::new(LruCache::new(shard))).collect(),
            ahead: PendingNameChanges::default(),
            learned: AttrWaiters::default(),
            names: (0..SHARDS).map(|_| Mutex::new(LruCache::new(shard))).collect(),
            entries: Mutex::new(DirEntries::new(hash_key)),
        }
    }

    /// Call this before a query is sent.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        Ticket { taken: self.clock.load(Ordering::SeqCst), seen: None }
    }

    /// Whether this client has a mutation of the inode in flight.
    #[must_use]
    pub fn is_changing(&self, ino: InodeNo) -> bool {
        !self.doubts.is_empty() && self.doubts.touches(ino, self.leases.now())
    }

    /// Records that this client finished a mutation of the inode or its entries. This makes every earlier ticket stale.
    pub fn changed(&self, ino: InodeNo) {
        let now = self.clock.fetch_add(1, Ordering::SeqCst) + 1;
        self.stamps[stamp_of(ino)].fetch_max(now, Ordering::SeqCst);
    }

    /// Caches the attributes from a query response.
    pub fn put_attr(&self, ticket: &Ticket, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let term = self.term_of(ticket, ino);
        // The master saw this version under the lease, whether or not it is cached.
        self.seen(attr, term);
        let shard = self.attr_shard(ino);
        if self.ahead.of(ino) > 0 {
            // The cached attributes include name changes that wait for a commit. The response does not, so ignore it.
            return;
        }
        // Checked under the lock: a mutation that ends later finds the cached entry and replaces it.
        if !self.overtaken(ticket.taken, ino) {
            self.replace_attr(shard, CachedAttr { attr: *attr, term });
        } else if shard.peek(&attr.ino).is_some_and(|known| known.attr.version < attr.version) {
            // Cache it as invalid. It is newer than the cached entry, and the version must never go back.
            self.replace_attr(shard, CachedAttr { attr: *attr, term: None });
        }
    }

    /// Caches the attributes from the response to this client's own mutation.
    pub fn learn(&self, ticket: &Ticket, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        self.changed(ino);
        self.insert_attr(attr, self.term_of(ticket, ino));
    }

    /// Caches the result of a local change to an inode for which this client holds the write lease.
    pub fn did(&self, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        self.changed(ino);
        self.insert_attr(attr, self.leases.term(ino));
    }

    /// Applies a local change to the names or xattrs of an inode under this client's write lease. `before`: its earlier
    /// attributes. `after_bytes`: the change waits for the inode's data to be committed, which [`Cache::names_follow`]
    /// reports. Returns the new attributes.
    pub fn did_beside_bytes(&self, before: &Attr, after_bytes: bool, change: impl FnOnce(&mut Attr)) -> Attr {
        let ino = InodeNo(before.ino);
        self.changed(ino);
        let term = self.leases.term(ino);
        let mut shard = self.attr_shard(ino);
        if after_bytes {
            self.ahead.add(ino);
        }
        // A commit response may have arrived since the caller read `before`.
        let mut attr = shard.peek(&before.ino).map_or(*before, |known| known.attr);
        change(&mut attr);
        shard.put(before.ino, CachedAttr { attr, term });
        drop(shard);
        self.seen(&attr, term);
        attr
    }

    /// Records that the data that a name change waited for is committed or lost. `follows`: the change now goes ahead.
    pub fn names_follow(&self, ino: InodeNo, follows: bool) {
        let shard = self.attr_shard(ino);
        self.ahead.remove(ino);
        let known = shard.peek(&ino.get()).copied();
        drop(shard);
        if let Some(CachedAttr { attr, term }) = known.filter(|_| follows) {
            self.seen(&attr, term);
        }
    }

    /// Caches a commit response. Preserves acknowledged name and xattr changes that are ordered after the commit.
    pub fn committed(&self, ticket: &Ticket, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        self.changed(ino);
        let term = self.term_of(ticket, ino);
        // Name changes take this lock too ([`Cache::did_beside_bytes`]).
        let mut shard = self.attr_shard(ino);
        let known = match (self.ahead.of(ino), shard.peek(&attr.ino).copied()) {
            (0, Some(later)) if later.attr.version > attr.version => later,
            (0, _) => CachedAttr { attr: *attr, term },
            // The entry with the pending changes is gone. The response lacks them, so cache it as invalid.
            (_, None) => CachedAttr { attr: *attr, term: None },
            (ahead, Some(told)) => {
                let ctime = [told.attr.ctime, attr.ctime].into_iter().flatten().max_by_key(Timestamp::key);
                let (nlink, version) = (told.attr.nlink, attr.version + ahead);
                let bare = attr.bare && told.attr.bare;
                let attr = Attr { nlink, ctime, version, bare, ..*attr };
                // An invalidated entry stays invalid, so the next lookup queries the master.
                CachedAttr { attr, term: term.filter(|_| told.term.is_some()) }
            }
        };
        shard.put(attr.ino, known);
        drop(shard);
        self.seen(&known.attr, known.term);
        self.learned.tell();
    }

    /// Records the inode's version with its lease, not counting name changes that still wait for a commit.
    fn seen(&self, attr: &Attr, term: Option<LeaseTerm>) {
        if let Some(term) = term {
            let ino = InodeNo(attr.ino);
            self.leases.seen(ino, term, attr.version.saturating_sub(self.ahead.of(ino)));
        }
    }

    /// Records a local removal or creation of a name, or both, in a directory under this client's write lease.
    /// `version`: the directory's new version.
    pub fn did_names(
        &self,
        dir: InodeNo,
        version: u64,
        removed: Option<&[u8]>,
        made: Option<(&Bytes, &Attr)>,
    ) {
        self.changed(dir);
        let term = self.leases.term(dir);
        let removed_name = removed.map(|name| (Bytes::copy_from_slice(name), None));
        let made_name = made.map(|(name, attr)| (name.clone(), Some(InodeNo(attr.ino))));
        for (name, ino) in removed_name.into_iter().chain(made_name) {
            self.name_shard(dir, &name).put((dir.get(), name), CachedName { ino, term });
        }
        self.entries().changed(dir, removed, made.map(|(name, attr)| (name, attr.into())), version);
    }

    /// Records the local creation of a directory under this client's write lease.
    pub fn did_make_dir(&self, dir: &Attr) {
        let ino = InodeNo(dir.ino);
        if let Some(term) = self.leases.term(ino) {
            self.entries().made(ino, dir.version, term);
        }
    }

    /// The cookie after which a directory's entries are not cached. None: all of them are cached.
    #[must_use]
    pub fn unknown_after(&self, dir: InodeNo) -> Option<u64> {
        self.leases.term(dir).map_or(Some(0), |term| self.entries().unknown_after(dir, term))
    }

    /// Invalidates the attributes, because the inode changed in a way that the response did not show.
    pub fn forget_attr(&self, ino: InodeNo) {
        self.changed(ino);
        // Keep the entry for its version number.
        if let Some(known) = self.attr_shard(ino).peek_mut(&ino.get()) {
            known.term = None;
        }
    }

    /// Drops the entry with its version, because the predicted attributes never took effect at the master.
    pub fn disown_attr(&self, ino: InodeNo) {
        self.changed(ino);
        self.attr_shard(ino).pop(&ino.get());
    }

    /// Updates a directory's cached attributes after this client's own mutation at `time` (master clock). The mutation
    /// added `entries` entries, `dirs` of them directories; negative counts are removals. This saves a query per file
    /// for a program that creates many. If the cache already shows a change at or after `time`, it may include this one
    /// too, so the entry is invalidated instead.
    pub fn dir_changed(&self, dir: InodeNo, time: Option<Timestamp>, entries: i64, dirs: i32) {
        self.changed(dir);
        let mut shard = self.attr_shard(dir);
        let Some(known) = shard.peek_mut(&dir.get()) else { return };
        let key = |time: Option<Timestamp>| time.map(|time| time.key());
        if time.is_none() || key(known.attr.mtime).max(key(known.attr.ctime)) >= key(time) {
            known.term = None;
            return;
        }
        known.attr.version += 1;
        known.attr.size = known.attr.size.saturating_add_signed(entries);
        known.attr.nlink = known.attr.nlink.saturating_add_signed(dirs);
        known.attr.mtime = time;
        known.attr.ctime = time;
    }

    /// Applies an atime update that was reported to the master.
    pub fn accessed(&self, read: &TouchItem) {
        if let Some(known) = self.attr_shard(InodeNo(read.ino)).peek_mut(&read.ino) {
            known.attr.was_read(read);
        }
    }

    /// The cached attributes of an inode and how long they remain valid.
    #[must_use]
    pub fn attr(&self, ino: InodeNo) -> Option<(Attr, Duration)> {
        let known = *self.attr_shard(ino).get(&ino.get())?;
        let left = self.left(ino, known.term)?;
        (!self.is_changing(ino)).then_some((known.attr, left))
    }

    /// The cached attributes of an inode, if valid. For directory listings: it does not count as a use of the entry.
    #[must_use]
    pub fn attr_listed(&self, ino: InodeNo) -> Option<Attr> {
        let known = self.attr_shard(ino).peek(&ino.get()).copied()?;
        (self.leases.lasts(ino, known.term?) && !self.is_changing(ino)).then_some(known.attr)
    }

    /// The last cached attributes of an inode, even if they are no longer valid.
    #[must_use]
    pub fn last_attr(&self, ino: InodeNo) -> Option<Attr> {
        self.attr_shard(ino).peek(&ino.get()).map(|known| known.attr)
    }

    /// Waits until this version of an inode, or a later one, is cached.
    pub async fn knows(&self, ino: InodeNo, version: u64) {
        // Register before checking: an update that finds no waiter then precedes the check.
        let _one_more = self.learned.begin();
        loop {
            let mut learned = pin!(self.learned.notify.notified());
            // No notification is missed from here on.
            learned.as_mut().enable();
            if self.last_attr(ino).is_some_and(|known| known.version >= version) {
                return;
            }
            learned.await;
        }
    }

    /// Caches a lookup response. `None`: the name does not exist.
    pub fn put_name(&self, ticket: &Ticket, parent: InodeNo, name: &[u8], ino: Option<InodeNo>) {
        let named = CachedName { ino, term: self.term_of(ticket, parent) };
        let mut shard = self.name_shard(parent, name);
        // Checked under the lock: a mutation that ends later replaces the cached entry.
        if !self.overtaken(ticket.taken, parent) {
            shard.put((parent.get(), Bytes::copy_from_slice(name)), named);
        }
    }

    /// Caches a name's target after this client's own mutation.
    pub fn set_name(&self, ticket: &Ticket, parent: InodeNo, name: &[u8], ino: Option<InodeNo>) {
        self.changed(parent);
        let named = CachedName { ino, term: self.term_of(ticket, parent) };
        self.name_shard(parent, name).put((parent.get(), Bytes::copy_from_slice(name)), named);
    }

    /// Records a directory that this client created. `ticket` was taken before the request.
    pub fn made_dir(&self, ticket: &Ticket, dir: &Attr) {
        let ino = InodeNo(dir.ino);
        if let Some(term) = self.term_of(ticket, ino) {
            self.entries().made(ino, dir.version, term);
        }
    }

    /// Records a name that this client created. `version`: the directory's new version.
    pub fn made_name(&self, dir: InodeNo, name: &Bytes, made: &Attr, version: u64) {
        self.entries().changed(dir, None, Some((name, made.into())), version);
    }

    /// Drops a directory's cached entries after this client changed them other than by creating a name.
    pub fn changed_names(&self, dir: InodeNo) {
        self.entries().forget(dir);
    }

    /// Invalidates a name.
    pub fn forget_name(&self, parent: InodeNo, name: &[u8]) {
        self.changed(parent);
        self.changed_names(parent);
        self.name_shard(parent, name).pop(&(parent.get(), Bytes::copy_from_slice(name)));
    }

    /// A name's cached target (`None`: it does not exist) and how long that remains valid.
    #[must_use]
    pub fn name(&self, parent: InodeNo, name: &[u8]) -> Option<(Option<InodeNo>, Duration)> {
        if !self.doubts.is_empty() && self.doubts.touches_name(parent, name, self.leases.now()) {
            return None;
        }
        let named = self.name_shard(parent, name).get(&(parent.get(), Bytes::copy_from_slice(name))).copied();
        if let Some(named) = named
            && let Some(left) = self.left(parent, named.term)
        {
            return Some((named.ino, left));
        }
        let term = self.entries().lacks(parent, name)?;
        Some((None, self.left(parent, Some(term))?))
    }

    /// Caches the page of directory entries that follows the cookie `after`.
    pub fn put_page(&self, ticket: &Ticket, dir: InodeNo, after: u64, page: &DirPage) {
        // Lock first: a concurrent mutation of the directory then updates or invalidates what is cached here.
        let mut entries = self.entries();
        let known = self.attr(dir).filter(|_| !self.overtaken(ticket.taken, dir));
        if let (Some((attr, _)), Some(term)) = (known, self.term_of(ticket, dir)) {
            entries.listed(dir, (attr.version, term), after, page);
        }
    }

    /// A recently listed or changed directory that has an entry for this inode.
    #[must_use]
    pub fn home_of(&self, ino: InodeNo) -> Option<InodeNo> {
        self.entries().home_of(ino)
    }

    /// About `max` entries at most that follow a cookie, without their attributes. None: they are not cached.
    #[must_use]
    pub fn page(&self, dir: InodeNo, after: u64, max: usize) -> Option<DirPage> {
        let (page, term) = self.entries().page(dir, after, max)?;
        let believed = self.left(dir, Some(term)).is_some() && !self.is_changing(dir);
        believed.then_some(page)
    }

    /// The current edition of a directory's listing. None without a lease, or while a mutation is in flight.
    #[must_use]
    pub fn edition(&self, dir: InodeNo) -> Option<Edition> {
        let changes = self.stamps[stamp_of(dir)].load(Ordering::SeqCst);
        let term = self.leases.term(dir).filter(|_| !self.is_changing(dir))?;
        Some(Edition { term, changes })
    }

    /// The edition of a response about a directory, if the response is still current.
    #[must_use]
    pub fn edition_of(&self, ticket: &Ticket, dir: InodeNo) -> Option<Edition> {
        let edition = self.edition(dir)?;
        let is_now = self.term_of(ticket, dir) == Some(edition.term) && !self.overtaken(ticket.taken, dir);
        is_now.then_some(edition)
    }

    fn entries(&self) -> MutexGuard<'_, DirEntries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert_attr(&self, attr: &Attr, term: Option<LeaseTerm>) {
        self.seen(attr, term);
        self.replace_attr(self.attr_shard(InodeNo(attr.ino)), CachedAttr { attr: *attr, term });
    }

    /// Caches attributes, unless a later version is cached.
    fn replace_attr(&self, mut shard: MutexGuard<'_, LruCache<u64, CachedAttr>>, known: CachedAttr) {
        match shard.get_mut(&known.attr.ino) {
            Some(before) if before.attr.version > known.attr.version => {}
            Some(before) => *before = known,
            None => drop(shard.put(known.attr.ino, known)),
        }
        drop(shard);
        self.learned.tell();
    }

    /// How long data that was cached for an inode in this lease term remains valid.
    fn left(&self, ino: InodeNo, term: Option<LeaseTerm>) -> Option<Duration> {
        self.leases.left_in(ino, term?)
    }

    fn overtaken(&self, taken: u64, ino: InodeNo) -> bool {
        self.stamps[stamp_of(ino)].load(Ordering::SeqCst) > taken
    }

    /// The lease term in which a response is valid: no other client has changed the inode since the master read it.
    fn term_of(&self, ticket: &Ticket, ino: InodeNo) -> Option<LeaseTerm> {
        self.leases.term_at(ino, ticket.seen?)
    }

    fn attr_shard(&self, ino: InodeNo) -> MutexGuard<'_, LruCache<u64, CachedAttr>> {
        // Nothing can panic in the middle of a shard update, so a poisoned shard is consistent.
        self.attrs[spread(ino.get()) % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn name_shard(&self, parent: InodeNo, name: &[u8]) -> MutexGuard<'_, LruCache<(u64, Bytes), CachedName>> {
        let hash = name.iter().fold(parent.get(), |hash, byte| hash.wrapping_mul(31) ^ u64::from(*byte));
        self.names[spread(hash) % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stamp_of(ino: InodeNo) -> usize {
    spread(ino.get()) % STAMPS
}

/// Fibonacci hashing (Knuth, TAOCP 6.4): the upper bits of the product are well mixed.
fn spread(value: u64) -> usize {
    (value.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::Kind;
    use crate::leases::testing::{SEEN, TestClock, leases};
    use dfs_env::Clock;

    fn attr(ino: u64, version: u64) -> Attr {
        Attr { ino, version, ..Attr::default() }
    }

    /// A ticket for a response that the master read when it granted the test leases.
    fn fresh(cache: &Cache) -> Ticket {
        cache.ticket().at(Some(SEEN))
    }

    fn cache(inos: &[u64]) -> (Arc<Cache>, Arc<Leases>, Arc<TestClock>) {
        let (leases, clock) = leases();
        for ino in inos {
            leases.granted(InodeNo(*ino), Kind::Read, 1, SEEN);
        }
        (Arc::new(Cache::new(Arc::clone(&leases), 64, Some([7; 16]))), leases, clock)
    }

    #[tokio::test]
    async fn whoever_waits_for_a_version_goes_on_when_it_or_a_later_one_is_learned() {
        let (cache, ..) = cache(&[7]);
        let waits = cache.knows(InodeNo(7), 5);
        let mut waits = pin!(waits);
        for (ino, version) in [(7, 4), (8, 5)] {
            cache.put_attr(&fresh(&cache), &attr(ino, version));
            assert!(futures::poll!(&mut waits).is_pending(), "version {version} of {ino}");
        }
        cache.learn(&fresh(&cache), &attr(7, 6));
        assert!(futures::poll!(&mut waits).is_ready());
        assert!(futures::poll!(pin!(cache.knows(InodeNo(7), 6))).is_ready(), "known already");
        assert_eq!(cache.learned.waiting.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn an_answer_is_believed_under_its_lease_and_never_replaces_a_later_version() {
        let (cache, leases, clock) = cache(&[7]);
        let ino = InodeNo(7);
        cache.put_attr(&fresh(&cache), &attr(7, 5));
        clock.pass(Duration::from_secs(4));
        assert_eq!(cache.attr(ino).map(|(a, left)| (a.version, left.as_secs())), Some((5, 14)));
        cache.put_attr(&fresh(&cache), &attr(7, 4));
        assert_eq!(cache.attr(ino).map(|(a, _)| a.version), Some(5));
        clock.pass(Duration::from_secs(14));
        assert!(cache.attr(ino).is_none(), "the master may have given the session up");
        leases.confirmed(clock.boot(), Duration::from_secs(20));
        assert!(cache.attr(ino).is_some());
        let changing = fresh(&cache);
        assert_eq!(leases.recalled(ino, 1, None), Ok(Kind::Read));
        assert!(cache.attr(ino).is_none());
        assert_eq!(leases.left_behind(ino, leases.tenure(ino), None, || true), Ok(Some(1)));
        let later = Seen { clock: SEEN.clock + 1, ..SEEN };
        leases.granted(ino, Kind::Read, 2, later);
        assert!(cache.attr(ino).is_none(), "what was learned under another lease");
        cache.learn(&changing, &attr(7, 6));
        assert!(cache.attr(ino).is_none(), "somebody else may have changed it since");
        cache.put_attr(&fresh(&cache), &attr(7, 6));
        assert!(cache.attr(ino).is_none(), "asked after the lease began, and seen before");
        cache.learn(&cache.ticket(), &attr(7, 6));
        assert!(cache.attr(ino).is_none(), "an answer that is not to be kept");
        cache.learn(&cache.ticket().at(Some(later)), &attr(7, 7));
        assert!(cache.attr(ino).is_some());
        let _asserted = leases.assert(Seen { stream: SEEN.stream + 1, clock: 0 });
        assert!(cache.attr(ino).is_some(), "the lease goes on");
        cache.put_attr(&cache.ticket().at(Some(later)), &attr(7, 8));
        assert!(
            cache.attr(ino).is_none(),
            "an answer from another stream than the one the lease was asserted on"
        );
        cache.put_attr(&cache.ticket().at(Some(Seen { stream: SEEN.stream + 1, clock: 1 })), &attr(7, 8));
        assert!(cache.attr(ino).is_some());
        cache.put_attr(&fresh(&cache), &attr(7, 4));
        assert_eq!(cache.attr(ino).map(|(a, _)| a.version), Some(8), "an old version does not come back");
        cache.put_attr(&fresh(&cache), &attr(8, 1));
        assert!(cache.attr(InodeNo(8)).is_none(), "nothing is believed without a lease");
    }

    #[test]
    fn what_was_asked_before_an_own_change_ended_is_not_kept() {
        let (cache, ..) = cache(&[1]);
        let dir = InodeNo(1);
        let before = fresh(&cache);
        cache.changed(dir);
        let between = fresh(&cache);
        cache.set_name(&before, dir, b"a", None);
        for ticket in [before, between] {
            cache.put_name(&ticket, dir, b"a", Some(InodeNo(9)));
            assert_eq!(cache.name(dir, b"a").map(|(ino, _)| ino), Some(None));
            cache.put_attr(&ticket, &attr(1, 1));
            assert!(cache.attr(dir).is_none());
        }
        cache.put_name(&fresh(&cache), dir, b"a", Some(InodeNo(10)));
        assert_eq!(cache.name(dir, b"a").map(|(ino, _)| ino), Some(Some(InodeNo(10))));
        cache.forget_name(dir, b"a");
        assert!(cache.name(dir, b"a").is_none());
    }

    #[test]
    fn an_own_change_overtakes_an_answer_that_waits_for_its_place() {
        let (cache, ..) = cache(&[1]);
        let (dir, ticket) = (InodeNo(1), fresh(&cache));
        std::thread::scope(|scope| {
            let (names, attrs) = (cache.name_shard(dir, b"a"), cache.attr_shard(dir));
            scope.spawn(|| cache.put_name(&ticket, dir, b"a", Some(InodeNo(9))));
            scope.spawn(|| cache.put_attr(&ticket, &attr(1, 1)));
            // Let both threads reach the locks.
            std::thread::sleep(Duration::from_millis(50));
            cache.changed(dir);
            drop((names, attrs));
        });
        assert!(cache.name(dir, b"a").is_none() && cache.attr(dir).is_none());
    }

    #[test]
    fn a_page_is_believed_until_the_directory_changes() {
        let (cache, leases, _) = cache(&[1]);
        let dir = InodeNo(1);
        let page = DirPage { end: true, ..DirPage::default() };
        let keep = |ticket: &Ticket| {
            cache.put_page(ticket, dir, 0, &page);
            cache.page(dir, 0, 10).is_some()
        };
        assert!(!keep(&fresh(&cache)), "nobody knows which version it is of");
        cache.learn(&fresh(&cache), &attr(1, 4));
        let before = fresh(&cache);
        assert!(keep(&before) && cache.page(dir, 7, 10).is_some(), "all of it");
        cache.changed(dir);
        cache.changed_names(dir);
        assert!(cache.page(dir, 0, 10).is_none() && !keep(&before), "an own change");
        assert!(keep(&fresh(&cache)));
        let mut change = MutationGuard::begin(&cache, Touched::name(dir, b"a"));
        assert!(cache.page(dir, 0, 10).is_none());
        change.answered = true;
        drop(change);
        assert!(cache.page(dir, 0, 10).is_some());
        assert!(leases.recalled(dir, 1, None).is_ok());
        assert!(cache.page(dir, 0, 10).is_none(), "somebody else's");
    }

    #[test]
    fn nothing_is_believed_that_an_own_change_under_way_touches() {
        let (cache, _, clock) = cache(&[1, 7]);
        let (dir, ino) = (InodeNo(1), InodeNo(7));
        for ino in [1, 7] {
            cache.put_attr(&fresh(&cache), &attr(ino, 1));
        }
        for name in [b"a", b"b"] {
            cache.put_name(&fresh(&cache), dir, name, Some(ino));
        }
        let mut change = MutationGuard::begin(&cache, Touched::name(dir, b"a").and(Some(ino)));
        assert!(cache.attr(dir).is_none() && cache.attr(ino).is_none() && cache.name(dir, b"a").is_none());
        assert!(cache.name(dir, b"b").is_some(), "others in the directory are what they were");
        change.answered = true;
        drop(change);
        assert!(cache.attr(dir).is_some() && cache.name(dir, b"a").is_some());
        drop(MutationGuard::begin(&cache, Touched::inode(ino)));
        clock.pass(Duration::from_secs(5));
        assert!(cache.attr(ino).is_none(), "it may still happen");
    }

    #[test]
    fn a_directory_follows_own_changes_unless_their_order_is_unclear() {
        let (cache, ..) = cache(&[1]);
        let dir = InodeNo(1);
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        cache.learn(&fresh(&cache), &Attr { size: 4, nlink: 3, mtime: at(10), ctime: at(10), ..attr(1, 5) });
        cache.dir_changed(dir, at(12), 1, 1);
        let (known, _) = cache.attr(dir).expect("still known");
        assert_eq!((known.size, known.nlink, known.version, known.mtime), (5, 4, 6, at(12)));
        // Applied before the previous mutation, but answered after it.
        cache.dir_changed(dir, at(11), 1, 0);
        assert!(cache.attr(dir).is_none());
        cache.accessed(&TouchItem { ino: 1, atime: at(20), found: None });
        assert_eq!(cache.last_attr(dir).and_then(|attr| attr.atime), at(20));
    }

    #[test]
    fn names_change_after_bytes_whose_commit_is_answered_later() {
        let (cache, leases, clock) = cache(&[]);
        let ino = InodeNo(7);
        leases.granted(ino, Kind::Write, 1, SEEN);
        let told = || cache.attr(ino).map(|(attr, _)| (attr.size, attr.nlink, attr.version));
        let gains_name = |attr: &mut Attr| (attr.nlink, attr.version) = (attr.nlink + 1, attr.version + 1);
        let answer = |size, nlink, version| {
            cache.committed(&fresh(&cache), &Attr { size, nlink, ..attr(7, version) });
        };
        let before = Attr { nlink: 1, ..attr(7, 5) };
        cache.learn(&fresh(&cache), &before);
        let linked = cache.did_beside_bytes(&before, true, gains_name);
        cache.did_beside_bytes(&linked, true, gains_name);
        assert_eq!(told(), Some((0, 3, 7)));
        // The data may take more than one commit.
        answer(100, 1, 6);
        assert_eq!(told(), Some((100, 3, 8)));
        answer(200, 1, 7);
        assert_eq!(told(), Some((200, 3, 9)));
        let _lost = leases.end();
        assert_eq!(leases.lost_at(ino), Some(7), "both names are to come");
        leases.settle_lost(ino, 7);
        leases.confirmed(clock.boot(), Duration::from_secs(20));
        leases.granted(ino, Kind::Write, 1, SEEN);
        cache.names_follow(ino, true);
        answer(300, 2, 9);
        assert_eq!(told(), Some((300, 3, 10)));
        cache.names_follow(ino, true);
        answer(400, 3, 11);
        assert_eq!(told(), Some((400, 3, 11)));
        // A commit response arrives during the name change.
        let before = cache.last_attr(ino).expect("known");
        answer(500, 3, 12);
        cache.did_beside_bytes(&before, true, gains_name);
        assert_eq!(told(), Some((500, 4, 13)));
        // The prediction was wrong, so the link count must be queried again.
        cache.disown_attr(ino);
        answer(600, 3, 13);
        assert_eq!(told(), None);
    }

    #[test]
    fn a_forgotten_attribute_is_asked_again_and_the_number_of_entries_is_bounded() {
        let (cache, ..) = cache(&[3]);
        cache.learn(&fresh(&cache), &attr(3, 2));
        cache.forget_attr(InodeNo(3));
        assert!(cache.attr(InodeNo(3)).is_none());
        cache.put_attr(&fresh(&cache), &attr(3, 2));
        assert!(cache.attr(InodeNo(3)).is_some());
        for ino in 0..1000 {
            cache.learn(&fresh(&cache), &attr(ino, 1));
            cache.set_name(&fresh(&cache), InodeNo(ino), b"x", None);
        }
        let kept: usize = cache.attrs.iter().map(|shard| shard.lock().expect("shard").len()).sum();
        assert!(kept <= 64, "{kept}");
    }
}
