//! Name table: the directory entries (dentries) that the kernel may have cached, and those that must be
//! invalidated.
//!
//! The kernel may cache a name while the client holds the lease on the *named* inode, because every change of
//! a name recalls that lease. The recall makes the inode's names *stale* until the kernel has invalidated
//! them.
//!
//! ```text
//!             reply with a time-out            recall            notification, or the time-out passes
//!   unknown ────────────────────────▶ cached ─────────▶ stale ────────────────────────────────────▶ unknown
//! ```

use crate::id_map::IdMap;
use bytes::Bytes;
use dfs_proto::InodeNo;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// The most cached names of one inode.
const LINKS_MAX: usize = 8;
/// A thread is assumed to have stored a reply after this time. The kernel starts a time-out only then.
pub const DELIVERY_MAX: Duration = Duration::from_millis(250);
/// How long an inode counts as contended after a recall, and the most inodes that do.
const CONTENDED: Duration = Duration::from_secs(2);
const CONTENDED_MAX: usize = 4096;

/// A reply with cacheable names, on its way to a thread.
#[derive(Debug)]
pub struct Delivery {
    pub thread: u32,
    pub sent: OnceLock<Instant>,
}

/// Must live until the reply has been written to the kernel.
pub struct NameReply(Arc<Delivery>);

impl NameReply {
    #[must_use]
    pub fn to(thread: u32) -> Self {
        Self(Arc::new(Delivery { thread, sent: OnceLock::new() }))
    }

    #[must_use]
    pub fn thread(&self) -> u32 {
        self.0.thread
    }
}

impl Drop for NameReply {
    fn drop(&mut self) {
        self.0.sent.get_or_init(Instant::now);
    }
}

/// A name that the kernel may have cached.
#[derive(Clone, Debug)]
pub struct CachedName {
    pub ino: InodeNo,
    /// The inode's owner in the reply.
    pub owner: u32,
    /// When the kernel stops using it.
    pub until: Instant,
    /// The recent replies that carried it.
    pub deliveries: Vec<Arc<Delivery>>,
}

/// A cached name whose lease was recalled.
#[derive(Clone, Debug)]
pub struct StaleName {
    pub name: Bytes,
    pub cached: CachedName,
    /// A lookup has shown that it no longer refers to the inode.
    pub is_changed: bool,
    /// The first and the last recall of the name since it was last invalidated.
    first_id: u64,
    id: u64,
}

/// What the task that invalidates a directory's stale names is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Running,
    /// It sends no notification for now.
    Deferred,
    /// A notification waits for the directory's lock.
    Blocked,
}

/// The channels of a directory's invalidation task.
#[derive(Debug)]
pub struct Task {
    pub progress: watch::Sender<Progress>,
    /// There are more stale names, or a request has ended.
    pub wake: Notify,
}

/// A name that has just become stale.
pub struct Recalled {
    pub dir: InodeNo,
    /// The directory had no stale names: the caller must start this task.
    pub new_task: Option<Arc<Task>>,
}

struct CachedDir {
    names: HashMap<Bytes, CachedName>,
    /// No name is cached beyond this time.
    until: Instant,
}

struct StaleDir {
    names: HashMap<Bytes, StaleName>,
    task: Arc<Task>,
}

#[derive(Default)]
struct State {
    cached: IdMap<InodeNo, CachedDir>,
    /// The keys of `cached`, by the named inode.
    links: IdMap<InodeNo, Vec<(InodeNo, Bytes)>>,
    stale: IdMap<InodeNo, StaleDir>,
    /// Until when each inode counts as contended.
    contended: IdMap<InodeNo, Instant>,
    /// The same for the files of each directory.
    contended_files: IdMap<InodeNo, Instant>,
    /// Requests for which the kernel may hold a directory's lock, with their ids.
    requests: BTreeSet<(InodeNo, u64)>,
    last_id: u64,
}

/// The cached and stale names of one mount.
#[derive(Default)]
pub struct NameTable {
    state: Mutex<State>,
    /// The length of `State::stale`, which every attribute reply checks.
    stale_dirs: AtomicUsize,
}

/// Registers a request that may hold a directory's lock, while it lives.
pub struct DirRequest<'t> {
    table: &'t NameTable,
    key: (InodeNo, u64),
}

impl Drop for DirRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.table.lock();
        state.requests.remove(&self.key);
        if let Some(dir) = state.stale.get(&self.key.0) {
            dir.task.wake.notify_one();
        }
    }
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn insert(&mut self, dir: InodeNo, name: Bytes, cached: CachedName) {
        let links = self.links.entry(cached.ino).or_default();
        links.reserve_exact(1);
        links.push((dir, name.clone()));
        let until = cached.until;
        let dir = self.cached.entry(dir).or_insert_with(|| CachedDir { names: HashMap::new(), until });
        dir.until = dir.until.max(until);
        dir.names.insert(name, cached);
    }

    fn remove(&mut self, dir: InodeNo, name: &[u8]) -> Option<CachedName> {
        let names = &mut self.cached.get_mut(&dir)?.names;
        let cached = names.remove(name)?;
        if names.is_empty() {
            self.cached.remove(&dir);
        }
        if let Some(links) = self.links.get_mut(&cached.ino) {
            links.retain(|link| link.0 != dir || link.1 != name);
            if links.is_empty() {
                self.links.remove(&cached.ino);
            }
        }
        Some(cached)
    }

    fn remove_stale(&mut self, dir: InodeNo, name: &[u8]) -> Option<CachedName> {
        let dir = self.stale.get_mut(&dir)?;
        dir.task.wake.notify_one();
        dir.names.remove(name).map(|stale| stale.cached)
    }

    /// Removes the names of an inode, and returns those that have not timed out.
    fn take(&mut self, ino: InodeNo, now: Instant) -> Vec<(InodeNo, Bytes, CachedName)> {
        let links = self.links.remove(&ino).unwrap_or_default();
        let taken =
            links.into_iter().filter_map(|(dir, name)| self.remove(dir, &name).map(|old| (dir, name, old)));
        taken.filter(|(_, _, cached)| cached.until > now).collect()
    }

    fn has_space(&mut self, ino: InodeNo, now: Instant) -> bool {
        if self.links.get(&ino).is_none_or(|links| links.len() < LINKS_MAX) {
            return true;
        }
        let unexpired = self.take(ino, now);
        let has_space = unexpired.len() < LINKS_MAX;
        for (dir, name, cached) in unexpired {
            self.insert(dir, name, cached);
        }
        has_space
    }
}

impl NameTable {
    fn lock(&self) -> MutexGuard<'_, State> {
        // No method panics between two changes.
        self.state.lock()
    }

    /// Records a name that a reply is about to make cacheable for `ttl`. False: it must not be cached.
    pub fn record(
        &self,
        (dir, name): (InodeNo, &[u8]),
        (ino, owner): (InodeNo, u32),
        ttl: Duration,
        reply: &NameReply,
    ) -> bool {
        let now = Instant::now();
        let until = now + ttl + DELIVERY_MAX;
        let delivery = Arc::clone(&reply.0);
        let mut state = self.lock();
        let mut is_bound = false;

        if let Some(dir) = state.cached.get_mut(&dir)
            && let Some(cached) = dir.names.get_mut(name).inspect(|_| is_bound = true)
            && cached.ino == ino
        {
            cached.deliveries.retain(|old| old.sent.get().is_none_or(|sent| now < *sent + DELIVERY_MAX));
            cached.deliveries.retain(|old| old.thread != delivery.thread || old.sent.get().is_none());
            cached.deliveries.push(delivery);
            cached.owner = owner;
            cached.until = cached.until.max(until);
            dir.until = dir.until.max(until);
            return true;
        }

        if !state.has_space(ino, now) {
            return false;
        }

        if is_bound {
            state.remove(dir, name);
        }

        let cached = CachedName { ino, owner, until, deliveries: vec![delivery] };
        state.insert(dir, Bytes::copy_from_slice(name), cached);
        true
    }

    /// The inode that a cached name refers to.
    #[must_use]
    pub fn inode_of(&self, dir: InodeNo, name: &[u8]) -> Option<InodeNo> {
        Some(self.lock().cached.get(&dir)?.names.get(name)?.ino)
    }

    /// Whether a stale name has been cached again since it was listed.
    #[must_use]
    pub fn is_renewed(&self, dir: InodeNo, stale: &StaleName) -> bool {
        let state = self.lock();
        let current = state.stale.get(&dir).and_then(|dir| dir.names.get(&stale.name));
        let cached = state.cached.get(&dir).and_then(|dir| dir.names.get(&stale.name));
        current.is_some_and(|current| current.id != stale.id)
            || cached.is_some_and(|cached| cached.ino == stale.cached.ino)
    }

    /// Whether the kernel may resolve any name in a directory without a request.
    #[must_use]
    pub fn has_names_in(&self, dir: InodeNo) -> bool {
        let state = self.lock();
        state.stale.contains_key(&dir) || state.cached.get(&dir).is_some_and(|dir| dir.until > Instant::now())
    }

    /// The kernel is about to remove a name.
    pub fn removed(&self, dir: InodeNo, name: &[u8]) {
        let mut state = self.lock();
        state.remove(dir, name);
        state.remove_stale(dir, name);
    }

    /// The kernel has forgotten an inode, and so its names.
    pub fn forget(&self, ino: InodeNo) {
        let mut state = self.lock();
        for (dir, name) in state.links.remove(&ino).unwrap_or_default() {
            state.remove(dir, &name);
        }
    }

    /// The kernel is about to rename an entry, or to exchange two. An entry keeps its time-out, so a stale
    /// name makes the new name stale.
    pub fn renamed(&self, old: (InodeNo, &Bytes), new: (InodeNo, &Bytes), exchange: bool) -> Vec<Recalled> {
        let mut state = self.lock();
        let [source, target] =
            [old, new].map(|(dir, name)| (state.remove(dir, name), state.remove_stale(dir, name)));
        let mut recalled = Vec::new();
        for ((cached, stale), (dir, name)) in
            [(source, new)].into_iter().chain(exchange.then_some((target, old)))
        {
            if let Some(cached) = cached {
                state.insert(dir, name.clone(), cached);
            }
            recalled.extend(stale.map(|cached| self.add_stale(&mut state, dir, name.clone(), cached)));
        }
        recalled
    }

    /// Makes the cached names of an inode stale.
    pub fn recall(&self, ino: InodeNo) -> Vec<Recalled> {
        let mut state = self.lock();
        let names = state.take(ino, Instant::now());
        names.into_iter().map(|(dir, name, cached)| self.add_stale(&mut state, dir, name, cached)).collect()
    }

    fn add_stale(&self, state: &mut State, dir: InodeNo, name: Bytes, mut cached: CachedName) -> Recalled {
        let id = state.next_id();
        let is_first = !state.stale.contains_key(&dir);
        let entry = state.stale.entry(dir).or_insert_with(|| {
            let task = Task { progress: watch::Sender::new(Progress::Running), wake: Notify::new() };
            StaleDir { names: HashMap::new(), task: Arc::new(task) }
        });
        let mut is_changed = false;
        let mut first_id = id;

        if let Some(earlier) = entry.names.remove(&name) {
            first_id = earlier.first_id;
            // The kernel may still have either binding.
            is_changed = earlier.is_changed || earlier.cached.ino != cached.ino;
            cached.owner = if earlier.cached.owner == cached.owner { cached.owner } else { u32::MAX };
            cached.until = cached.until.max(earlier.cached.until);
            cached.deliveries.extend(earlier.cached.deliveries);
        }

        entry.names.insert(name.clone(), StaleName { name, cached, is_changed, first_id, id });
        entry.task.wake.notify_one();
        let new_task = is_first.then(|| Arc::clone(&entry.task));
        self.stale_dirs.store(state.stale.len(), Ordering::SeqCst);
        Recalled { dir, new_task }
    }

    /// Whether any directory has stale names.
    #[must_use]
    pub fn any_stale(&self) -> bool {
        self.stale_dirs.load(Ordering::SeqCst) > 0
    }

    /// Whether a directory has stale names.
    #[must_use]
    pub fn has_stale(&self, dir: InodeNo) -> bool {
        self.any_stale() && self.lock().stale.contains_key(&dir)
    }

    /// The stale names of a directory, and its task.
    #[must_use]
    pub fn stale_in(&self, dir: InodeNo) -> Option<(Vec<StaleName>, Arc<Task>)> {
        let state = self.lock();
        let dir = state.stale.get(&dir)?;
        Some((dir.names.values().cloned().collect(), Arc::clone(&dir.task)))
    }

    /// Whether the kernel may still use a stale name.
    #[must_use]
    pub fn is_pending(&self, dir: InodeNo, stale: &StaleName) -> bool {
        let state = self.lock();
        let current = state.stale.get(&dir).and_then(|dir| dir.names.get(&stale.name));
        stale.cached.until > Instant::now()
            && current.is_some_and(|current| current.first_id == stale.first_id)
    }

    /// Records that a stale name no longer refers to its inode.
    pub fn mark_changed(&self, dir: InodeNo, name: &[u8]) {
        if let Some(dir) = self.lock().stale.get_mut(&dir)
            && let Some(stale) = dir.names.get_mut(name)
        {
            stale.is_changed = true;
            dir.task.wake.notify_one();
        }
    }

    /// For a directory's task: removes the names that it has invalidated and those that have timed out, and
    /// returns the rest. If there are none, the task must end.
    pub fn remaining(&self, dir: InodeNo, invalidated: &[StaleName]) -> Vec<StaleName> {
        let mut state = self.lock();
        let now = Instant::now();
        let Some(StaleDir { names, .. }) = state.stale.get_mut(&dir) else { return Vec::new() };

        for done in invalidated {
            if names.get(&done.name).is_some_and(|stale| stale.id == done.id) {
                names.remove(&done.name);
            }
        }

        names.retain(|_, stale| stale.cached.until > now);
        let rest: Vec<StaleName> = names.values().cloned().collect();
        if rest.is_empty() {
            state.stale.remove(&dir);
            self.stale_dirs.store(state.stale.len(), Ordering::SeqCst);
        }
        rest
    }

    /// Registers a request for which the kernel may hold a directory's lock.
    #[must_use]
    pub fn request_in(&self, dir: InodeNo) -> DirRequest<'_> {
        let mut state = self.lock();
        let key = (dir, state.next_id());
        state.requests.insert(key);
        DirRequest { table: self, key }
    }

    /// The ids of the oldest and the newest such request.
    #[must_use]
    pub fn requests_in(&self, dir: InodeNo) -> Option<(u64, u64)> {
        let state = self.lock();
        let mut ids = state.requests.range((dir, 0)..=(dir, u64::MAX)).map(|(_, id)| *id);
        let oldest = ids.next()?;
        Some((oldest, ids.next_back().unwrap_or(oldest)))
    }

    /// Records that another client is using an inode.
    pub fn mark_contended(&self, ino: InodeNo) {
        mark(&mut self.lock().contended, ino);
    }

    /// Records that it is probably using the files of a directory.
    pub fn mark_files_contended(&self, dir: InodeNo) {
        mark(&mut self.lock().contended_files, dir);
    }

    /// Whether another client has recently used an inode.
    #[must_use]
    pub fn is_contended(&self, ino: InodeNo) -> bool {
        self.lock().contended.get(&ino).is_some_and(|until| *until > Instant::now())
    }

    /// The same for the files of a directory.
    #[must_use]
    pub fn has_contended_files(&self, dir: InodeNo) -> bool {
        self.lock().contended_files.get(&dir).is_some_and(|until| *until > Instant::now())
    }

    /// The cached names of an inode, with the time that each has left.
    #[must_use]
    pub fn names_of(&self, ino: InodeNo) -> Vec<(InodeNo, Bytes, Duration)> {
        let state = self.lock();
        let now = Instant::now();
        let left = |(dir, name): &(InodeNo, Bytes)| {
            let left = state.cached.get(dir)?.names.get(name)?.until.checked_duration_since(now)?;
            Some((*dir, name.clone(), left))
        };
        state.links.get(&ino).into_iter().flatten().filter_map(left).collect()
    }
}

fn mark(contended: &mut IdMap<InodeNo, Instant>, ino: InodeNo) {
    if contended.len() >= CONTENDED_MAX {
        contended.clear();
    }
    contended.insert(ino, Instant::now() + CONTENDED);
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeNo = InodeNo(2);
    const OTHER: InodeNo = InodeNo(3);
    const FILE: InodeNo = InodeNo(7);
    static A: Bytes = Bytes::from_static(b"a");
    static B: Bytes = Bytes::from_static(b"b");

    fn record(table: &NameTable, dir: InodeNo, name: &[u8], ino: InodeNo) -> bool {
        table.record((dir, name), (ino, 0), Duration::from_secs(1000), &NameReply::to(1))
    }

    fn stale(table: &NameTable, dir: InodeNo) -> Vec<StaleName> {
        table.stale_in(dir).map(|(names, _)| names).unwrap_or_default()
    }

    fn stale_names(table: &NameTable) -> [Vec<Bytes>; 2] {
        [DIR, OTHER].map(|dir| stale(table, dir).into_iter().map(|stale| stale.name).collect())
    }

    #[test]
    fn a_recall_makes_only_the_names_of_its_inode_stale() {
        let table = NameTable::default();
        assert!(
            record(&table, DIR, &A, FILE)
                && record(&table, OTHER, &B, FILE)
                && record(&table, DIR, &B, OTHER)
        );
        assert!(table.recall(DIR).is_empty() && !table.any_stale());
        assert_eq!(table.recall(FILE).len(), 2);
        assert_eq!(stale_names(&table), [[A.clone()], [B.clone()]]);
        assert_eq!(table.inode_of(DIR, &B), Some(OTHER));
        assert!(table.remaining(DIR, &stale(&table, DIR)).is_empty());
        assert!(!table.has_stale(DIR) && table.has_stale(OTHER));
    }

    #[test]
    fn an_earlier_notification_does_not_count_for_a_later_recall() {
        let table = NameTable::default();
        let recall = || {
            record(&table, DIR, &A, FILE);
            (table.recall(FILE)[0].new_task.is_some(), stale(&table, DIR))
        };
        let (starts, first) = recall();
        let (starts_again, second) = recall();
        assert!(starts && !starts_again);
        assert!(table.remaining(DIR, &first).len() == 1 && table.is_pending(DIR, &first[0]));
        assert!(table.remaining(DIR, &second).is_empty());
        assert!(recall().0 && !table.is_pending(DIR, &first[0]));
    }

    #[test]
    fn cached_and_stale_names_follow_a_rename() {
        let table = NameTable::default();
        record(&table, DIR, &A, FILE);
        record(&table, OTHER, &B, InodeNo(8));
        assert!(table.renamed((DIR, &A), (OTHER, &B), true).is_empty());
        assert_eq!((table.inode_of(DIR, &A), table.inode_of(OTHER, &B)), (Some(InodeNo(8)), Some(FILE)));
        assert!(table.renamed((OTHER, &B), (DIR, &A), false).is_empty());
        assert!(table.recall(InodeNo(8)).is_empty(), "it was replaced");
        table.recall(FILE);
        assert_eq!(table.renamed((DIR, &A), (OTHER, &B), false).len(), 1);
        assert_eq!(stale_names(&table), [vec![], vec![B.clone()]]);
    }

    #[test]
    fn the_names_of_an_inode_are_limited_and_end_with_it() {
        let table = NameTable::default();
        let accepted = (0..20_u8).filter(|name| record(&table, DIR, &[*name], FILE)).count();
        assert_eq!((accepted, table.names_of(FILE).len()), (LINKS_MAX, LINKS_MAX));
        assert!(table.has_names_in(DIR));
        table.forget(FILE);
        assert!(!table.has_names_in(DIR) && table.lock().links.is_empty());
    }
}
