//! Metadata cache: attributes and names, valid while a lease lasts. Attributes depend on the inode's lease, a
//! name on its directory's.
//!
//! Four rules keep a lookup from returning older data than an earlier one:
//! * Attributes never replace those of a later [`Attr::version`].
//! * A query that was in flight when this client finished a mutation of the same inode or directory may have
//!   been answered from before the mutation, so its response is not cached. Each query takes a [`Ticket`]
//!   first, and each mutation leaves a stamp when it ends ([`Cache::changed`]). The mutation replaces what
//!   was cached while it was in flight.
//! * A response is cached under a lease only if the master read its state no earlier than it granted the
//!   lease ([`Ticket::at`]).
//! * Entries that an in-flight mutation of this client touches are bypassed until it is answered
//!   (`in_flight_mutations.rs`).

mod acls;
mod attrs;
mod busy_dirs;
mod dir_entries;
mod in_flight_mutations;
mod listing_updates;
mod names;

use crate::async_meta::ordered_queue::QueuePosition;
use crate::leases::{LeaseTerm, Leases, Seen};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use dir_entries::DirEntries;
pub use dir_entries::ENTRIES_LEARNED_MAX;
use in_flight_mutations::InFlightMutations;
pub use in_flight_mutations::Touched;
pub(crate) use listing_updates::UpdateRequest;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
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
    /// Records when the master read the state in its response. None: the response is not valid under any
    /// lease.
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
    in_flight: InFlightMutations,
    attrs: Vec<Mutex<LruCache<u64, CachedAttr>>>,
    acls: Mutex<acls::AclCache>,
    ahead: PendingNameChanges,
    /// Notified when attributes are cached.
    learned: AttrWaiters,
    names: Vec<Mutex<LruCache<(u64, Bytes), CachedName>>>,
    entries: Mutex<DirEntries>,
    busy_dirs: busy_dirs::BusyDirs,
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

    fn notify_waiters(&self) {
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

/// For each inode, the namespace changes that wait for its data to be committed. The cached attributes
/// already include these changes; the answers to the commits do not.
#[derive(Default)]
struct PendingNameChanges {
    of: Mutex<HashMap<InodeNo, Vec<QueuePosition>>>,
    /// The size of the map, so that lookups skip the lock when it is empty.
    inodes: AtomicUsize,
}

impl PendingNameChanges {
    fn of(&self, ino: InodeNo) -> u64 {
        if self.inodes.load(Ordering::SeqCst) == 0 {
            return 0;
        }
        self.lock().get(&ino).map_or(0, |places| places.len() as u64)
    }

    fn add(&self, ino: InodeNo, place: QueuePosition) {
        let mut of = self.lock();
        of.entry(ino).or_default().push(place);
        self.inodes.store(of.len(), Ordering::SeqCst);
    }

    fn remove(&self, ino: InodeNo, place: QueuePosition) {
        let mut of = self.lock();
        if let Some(places) = of.get_mut(&ino) {
            places.retain(|other| *other != place);
            if places.is_empty() {
                of.remove(&ino);
            }
        }
        self.inodes.store(of.len(), Ordering::SeqCst);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<InodeNo, Vec<QueuePosition>>> {
        self.of.lock()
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
    /// The lease under which it was read.
    pub term: LeaseTerm,
    /// The changes since.
    pub changes: u64,
}

/// Marks a mutation as in flight. The cache is bypassed for what it touches until the guard is dropped, after
/// the answer was cached, and for a while longer if there was no answer.
pub struct MutationGuard {
    cache: Arc<Cache>,
    mutation_id: u64,
    pub answered: bool,
}

impl MutationGuard {
    /// Call this just before the mutation is sent.
    #[must_use]
    pub fn begin(cache: &Arc<Cache>, touched: Touched) -> Self {
        let changed: Vec<_> = touched.changed_themselves().collect();
        let mutation_id = cache.in_flight.begin(touched);
        for ino in changed {
            cache.busy_dirs.count_change(ino);
        }
        Self { cache: Arc::clone(cache), mutation_id, answered: false }
    }
}

impl Drop for MutationGuard {
    fn drop(&mut self) {
        if self.answered {
            self.cache.in_flight.end(self.mutation_id);
        } else {
            self.cache.in_flight.give_up(self.mutation_id, self.cache.leases.now());
        }
    }
}

impl Cache {
    /// A cache of at most `entries` attributes and as many names. `hash_key`: the cluster's cookie hash key,
    /// if known.
    #[must_use]
    pub fn new(leases: Arc<Leases>, entries: usize, hash_key: Option<[u8; 16]>) -> Self {
        let shard = NonZeroUsize::new(entries / SHARDS).unwrap_or(NonZeroUsize::MIN);
        Self {
            leases,
            clock: AtomicU64::new(1),
            stamps: (0..STAMPS).map(|_| AtomicU64::new(0)).collect(),
            in_flight: InFlightMutations::default(),
            attrs: (0..SHARDS).map(|_| Mutex::new(LruCache::new(shard))).collect(),
            acls: Mutex::new(acls::AclCache::new()),
            ahead: PendingNameChanges::default(),
            learned: AttrWaiters::default(),
            names: (0..SHARDS).map(|_| Mutex::new(LruCache::new(shard))).collect(),
            entries: Mutex::new(DirEntries::new(hash_key)),
            busy_dirs: busy_dirs::BusyDirs::new(),
        }
    }

    /// From now on it holds at most `entries` attributes and as many names.
    pub(crate) fn resize(&self, entries: usize) {
        let shard = NonZeroUsize::new(entries / SHARDS).unwrap_or(NonZeroUsize::MIN);
        for (attrs, names) in self.attrs.iter().zip(&self.names) {
            attrs.lock().resize(shard);
            names.lock().resize(shard);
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
        !self.in_flight.is_empty() && self.in_flight.touches(ino, self.leases.now())
    }

    /// Records that this client finished a mutation of the inode or its entries. This makes every earlier
    /// ticket stale.
    pub fn changed(&self, ino: InodeNo) {
        let now = self.clock.fetch_add(1, Ordering::SeqCst) + 1;
        self.stamps[stamp_of(ino)].fetch_max(now, Ordering::SeqCst);
    }

    /// Records the inode's version with its lease, not counting name changes that still wait for a commit.
    fn seen(&self, attr: &Attr, term: Option<LeaseTerm>) {
        if let Some(term) = term {
            let ino = InodeNo(attr.ino);
            self.leases.seen(ino, term, attr.version.saturating_sub(self.ahead.of(ino)));
        }
    }

    fn entries(&self) -> MutexGuard<'_, DirEntries> {
        self.entries.lock()
    }

    /// Caches attributes, unless a later version is cached.
    fn replace_attr(&self, mut shard: MutexGuard<'_, LruCache<u64, CachedAttr>>, known: CachedAttr) {
        match shard.get_mut(&known.attr.ino) {
            Some(before) if before.attr.version > known.attr.version => {}
            Some(before) => *before = known,
            None => drop(shard.put(known.attr.ino, known)),
        }
        drop(shard);
        self.learned.notify_waiters();
    }

    /// How long data that was cached for an inode in this lease term remains valid.
    fn left(&self, ino: InodeNo, term: Option<LeaseTerm>) -> Option<Duration> {
        self.leases.left_in(ino, term?)
    }

    fn overtaken(&self, taken: u64, ino: InodeNo) -> bool {
        self.stamps[stamp_of(ino)].load(Ordering::SeqCst) > taken
    }

    /// The lease term in which a response is valid: no other client has changed the inode since the master
    /// read it.
    fn term_of(&self, ticket: &Ticket, ino: InodeNo) -> Option<LeaseTerm> {
        self.leases.term_at(ino, ticket.seen?)
    }

    fn attr_shard(&self, ino: InodeNo) -> MutexGuard<'_, LruCache<u64, CachedAttr>> {
        self.attrs[spread(ino.get()) % SHARDS].lock()
    }

    fn name_shard(&self, parent: InodeNo, name: &[u8]) -> MutexGuard<'_, LruCache<(u64, Bytes), CachedName>> {
        let hash = name.iter().fold(parent.get(), |hash, byte| hash.wrapping_mul(31) ^ u64::from(*byte));
        self.names[spread(hash) % SHARDS].lock()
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
mod tests;
