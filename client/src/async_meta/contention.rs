//! Contention policy: when a client should take leases away from other clients instead of changing names
//! synchronously. No I/O.

use dfs_proto::InodeNo;
use lru::LruCache;
use std::num::NonZeroUsize;
use std::time::Duration;

/// This many synchronous changes, at most `GAP` apart, suggest that many more will follow.
const STREAK: u32 = 8;
const GAP: Duration = Duration::from_millis(100);
/// A change that takes this long has probably waited for another client's time slice. At that pace there
/// would never be a streak.
const SLOW: Duration = Duration::from_millis(50);
/// A time slice with fewer operations costs more than it saves. After `WASTED_MAX` of those in a row, the
/// client backs off, twice as long each time.
const USES_MIN: u32 = 8;
const WASTED_MAX: u32 = 2;
const BACKOFF: Duration = Duration::from_millis(100);
const DOUBLINGS_MAX: u32 = 5;
/// The leader grants and recalls about this many leases in the time of one synchronous change. A client that
/// has taken more for each change leaves the directory's entries to the others for a while.
const ENTRIES_PER_USE: u32 = 8;
const ENTRIES_PAUSE: Duration = Duration::from_secs(10);
const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// Events in quick succession.
#[derive(Clone, Copy, Default)]
pub(crate) struct Streak {
    last: Duration,
    count: u32,
}

impl Streak {
    pub fn add(&mut self, now: Duration) {
        let before = if self.is_recent(now) { self.count } else { 0 };
        *self = Self { last: now, count: before.saturating_add(1) };
    }

    /// Makes it long, and keeps it going across a pause that the program did not cause.
    pub fn resume(&mut self, now: Duration) {
        *self = Self { last: now, count: STREAK };
    }

    pub fn is_recent(self, now: Duration) -> bool {
        self.count > 0 && now < self.last + GAP
    }

    pub fn is_long(self, now: Duration) -> bool {
        self.count >= STREAK && self.is_recent(now)
    }
}

#[derive(Default)]
struct Directory {
    changes: Streak,
    wasted: u32,
    not_before: Duration,
    /// The entries that were taken in this time slice.
    taken: u32,
    no_entries_before: Duration,
}

/// The directories that this client has recently changed without their write lease.
pub(crate) struct ContendedDirs(LruCache<InodeNo, Directory>);

impl Default for ContendedDirs {
    fn default() -> Self {
        Self(LruCache::new(DIRECTORIES_MAX))
    }
}

impl ContendedDirs {
    pub fn changed_synchronously(&mut self, dir: InodeNo, began: Duration, now: Duration) {
        let changes = &mut self.0.get_or_insert_mut(dir, Directory::default).changes;
        if now >= began + SLOW {
            changes.resume(now);
        } else {
            changes.add(now);
        }
    }

    pub fn wants_lease(&self, dir: InodeNo, now: Duration) -> bool {
        self.0.peek(&dir).is_some_and(|dir| dir.changes.is_long(now) && now >= dir.not_before)
    }

    pub fn wants_entries(&self, dir: InodeNo, now: Duration) -> bool {
        self.0.peek(&dir).is_none_or(|dir| now >= dir.no_entries_before)
    }

    pub fn took_entries(&mut self, dir: InodeNo, count: usize) {
        if let Some(dir) = self.0.get_mut(&dir) {
            dir.taken = dir.taken.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
        }
    }

    /// Records how many changes a time slice has made with the entries that it took.
    pub fn entries_used(&mut self, dir: InodeNo, uses: u32, now: Duration) {
        let Some(dir) = self.0.get_mut(&dir) else { return };
        if std::mem::take(&mut dir.taken) > uses.max(USES_MIN).saturating_mul(ENTRIES_PER_USE) {
            dir.no_entries_before = now + ENTRIES_PAUSE;
        }
    }

    /// Records what a lease was worth. A refused request counts as a slice without uses.
    pub fn slice_ended(&mut self, dir: InodeNo, uses: u32, now: Duration) {
        let Some(dir) = self.0.get_mut(&dir) else { return };
        dir.wasted = if uses < USES_MIN { dir.wasted.saturating_add(1) } else { 0 };
        match dir.wasted {
            0 => dir.changes.resume(now),
            WASTED_MAX.. => {
                dir.not_before = now + BACKOFF * (1 << (dir.wasted - WASTED_MAX).min(DOUBLINGS_MAX));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_takes_turns_only_while_they_pay() {
        let mut dirs = ContendedDirs::default();
        let dir = InodeNo(5);
        let mut now = Duration::ZERO;
        for _ in 0..2 * STREAK {
            now += GAP;
            dirs.changed_synchronously(dir, now, now);
        }

        assert!(!dirs.wants_lease(dir, now), "occasional changes");
        (0..STREAK).for_each(|_| dirs.changed_synchronously(dir, now, now));
        assert!(dirs.wants_lease(dir, now) && !dirs.wants_lease(dir, now + GAP));
        now += GAP;
        dirs.slice_ended(dir, USES_MIN, now);
        assert!(dirs.wants_lease(dir, now));

        (0..WASTED_MAX).for_each(|_| dirs.slice_ended(dir, 1, now));
        assert!(!dirs.wants_lease(dir, now));
    }

    #[test]
    fn a_client_takes_entries_only_while_it_uses_enough_of_them() {
        let mut dirs = ContendedDirs::default();
        let dir = InodeNo(5);
        dirs.changed_synchronously(dir, Duration::ZERO, Duration::ZERO);
        for (uses, goes_on) in [(256, true), (64, false)] {
            dirs.took_entries(dir, 1024);
            dirs.entries_used(dir, uses, Duration::ZERO);
            assert_eq!(dirs.wants_entries(dir, GAP), goes_on);
        }
        assert!(dirs.wants_entries(dir, ENTRIES_PAUSE));
    }
}
