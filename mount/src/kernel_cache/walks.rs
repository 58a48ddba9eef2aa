//! Path walk tracking: infers from the order of requests which names a thread's system call may be holding.
//!
//! rename(2) walks to both directories, locks them, and then resolves its source and its target with no other
//! request in between (`do_renameat2` in fs/namei.c). A walk checks each directory's permissions, and sends a
//! GETATTR for that unless the attributes are cached. So when a thread looks up a rename's target, the source
//! is the name of its previous lookup, or one that was in the kernel's cache after its last GETATTR.
//!
//! The attributes of a *watched* directory are not cached, so that a call's retry shows as a GETATTR.
//!
//! Threads of other pid namespaces are *anonymous*: all have the id 0. After one of them was refused, their
//! GETATTRs of the directory are delayed, which separates the calls in progress from those that follow.

use super::aliases::{Alias, NameKey};
use super::names::DELIVERY_MAX;
use crate::id_map::IdMap;
use dfs_proto::InodeNo;
use parking_lot::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A thread is remembered until at least this many others have sent requests.
const THREADS_MAX: usize = 4096;
/// How long a directory stays watched.
pub const WATCH: Duration = Duration::from_secs(2);
/// How long anonymous walks are delayed after a refusal.
pub const ANONYMOUS_DELAY: Duration = Duration::from_millis(20);

/// A name, and when a thread asked for it or was refused it.
type Event = (NameKey, Instant);

#[derive(Clone, Copy, Default)]
struct Thread {
    /// Its last GETATTR.
    walked_at: Option<Instant>,
    /// Its last lookup since then, and the lookup of another name before that.
    latest: Option<Event>,
    previous: Option<Event>,
    /// It has looked the latest name up twice, as the kernel does when a revalidation fails.
    has_repeated: bool,
    refused: Option<Event>,
}

struct Watch {
    until: Instant,
    /// The last refusal of an anonymous thread.
    refused_at: Option<Instant>,
    /// No anonymous rename into the directory resolved its source before this time.
    horizon: Option<Instant>,
}

#[derive(Default)]
struct State {
    threads: IdMap<u64, Thread>,
    older_threads: IdMap<u64, Thread>,
    watched: IdMap<InodeNo, Watch>,
    /// The inodes whose stale names a thread has been let past, and when.
    passed: IdMap<u32, (Vec<InodeNo>, Instant)>,
    /// As [`Watch::horizon`], for all directories.
    horizon: Option<Instant>,
}

impl State {
    fn thread(&mut self, id: u32) -> &mut Thread {
        if self.threads.len() >= THREADS_MAX {
            self.older_threads = std::mem::take(&mut self.threads);
        }
        let id = u64::from(id);
        self.threads.entry(id).or_insert_with(|| self.older_threads.remove(&id).unwrap_or_default())
    }

    fn watch(&mut self, dir: InodeNo, now: Instant) -> &mut Watch {
        self.watched.retain(|_, watch| watch.until > now);
        let watch = self.watched.entry(dir).or_insert(Watch { until: now, refused_at: None, horizon: None });
        watch.until = now + WATCH;
        watch
    }
}

/// A LOOKUP, with what was known of its thread when it arrived.
#[derive(Clone, Copy)]
pub struct Lookup {
    pub dir: InodeNo,
    pub key: NameKey,
    pub thread: u32,
    arrived_at: Instant,
    /// If the caller renames, it resolved the source after this time.
    horizon: Option<Instant>,
    previous: Option<Event>,
    /// When the thread was refused this name, if it has walked the path again since.
    retried_after: Option<Instant>,
}

impl Lookup {
    /// Whether the caller may be in a rename whose source is `alias`.
    #[must_use]
    pub fn may_hold(&self, alias: &Alias) -> bool {
        if self.follows(alias) {
            return true;
        }

        // The kernel gets a new name under the directory's lock, so no rename to it was in progress then.
        let is_superseded = alias.superseded_at.is_some_and(|at| at < self.arrived_at);
        // A retry uses no cached name.
        let was_revalidated = self.retried_after > Some(alias.given_at);
        let received_at = (self.thread == 0 && alias.is_anonymous).then_some(alias.given_at);
        !is_superseded && !was_revalidated && alias.cached_until.max(received_at) > self.horizon
    }

    /// Whether the caller is certainly in such a rename: any other call would have sent a GETATTR of the
    /// watched directory between the two lookups.
    #[must_use]
    pub fn holds(&self, alias: &Alias) -> bool {
        self.follows(alias) && self.retried_after.is_some_and(|at| self.arrived_at < at + WATCH)
    }

    fn follows(&self, alias: &Alias) -> bool {
        self.previous.is_some_and(|(key, asked_at)| key == alias.key && alias.given_at >= asked_at)
    }
}

/// The recent requests of each thread, and the watched directories.
#[derive(Default)]
pub struct Walks(Mutex<State>);

impl Walks {
    fn lock(&self) -> MutexGuard<'_, State> {
        // No method panics between two changes.
        self.0.lock()
    }

    /// Records that a thread's system call may use a stale name of one of these inodes.
    pub fn let_pass(&self, thread: u32, inos: Vec<InodeNo>) {
        let now = Instant::now();
        let passed = &mut self.lock().passed;
        if passed.len() >= THREADS_MAX {
            passed.retain(|_, (_, at)| now < *at + WATCH);
        }

        let (earlier, at) = passed.entry(thread).or_insert((Vec::new(), now));
        if now > *at + WATCH {
            earlier.clear();
        }
        earlier.extend(inos);
        earlier.sort_unstable();
        earlier.dedup();
        *at = now;
    }

    /// Whether a thread may have reached the inode of its OPEN or LINK through a stale name. Its retry has not.
    pub fn take_stale_use(&self, thread: u32, ino: InodeNo) -> bool {
        self.lock().passed.remove(&thread).is_some_and(|(inos, _)| inos.contains(&ino))
    }

    /// Records the arrival of a LOOKUP.
    pub fn begin_lookup(&self, thread: u32, dir: InodeNo, name: &[u8]) -> Lookup {
        let key = NameKey::of(dir, name);
        let arrived_at = Instant::now();
        let lookup =
            Lookup { dir, key, thread, arrived_at, horizon: None, previous: None, retried_after: None };
        let mut state = self.lock();
        if thread == 0 {
            let in_dir = state.watched.get(&dir).and_then(|watch| watch.horizon);
            return Lookup { horizon: state.horizon.max(in_dir), ..lookup };
        }

        let known = state.thread(thread);
        let latest = known.latest.replace((key, arrived_at));
        let is_repeated = latest.is_some_and(|(other, _)| other == key);
        if !is_repeated || known.has_repeated {
            known.previous = latest;
        }
        known.has_repeated = is_repeated;

        let retried = known.refused.filter(|(other, at)| *other == key && known.walked_at > Some(*at));
        let retried_after = retried.map(|(_, at)| at);
        Lookup { horizon: known.walked_at, previous: known.previous, retried_after, ..lookup }
    }

    /// Records a GETATTR. If this returns the time of a refusal, the reply must wait for [`ANONYMOUS_DELAY`]
    /// from then, and for [`Walks::end_delay`].
    pub fn begin_getattr(&self, thread: u32, ino: InodeNo) -> Option<Instant> {
        let mut state = self.lock();
        if thread == 0 {
            return state.watched.get(&ino).filter(|watch| watch.refused_at > watch.horizon)?.refused_at;
        }

        let known = state.thread(thread);
        *known = Thread { walked_at: Some(Instant::now()), refused: known.refused, ..Thread::default() };
        None
    }

    /// The anonymous call that was refused at this time has released the directory's lock.
    pub fn end_delay(&self, dir: InodeNo, refused_at: Instant) {
        let mut state = self.lock();
        state.horizon = state.horizon.max(refused_at.checked_sub(DELIVERY_MAX));
        let watch = state.watch(dir, Instant::now());
        watch.horizon = watch.horizon.max(Some(refused_at));
    }

    /// Records that a lookup is about to fail with ESTALE, and watches its directory.
    pub fn refuse(&self, lookup: &Lookup) {
        let mut state = self.lock();
        let now = Instant::now();
        let watch = state.watch(lookup.dir, now);
        if lookup.thread == 0 {
            watch.refused_at = Some(now);
        } else {
            state.thread(lookup.thread).refused = Some((lookup.key, now));
        }
    }

    /// Watches a directory. The caller must then invalidate its attributes.
    pub fn watch(&self, dir: InodeNo) {
        self.lock().watch(dir, Instant::now());
    }

    #[must_use]
    pub fn is_watched(&self, dir: InodeNo) -> bool {
        self.lock().watched.get(&dir).is_some_and(|watch| watch.until > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel_cache::aliases::AliasTable;
    use dfs_proto::v1::Attr;

    const DIR: InodeNo = InodeNo(2);

    /// One file, which moves from `old` to `new`.
    #[derive(Default)]
    struct Kernel {
        walks: Walks,
        aliases: AliasTable,
    }

    impl Kernel {
        fn resolve(&self, thread: u32, name: &[u8], ttl_s: u64) {
            self.walks.begin_lookup(thread, DIR, name);
            self.aliases.record((DIR, name), &Attr::default(), Duration::from_secs(ttl_s), thread);
        }

        fn is_refused(&self, thread: u32) -> bool {
            tick();
            let lookup = self.walks.begin_lookup(thread, DIR, b"new");
            let held = self.aliases.former(&Attr::default(), lookup.key, |alias| lookup.may_hold(alias));
            if !held.is_empty() {
                self.walks.refuse(&lookup);
            }
            !held.is_empty()
        }

        fn walk(&self, thread: u32) {
            tick();
            if let Some(refused_at) = self.walks.begin_getattr(thread, DIR) {
                self.walks.end_delay(DIR, refused_at);
            }
            tick();
        }
    }

    fn tick() {
        let began = Instant::now();
        while began.elapsed().is_zero() {}
    }

    #[test]
    fn a_call_is_refused_until_it_walks_the_path_again() {
        for (thread, ttl_s) in [(1, 0), (1, 1000), (0, 0)] {
            let kernel = Kernel::default();
            for _ in 0..2 {
                kernel.resolve(thread, b"old", ttl_s);
                assert!(kernel.is_refused(thread));
                assert!(kernel.is_refused(thread), "the lookup after a failed revalidation");
                kernel.walk(thread);
                assert!(!kernel.is_refused(thread));
            }
        }
    }

    #[test]
    fn an_uncached_name_concerns_only_the_thread_that_resolved_it() {
        let kernel = Kernel::default();
        kernel.resolve(1, b"old", 0);
        assert!(!kernel.is_refused(2) && !kernel.is_refused(0));

        kernel.resolve(2, b"new", 0);
        assert!(kernel.is_refused(1));
    }

    #[test]
    fn a_cached_name_concerns_the_calls_that_began_before_its_end() {
        let kernel = Kernel::default();
        kernel.resolve(1, b"old", 1000);
        kernel.walk(2);
        kernel.aliases.invalidated(InodeNo(0), NameKey::of(DIR, b"old"), false, || false);
        kernel.walk(3);
        assert!(kernel.is_refused(2) && !kernel.is_refused(3));

        kernel.resolve(3, b"new", 0);
        assert!(!kernel.is_refused(4), "the kernel holds the new name");
    }

    #[test]
    fn a_thread_that_has_passed_a_stale_name_is_refused_its_inode_once() {
        let walks = Walks::default();
        let stale = InodeNo(7);
        walks.let_pass(1, vec![stale]);
        walks.let_pass(1, vec![InodeNo(8)]);
        assert!(!walks.take_stale_use(2, stale));
        assert!(walks.take_stale_use(1, stale) && !walks.take_stale_use(1, stale));

        walks.let_pass(1, vec![stale]);
        assert!(!walks.take_stale_use(1, InodeNo(9)) && !walks.take_stale_use(1, stale));
    }
}
