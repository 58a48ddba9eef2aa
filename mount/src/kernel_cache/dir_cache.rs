//! Directory cache tracking: which directory entries the kernel may have cached (FOPEN_CACHE_DIR).
//!
//! The kernel caches entries at an unknown time after it receives them, so a slow reader can add entries that
//! are older than those that other readers have seen since. Its next request on the same handle proves that
//! it has stored them. A directory's cache therefore survives an open only if all that it holds, and all that
//! may still enter it, belongs to one *edition*: the same lease, and no change by this client in between.
//!
//! ```text
//!              opened in this edition,                 first read: the kernel             an answer of another edition,
//!   nothing ── all answers before taken in ──▶ filling ── has dropped what it had ──▶ good ── or a recall ──────────────▶ nothing
//!                    Mode::Fill                                                   Mode::Keep
//! ```
//!
//! As POSIX allows, a handle opened before a change may show the old entries until it is rewound. The kernel
//! serves a rewound handle from the cache if the directory's times are unchanged and it has made no change
//! itself. So entries enter the cache only under a lease held at that moment (`fuse/ops/dirs.rs`), and the
//! recall of that lease invalidates the cache.

use crate::id_map::IdMap;
use dfs_client::Edition;
use dfs_proto::InodeNo;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicU64, Ordering};

/// The most directories that are tracked. Beyond that, those without unsettled handles are evicted.
const DIRS_MAX: usize = 65_536;

/// How a directory's handle uses the kernel's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum DirCacheMode {
    /// Not at all.
    #[default]
    Off,
    /// The kernel drops what it has, and keeps what it reads.
    Fill,
    /// It also uses what it has.
    Keep,
}

/// The cache state of one directory handle.
#[derive(Debug, Default)]
pub struct DirReader {
    mode: DirCacheMode,
    /// The filling that it began or joined.
    filling: u64,
    /// It was answered, and the kernel may not have taken that in yet.
    unsettled: bool,
}

#[derive(Default)]
struct CachedListing {
    /// The edition of all entries in the kernel's cache. None: mixed or unknown.
    edition: Option<Edition>,
    /// Names the time that `edition` was set.
    filling: u64,
    /// What was there before `edition` is gone.
    good: bool,
    /// When the kernel's cached names in it expire, in seconds since the mount.
    names_expiry: u32,
    /// Handles that are unsettled.
    unsettled: usize,
}

/// The cache state of all directories.
#[derive(Default)]
pub struct DirCache {
    dirs: Mutex<IdMap<InodeNo, CachedListing>>,
    fillings: AtomicU64,
}

impl DirReader {
    /// For a handle that another process opened, in any mode.
    #[must_use]
    pub fn inherited() -> Self {
        Self { mode: DirCacheMode::Keep, ..Self::default() }
    }

    /// Whether what it is answered may come into the kernel's cache.
    #[must_use]
    pub fn caches(&self) -> bool {
        self.mode != DirCacheMode::Off
    }
}

impl DirCache {
    fn lock(&self) -> MutexGuard<'_, IdMap<InodeNo, CachedListing>> {
        self.dirs.lock()
    }

    /// A directory is opened while this is its edition; `now` in seconds since the mount.
    pub fn open(&self, dir: InodeNo, edition: Option<Edition>, now: u32) -> (DirReader, DirCacheMode) {
        let Some(edition) = edition else { return Default::default() };
        let mut all = self.lock();
        if all.len() >= DIRS_MAX {
            all.retain(|_, cached| cached.unsettled > 0);
        }

        let cached = all.entry(dir).or_default();
        let mode = match cached.edition == Some(edition) {
            true if cached.good && cached.names_expiry > now + 1 => DirCacheMode::Keep,
            true => DirCacheMode::Fill,
            false if cached.unsettled == 0 => {
                cached.edition = Some(edition);
                cached.good = false;
                // The number is never reused, even if this entry is recreated.
                cached.filling = self.fillings.fetch_add(1, Ordering::Relaxed) + 1;
                DirCacheMode::Fill
            }
            false => DirCacheMode::Off,
        };
        (DirReader { mode, filling: cached.filling, unsettled: false }, mode)
    }

    /// A handle asks for more: what it was answered before is taken in, and what it had the kernel drop is
    /// gone.
    pub fn record_request(&self, dir: InodeNo, reader: &mut DirReader) {
        let mut all = self.lock();
        let Some(cached) = all.get_mut(&dir) else { return };
        settle(cached, reader);
        if reader.mode == DirCacheMode::Fill && cached.edition.is_some() && cached.filling == reader.filling {
            cached.good = true;
        }
    }

    /// A handle is about to be answered with entries of this edition.
    pub fn record_reply(&self, dir: InodeNo, reader: &mut DirReader, edition: Option<Edition>) {
        if reader.mode == DirCacheMode::Off {
            return;
        }
        let mut all = self.lock();
        let cached = all.entry(dir).or_default();
        if cached.edition != edition {
            cached.edition = None;
            cached.good = false;
        }
        if !std::mem::replace(&mut reader.unsettled, true) {
            cached.unsettled += 1;
        }
    }

    /// Records when the kernel's cached names of the entries expire.
    pub fn set_names_expiry(&self, dir: InodeNo, until: u32) {
        if let Some(cached) = self.lock().get_mut(&dir) {
            cached.names_expiry = until;
        }
    }

    /// A handle is closed, or was not answered after all.
    pub fn record_close(&self, dir: InodeNo, reader: &mut DirReader) {
        if let Some(cached) = self.lock().get_mut(&dir) {
            settle(cached, reader);
        }
    }

    /// The kernel is about to drop what it has of a directory. False: it has nothing.
    pub fn dropped(&self, dir: InodeNo) -> bool {
        let mut all = self.lock();
        let Some(cached) = all.get_mut(&dir) else { return false };
        cached.edition = None;
        cached.good = false;
        if cached.unsettled == 0 {
            all.remove(&dir);
        }
        true
    }
}

fn settle(cached: &mut CachedListing, reader: &mut DirReader) {
    if std::mem::take(&mut reader.unsettled) {
        cached.unsettled -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::internal::LeaseTerm;

    const DIR: InodeNo = InodeNo(7);

    fn edition(term: u64, changes: u64) -> Option<Edition> {
        Some(Edition { term: LeaseTerm::new(term), changes })
    }

    /// Opens, reads everything and closes.
    fn list(all: &DirCache, now: Option<Edition>) -> DirCacheMode {
        let (mut reader, mode) = all.open(DIR, now, 0);
        for _ in 0..2 {
            all.record_request(DIR, &mut reader);
            all.record_reply(DIR, &mut reader, now);
        }
        all.set_names_expiry(DIR, 18);
        all.record_close(DIR, &mut reader);
        mode
    }

    #[test]
    fn entries_are_kept_while_their_edition_lasts_and_the_names_are_cached() {
        let all = DirCache::default();
        let one = edition(1, 1);
        assert_eq!([list(&all, one), list(&all, one)], [DirCacheMode::Fill, DirCacheMode::Keep]);
        assert_eq!(all.open(DIR, one, 17).1, DirCacheMode::Fill, "the names must be sent again");
        assert_eq!(all.open(DIR, None, 0).1, DirCacheMode::Off);
        for next in [edition(1, 2), edition(2, 2)] {
            assert_eq!([list(&all, next), list(&all, next)], [DirCacheMode::Fill, DirCacheMode::Keep]);
        }
        assert!(all.dropped(DIR) && !all.dropped(DIR));
        assert_eq!(list(&all, edition(2, 2)), DirCacheMode::Fill);
    }

    #[test]
    fn an_answer_that_may_be_taken_in_late_keeps_the_next_edition_out() {
        let all = DirCache::default();
        let one = edition(1, 1);
        let two = edition(1, 2);
        let (mut slow, _) = all.open(DIR, one, 0);
        all.record_request(DIR, &mut slow);
        all.record_reply(DIR, &mut slow, one);
        assert_eq!([list(&all, two), list(&all, two)], [DirCacheMode::Off, DirCacheMode::Off]);
        all.dropped(DIR);
        assert_eq!(list(&all, two), DirCacheMode::Off, "a recall does not make it take the answer in");
        all.record_close(DIR, &mut slow);
        assert_eq!([list(&all, two), list(&all, two)], [DirCacheMode::Fill, DirCacheMode::Keep]);
    }

    #[test]
    fn what_was_there_before_is_not_kept_before_the_kernel_has_dropped_it() {
        let all = DirCache::default();
        let one = edition(1, 1);
        let two = edition(1, 2);
        list(&all, one);
        let (mut first, mode) = all.open(DIR, two, 0);
        assert_eq!((mode, all.open(DIR, two, 0).1), (DirCacheMode::Fill, DirCacheMode::Fill));
        all.record_request(DIR, &mut first);
        all.set_names_expiry(DIR, 18);
        assert_eq!(all.open(DIR, two, 0).1, DirCacheMode::Keep);
    }

    #[test]
    fn entries_of_several_editions_are_not_kept() {
        let all = DirCache::default();
        let one = edition(1, 1);
        let two = edition(1, 2);
        let (mut reader, _) = all.open(DIR, one, 0);
        all.record_request(DIR, &mut reader);
        all.record_reply(DIR, &mut reader, two);
        all.record_request(DIR, &mut reader);
        assert_eq!(all.open(DIR, two, 0).1, DirCacheMode::Fill);

        // That handle's purge says nothing of what came after.
        let (mut early, _) = all.open(DIR, two, 0);
        all.record_reply(DIR, &mut reader, one);
        all.record_request(DIR, &mut reader);
        assert_eq!(all.open(DIR, two, 0).1, DirCacheMode::Fill);

        all.record_request(DIR, &mut early);
        all.set_names_expiry(DIR, 18);
        assert_eq!(
            all.open(DIR, two, 0).1,
            DirCacheMode::Fill,
            "it dropped what was there before the mixture"
        );
    }
}
