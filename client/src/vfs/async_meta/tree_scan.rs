//! Tree scans: a program looks up or changes the entries of many directories one by one, as `rsync`, `cp -al`
//! and `rm -r` do. The client then fetches attributes or write leases a page at a time. Once the program has
//! scanned two sibling directories, it fetches the other siblings in parallel, because programs differ in
//! their order. From then on, a scan of attributes also fetches the subdirectories of each directory.
//!
//! A wrong guess recalls other clients' leases. So each guess is bounded, and a directory is fetched unasked at
//! most once in [`REPEAT`].

use super::Change;
use crate::leases::LeaseTerm;
use crate::vfs::ClientState;
use dfs_proto::InodeNo;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{Cred, DirPage, Kind, LeaseKind};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A scan ends when no directory has been fetched for this long.
const PAUSE: Duration = Duration::from_secs(1);
const REPEAT: Duration = Duration::from_secs(10);
const DIRS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// The most directories that are being fetched ahead at a time.
const AHEAD_MAX: usize = 32;
/// A page is fetched after this many lookups at the master, and one for each `ENTRIES_PER_LOOKUP` of its
/// entries, which take the leader about as long as a lookup takes in all.
const LOOKUPS_MIN: u64 = 3;
const ENTRIES_PER_LOOKUP: u64 = 32;
/// The first page of a larger directory also needs one for each so many further entries. Many clients may each
/// use a small part of it, and every lease that they do not use costs a recall later.
const FURTHER_ENTRIES_PER_LOOKUP: u64 = 8;
/// A larger directory is not fetched ahead.
const AHEAD_ENTRIES_MAX: u32 = 256;

/// What a scan needs of each entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::vfs) enum Need {
    Attributes,
    WriteLeases(Change),
}

impl Need {
    const fn index(self) -> usize {
        match self {
            Self::Attributes => 0,
            Self::WriteLeases(_) => 1,
        }
    }
}

/// A directory that a program has scanned.
#[derive(Clone, Copy)]
struct Visit {
    dir: InodeNo,
    parent: InodeNo,
    grandparent: Option<InodeNo>,
    at: Duration,
    /// Its siblings were fetched.
    is_wide: bool,
}

/// The lookups that the master has answered in a directory during one lease term.
struct Lookups {
    term: LeaseTerm,
    count: u64,
    /// Where the next page begins. None: all pages were fetched.
    cookie: Option<u64>,
}

/// The state of the scans, without I/O.
struct Scans {
    lookups: LruCache<InodeNo, Lookups>,
    /// When a directory was last fetched, by [`Need::index`].
    fetched: LruCache<(usize, InodeNo), Duration>,
    last: [Option<Visit>; 2],
    /// The sender is dropped when the fetch ends.
    ahead: HashMap<InodeNo, watch::Receiver<()>>,
}

impl Default for Scans {
    fn default() -> Self {
        let lookups = LruCache::sparse(DIRS_MAX);
        Self { lookups, fetched: LruCache::sparse(DIRS_MAX), last: [None; 2], ahead: HashMap::new() }
    }
}

impl Scans {
    fn recent(&self, need: Need, now: Duration) -> Option<Visit> {
        self.last[need.index()].filter(|last| now < last.at + PAUSE)
    }

    /// Records a fetch. False: there was one not long ago.
    fn begin(&mut self, need: Need, dir: InodeNo, now: Duration) -> bool {
        let key = (need.index(), dir);
        if self.fetched.peek(&key).is_some_and(|at| now < *at + REPEAT) {
            return false;
        }
        self.fetched.put(key, now);
        true
    }

    /// Records a visit, and returns whether the directory's siblings are likely to follow.
    fn visit(&mut self, need: Need, mut visit: Visit) -> bool {
        if let Some(last) = self.recent(need, visit.at) {
            let is_sibling = last.parent == visit.parent && last.dir != visit.dir;
            let is_cousin = last.grandparent.is_some() && last.grandparent == visit.grandparent;
            visit.is_wide = is_sibling || (last.is_wide && is_cousin);
        }
        self.last[need.index()] = Some(visit);
        visit.is_wide
    }

    /// The cookie of the page to fetch, if the lookups so far make that worthwhile.
    fn due_page(&mut self, dir: InodeNo, term: LeaseTerm, entries: u64, lookups_min: u64) -> Option<u64> {
        let lookups = self.lookups.get_mut(&dir).filter(|lookups| lookups.term == term)?;
        let in_page = entries.min(DIR_PAGE_MAX.into());
        let further = if lookups.cookie == Some(0) { entries - in_page } else { 0 };
        if lookups.count
            < lookups_min.max(in_page / ENTRIES_PER_LOOKUP + further / FURTHER_ENTRIES_PER_LOOKUP)
        {
            return None;
        }
        lookups.count = 0;
        lookups.cookie.take()
    }
}

/// A leaf lock.
#[derive(Default)]
pub(in crate::vfs) struct TreeScan(Mutex<Scans>);

impl TreeScan {
    pub fn is_active(&self, need: Need, now: Duration) -> bool {
        self.0.lock().recent(need, now).is_some()
    }

    fn is_wide(&self, need: Need, now: Duration) -> bool {
        self.0.lock().recent(need, now).is_some_and(|last| last.is_wide)
    }

    /// Records that a directory is about to be fetched. False: it was not long ago, so other clients use it.
    pub fn begin(&self, need: Need, dir: InodeNo, now: Duration) -> bool {
        self.0.lock().begin(need, dir, now)
    }

    /// Waits for a directory that is being fetched ahead. False: it is not.
    pub async fn await_fetch(&self, dir: InodeNo) -> bool {
        let Some(mut ended) = self.0.lock().ahead.get(&dir).cloned() else { return false };
        // Nothing is ever sent, and each request has its time-out.
        let _sender_is_gone = ended.changed().await;
        true
    }

    /// Begins to fetch a directory ahead, unless too many are, or this one was.
    fn begin_ahead(&self, need: Need, dir: InodeNo, now: Duration) -> Option<watch::Sender<()>> {
        let mut scans = self.0.lock();
        if scans.ahead.len() >= AHEAD_MAX || scans.ahead.contains_key(&dir) || !scans.begin(need, dir, now) {
            return None;
        }

        let (sender, receiver) = watch::channel(());
        scans.ahead.insert(dir, receiver);
        Some(sender)
    }
}

impl ClientState {
    /// Counts a lookup that has found an inode at the master.
    pub(in crate::vfs) fn count_lookup(&self, dir: InodeNo) {
        let Some(term) = self.session.leases().term(dir) else { return };
        let mut scans = self.tree_scan.0.lock();
        match scans.lookups.get_mut(&dir) {
            Some(lookups) if lookups.term == term => lookups.count += 1,
            _ => drop(scans.lookups.put(dir, Lookups { term, count: 1, cookie: Some(0) })),
        }
    }

    /// Fetches a page of a directory's entries for a lookup that the cache cannot answer, if more such
    /// lookups are likely.
    pub(in crate::vfs) async fn fetch_for_scan(self: &Arc<Self>, cred: &Cred, dir: InodeNo) {
        if self.tree_scan.await_fetch(dir).await {
            return;
        }

        let leases = self.session.leases();
        let Some((term, attr)) = leases.term(dir).zip(self.cache.last_attr(dir)) else { return };
        let was_wide = self.tree_scan.is_wide(Need::Attributes, leases.now());
        let has_subdirectories = attr.nlink > 2;
        let lookups_min = if was_wide && has_subdirectories { 1 } else { LOOKUPS_MIN };
        let Some(cookie) = self.tree_scan.0.lock().due_page(dir, term, attr.size, lookups_min) else {
            return;
        };
        if self.tree_scan.begin(Need::Attributes, dir, leases.now()) {
            self.fetch_siblings(cred, dir, Need::Attributes);
        }

        let Ok((page, _)) = self.fetch_page(&self.lister(cred), dir, cookie, DIR_PAGE_MAX, true).await else {
            return;
        };
        if let Some(lookups) = self.tree_scan.0.lock().lookups.get_mut(&dir) {
            lookups.cookie = page.entries.last().filter(|_| !page.end).map(|entry| entry.cookie);
        }

        if was_wide || self.tree_scan.is_wide(Need::Attributes, leases.now()) {
            self.fetch_children(cred, subdirectories_in(&page).take(AHEAD_MAX).collect());
        }
    }

    /// Fetches directories in the background. A page lacks the attributes of those that another client has
    /// written, so each lookup would wait for a recall.
    fn fetch_children(self: &Arc<Self>, cred: &Cred, children: Vec<InodeNo>) {
        let client = Arc::clone(self);
        let cred = cred.clone();
        tokio::spawn(async move {
            let fetch = |child| client.fetch_ahead(&cred, child, Need::Attributes);
            futures::future::join_all(children.into_iter().map(fetch)).await;
        });
    }

    /// Records that a program scans a directory, and fetches the siblings in the background if they are likely
    /// to follow.
    pub(in crate::vfs) fn fetch_siblings(self: &Arc<Self>, cred: &Cred, dir: InodeNo, need: Need) {
        let Some(attr) = self.cache.last_attr(dir) else { return };
        let parent = InodeNo(attr.parent);
        let grandparent = self.cache.last_attr(parent).map(|above| InodeNo(above.parent));
        let visit = Visit { dir, parent, grandparent, at: self.session.leases().now(), is_wide: false };
        if !self.tree_scan.0.lock().visit(need, visit) || parent == dir {
            return;
        }

        let client = Arc::clone(self);
        let cred = cred.clone();
        tokio::spawn(async move {
            let siblings = client.subdirectories(&cred, parent).await;
            let is_similar = |sibling: &InodeNo| {
                let known = client.cache.last_attr(*sibling);
                known.is_some_and(|known| known.uid == attr.uid && known.size <= AHEAD_ENTRIES_MAX.into())
            };
            let fetch = |sibling| client.fetch_ahead(&cred, sibling, need);
            futures::future::join_all(siblings.into_iter().filter(is_similar).map(fetch)).await;
        });
    }

    /// The subdirectories in a directory's first page.
    async fn subdirectories(&self, cred: &Cred, dir: InodeNo) -> Vec<InodeNo> {
        let page = match self.cache.page(dir, 0, DIR_PAGE_MAX as usize) {
            Some(page) => page,
            None => {
                self.fetch_page(&self.lister(cred), dir, 0, DIR_PAGE_MAX, true).await.unwrap_or_default().0
            }
        };
        subdirectories_in(&page).collect()
    }

    async fn fetch_ahead(&self, cred: &Cred, dir: InodeNo, need: Need) {
        let leases = self.session.leases();
        if self.session.is_contested(dir) {
            return;
        }
        let Some(_in_flight) = self.tree_scan.begin_ahead(need, dir, leases.now()) else { return };

        match need {
            Need::WriteLeases(change) => drop(self.take_entries(cred, dir, true, change).await),
            Need::Attributes => {
                // A page is cached only together with its directory's attributes.
                let lister = self.lister(cred);
                if self.cache.attr(dir).is_some()
                    || self.take_lease(&lister, dir, LeaseKind::LeaseRead).await.is_ok()
                {
                    let _only_a_guess = self.fetch_page(&lister, dir, 0, AHEAD_ENTRIES_MAX, true).await;
                }
            }
        }
        self.tree_scan.0.lock().ahead.remove(&dir);
    }
}

fn subdirectories_in(page: &DirPage) -> impl Iterator<Item = InodeNo> {
    page.entries.iter().filter(|entry| entry.kind() == Kind::Dir).map(|entry| InodeNo(entry.ino))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEED: Need = Need::WriteLeases(Change::Content);

    /// Directory 123 lies in 12, and that in 1.
    fn visit(scans: &mut Scans, dir: u64, millis: u64) -> bool {
        let grandparent = Some(InodeNo(dir / 100));
        let at = Duration::from_millis(millis);
        scans.visit(
            NEED,
            Visit { dir: InodeNo(dir), parent: InodeNo(dir / 10), grandparent, at, is_wide: false },
        )
    }

    #[test]
    fn siblings_are_fetched_only_within_the_tree_that_is_scanned() {
        let mut scans = Scans::default();
        assert!(!visit(&mut scans, 111, 0) && !visit(&mut scans, 121, 1), "one directory of each parent");
        assert!(visit(&mut scans, 122, 2));
        assert!(visit(&mut scans, 131, 3), "its cousins had siblings");
        assert!(!visit(&mut scans, 13, 4), "the top of the tree is removed last");
        assert!(!visit(&mut scans, 14, 2000), "another program");
    }

    #[test]
    fn a_directory_that_others_take_back_is_left_to_them() {
        let mut scans = Scans::default();
        assert!(scans.begin(NEED, InodeNo(7), Duration::ZERO));
        assert!(!scans.begin(NEED, InodeNo(7), REPEAT / 2));
        assert!(scans.begin(Need::Attributes, InodeNo(7), REPEAT / 2));
        assert!(scans.begin(NEED, InodeNo(7), REPEAT));
    }
}
