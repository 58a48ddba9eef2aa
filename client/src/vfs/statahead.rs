//! Statahead: predicts which directories a tree walk will list next, so that the client can prefetch them.
//!
//! `find`, `ls -R`, `grep -r` and `rsync` list one directory after another and wait for the master each time.
//! A program that has listed two sibling directories is expected to list the following ones, and one that
//! descended into a sibling is expected to descend into the others. A wrong guess is cheap, because the
//! number of prefetched but unlisted directories is bounded.

use dfs_proto::InodeNo;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How many recently listed directories are remembered.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// The maximum number of prefetched directories that are not listed yet.
const AHEAD_MAX: usize = 64;
/// A prefetched directory that is not listed within this time is assumed never to be.
const FORGOTTEN: Duration = Duration::from_secs(10);
/// How many siblings of a listed directory are prefetched.
const SIBLINGS: usize = 4;

/// A directory that was listed.
struct Level {
    parent: InodeNo,
    /// Its subdirectories that were not listed yet, the next one last.
    rest: Vec<InodeNo>,
    listed: usize,
    /// The walk also descended below its subdirectories.
    deep: bool,
}

/// The tree walks that this client has observed.
pub(super) struct Statahead(Mutex<Steps>);

/// Dropped when the prefetch of a directory has finished.
pub(super) type PrefetchGuard = watch::Sender<()>;

/// The listed and the prefetched directories.
struct Steps {
    began: Instant,
    levels: LruCache<InodeNo, Level>,
    /// Prefetched directories that are not listed yet, with the time of the prefetch.
    ahead: HashMap<InodeNo, (Duration, watch::Receiver<()>)>,
}

impl Default for Statahead {
    fn default() -> Self {
        let levels = LruCache::new(REMEMBERED);
        Self(Mutex::new(Steps { began: Instant::now(), levels, ahead: HashMap::new() }))
    }
}

impl Statahead {
    fn lock(&self) -> MutexGuard<'_, Steps> {
        self.0.lock()
    }

    /// A program lists a directory from its start: waits for the prefetch, which has its own time-out. False:
    /// there was none.
    pub async fn await_prefetch(&self, dir: InodeNo) -> bool {
        let prefetched = self.lock().ahead.remove(&dir);
        let Some((_, mut prefetch_done)) = prefetched else { return false };
        // An error says that the sender is gone, and nothing else is ever sent.
        let _ = prefetch_done.changed().await;
        true
    }

    /// Records that a directory with these subdirectories was listed. Returns the directories to prefetch.
    pub fn listed(
        &self,
        dir: InodeNo,
        parent: InodeNo,
        within: Vec<InodeNo>,
    ) -> Vec<(InodeNo, PrefetchGuard)> {
        let mut steps = self.lock();
        let now = steps.began.elapsed();
        steps.listed(dir, parent, within, now)
    }
}

impl Steps {
    fn listed(
        &mut self,
        dir: InodeNo,
        parent: InodeNo,
        within: Vec<InodeNo>,
        now: Duration,
    ) -> Vec<(InodeNo, PrefetchGuard)> {
        let mut next = Vec::new();
        let mut deep = false;
        let mut above = None;
        if let Some(level) = self.levels.get_mut(&parent).filter(|_| parent != dir) {
            level.listed += usize::from(level.rest.contains(&dir));
            level.rest.retain(|other| *other != dir);
            deep = level.deep;
            above = Some(level.parent);
            if deep {
                next.extend(&within);
            }
            if level.listed > 1 {
                next.extend(level.rest.iter().rev().take(SIBLINGS));
            }
        }

        if let Some(above) = above.and_then(|above| self.levels.get_mut(&above)) {
            above.deep = true;
        }

        let rest = within.into_iter().rev().collect();
        self.levels.put(dir, Level { parent, rest, listed: 0, deep });
        if self.ahead.len() >= AHEAD_MAX {
            self.ahead.retain(|_, (since, _)| now.saturating_sub(*since) < FORGOTTEN);
        }
        next.retain(|dir| !self.ahead.contains_key(dir));
        next.truncate(AHEAD_MAX.saturating_sub(self.ahead.len()));

        let prefetch = |dir| {
            let (prefetch_done, receiver) = watch::channel(());
            self.ahead.insert(dir, (now, receiver));
            (dir, prefetch_done)
        };
        next.into_iter().map(prefetch).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// A tree of directories: `ino * 10 + 1` to `+ width` lie in `ino`.
    fn within(dir: u64, width: u64, depth: u32) -> Vec<InodeNo> {
        let deepest = 10_u64.pow(depth);
        if dir >= deepest { Vec::new() } else { (1..=width).map(|at| InodeNo(dir * 10 + at)).collect() }
    }

    struct Reader {
        statahead: Statahead,
        listed: usize,
        waited: usize,
        prefetched: usize,
    }

    impl Reader {
        fn new() -> Self {
            Self { statahead: Statahead::default(), listed: 0, waited: 0, prefetched: 0 }
        }

        fn list(&mut self, dir: u64, width: u64, depth: u32, now: u64) {
            self.listed += 1;
            self.waited +=
                usize::from(!self.statahead.await_prefetch(InodeNo(dir)).now_or_never().expect("it is here"));
            let found = within(dir, width, depth);
            let now = Duration::from_secs(now);
            self.prefetched +=
                self.statahead.lock().listed(InodeNo(dir), InodeNo(dir / 10), found, now).len();
        }

        fn walk(&mut self, dir: u64, width: u64, depth: u32) {
            self.list(dir, width, depth, 0);
            for below in within(dir, width, depth) {
                self.walk(below.get(), width, depth);
            }
        }
    }

    #[test]
    fn a_tree_traversal_waits_for_few_directories() {
        let mut reader = Reader::new();
        reader.walk(1, 6, 4);
        assert_eq!(reader.listed, 1 + 6 + 36 + 216 + 1296);
        assert!(reader.waited < 12, "{}", reader.waited);
        assert!(reader.prefetched <= reader.listed);
    }

    #[test]
    fn a_shallow_traversal_does_not_prefetch_deeper_directories() {
        let mut reader = Reader::new();
        reader.list(1, 9, 4, 0);
        for dir in within(1, 9, 4) {
            reader.list(dir.get(), 9, 4, 0);
        }
        assert_eq!(
            (reader.waited, reader.prefetched),
            (3, 7),
            "the first two, and then all that follow ahead"
        );
    }

    #[test]
    fn unused_prefetches_are_few_and_are_dropped() {
        let mut reader = Reader::new();
        let mut two_of = |dir: u64, now| {
            for dir in [dir, dir * 10 + 1, dir * 10 + 2] {
                reader.list(dir, 9, 6, now);
            }
            reader.prefetched
        };
        assert_eq!(two_of(100, 0), SIBLINGS);
        let prefetched = (101..200).map(|dir| two_of(dir, 1)).last();
        assert_eq!(prefetched, Some(AHEAD_MAX), "nothing of it was listed");
        assert_eq!(two_of(200, 60), AHEAD_MAX + SIBLINGS);
    }
}
