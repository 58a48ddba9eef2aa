//! Decides which unlinks of a mount form one removal.
//!
//! A recursive removal lists a directory before it empties it. So each listing is assigned to a removal that
//! has taken nothing at or below that directory yet, and what was deleted before the listing is left out.
//!
//! A process joins the removal of the listing at its first unlink. Another process may have made that
//! listing: the shell for `rm dir/*`, or `find` for `xargs rm`. It then stays in the removal, whatever others
//! list, until it lists a directory from which the removal has taken names.
//!
//! A restore that also brings back an earlier deletion can damage data: SQLite rolls back a journal that it
//! finds. The masters cannot group unlinks, because they see neither processes nor cached listings.

use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use dfs_proto::v1::removal::Cause;
use lru::LruCache;
use std::hash::Hash;
use std::time::Duration;
use tokio::time::Instant;

/// How long other processes can join a listing after its last use.
const SHARED_FOR: Duration = Duration::from_secs(60);
/// Go's `os.RemoveAll` lists a directory again after this many names.
const GO_BATCH: u64 = 1024;
/// The size of each table.
const TABLE_MAX: usize = 16_384;
/// The most ancestors that an unlink visits.
const DEPTH_MAX: usize = 256;

/// A process id, and the start time that tells its successive holders apart.
pub type Process = (u32, u64);

/// The last known attributes of directories.
pub(super) trait Directories {
    fn attr_of(&self, dir: InodeNo) -> Option<Attr>;

    fn parent_of(&self, dir: InodeNo) -> Option<InodeNo> {
        self.attr_of(dir).map(|attr| InodeNo(attr.parent)).filter(|parent| *parent != dir)
    }
}

/// Never 0, which stands for an unknown removal.
pub(super) fn new_id() -> u64 {
    rand::random::<u64>().max(1)
}

#[derive(Clone, Copy)]
struct Listing {
    removal: u64,
    process: Process,
    began: Instant,
    used: Instant,
}

#[derive(Clone, Copy)]
struct Remover {
    removal: u64,
    /// Of its last unlink.
    cause: Cause,
}

/// What a removal has taken at or below a directory.
#[derive(Clone, Copy)]
struct Taken {
    last: Instant,
    /// From the directory itself.
    names: u64,
}

pub(super) struct Tracker {
    /// The latest of each directory.
    listings: LruCache<InodeNo, Listing>,
    removers: LruCache<Process, Remover>,
    taken: LruCache<(u64, InodeNo), Taken>,
    emptying: LruCache<(Process, InodeNo), ()>,
}

impl Default for Tracker {
    fn default() -> Self {
        Self {
            listings: LruCache::unbounded(),
            removers: LruCache::unbounded(),
            taken: LruCache::unbounded(),
            emptying: LruCache::unbounded(),
        }
    }
}

/// A bounded `LruCache` would allocate its whole table at once.
fn put<K: Hash + Eq, V>(table: &mut LruCache<K, V>, key: K, value: V) {
    table.put(key, value);
    if table.len() > TABLE_MAX {
        table.pop_lru();
    }
}

impl Tracker {
    pub fn has_removed_below(&self, process: Process, dir: InodeNo) -> bool {
        self.removers.peek(&process).is_some_and(|remover| self.taken.contains(&(remover.removal, dir)))
    }

    pub fn begin_emptying(&mut self, process: Process, dir: InodeNo) {
        put(&mut self.emptying, (process, dir), ());
    }

    pub fn is_emptying(&mut self, process: Process, dir: InodeNo) -> bool {
        self.emptying.get(&(process, dir)).is_some()
    }

    /// The directory's listing, if the process can join it.
    fn listing(&mut self, process: Process, dir: InodeNo, now: Instant) -> Option<Listing> {
        let is_open = |listing: &Listing| listing.process == process || now - listing.used <= SHARED_FOR;
        self.listings.get(&dir).copied().filter(is_open)
    }

    pub fn list(&mut self, dirs: &impl Directories, process: Process, dir: InodeNo, now: Instant) {
        let above = dirs.parent_of(dir).and_then(|parent| self.listing(process, parent, now));
        let previous = self.listing(process, dir, now);

        let own = self.removers.peek(&process).map(|remover| remover.removal).filter(|removal| {
            let Some(taken) = self.taken.peek(&(*removal, dir)) else { return true };
            let is_emptied = dirs.attr_of(dir).is_some_and(|attr| attr.size == 0);
            let is_next_batch = previous.is_some() && taken.names > 0 && taken.names.is_multiple_of(GO_BATCH);
            let has_moved_here =
                above.is_some_and(|above| above.removal == *removal && above.began > taken.last);
            is_emptied || is_next_batch || has_moved_here
        });
        if own.is_none() {
            self.removers.pop(&process);
        }

        let mut nearby = above.into_iter().chain(previous).map(|listing| listing.removal);
        let shared = nearby.find(|removal| !self.taken.contains(&(*removal, dir)));
        let removal = own.or(shared).unwrap_or_else(new_id);
        put(&mut self.listings, dir, Listing { removal, process, began: now, used: now });
    }

    /// `subdirectory`: the one that is removed from `dir`, if the name is not a file's.
    pub fn remove(
        &mut self,
        dirs: &impl Directories,
        process: Process,
        dir: InodeNo,
        subdirectory: Option<InodeNo>,
        now: Instant,
    ) -> (u64, Cause) {
        let remover = self.removers.peek(&process).copied();
        let listed = self.listing(process, subdirectory.unwrap_or(dir), now).map(|listing| listing.removal);
        let removal = remover.map(|remover| remover.removal).or(listed).unwrap_or_else(new_id);

        // A directory goes the way that its contents went.
        let last_cause = remover.map_or(Cause::Named, |remover| remover.cause);
        let cause = match listed {
            None if subdirectory.is_none() => Cause::Named,
            Some(listed) if listed == removal && subdirectory.is_none() => Cause::Listed,
            _ => last_cause,
        };
        put(&mut self.removers, process, Remover { removal, cause });

        for above in std::iter::successors(Some(dir), |dir| dirs.parent_of(*dir)).take(DEPTH_MAX) {
            let earlier = self.taken.peek(&(removal, above)).map_or(0, |taken| taken.names);
            let names = earlier + u64::from(above == dir);
            put(&mut self.taken, (removal, above), Taken { last: now, names });

            if let Some(listing) = self.listings.get_mut(&above).filter(|listing| listing.removal == removal)
            {
                listing.used = now;
            }
        }
        (removal, cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory's parent has its number without the last digit. Those that end in 0 are empty.
    struct Decimal;

    impl Directories for Decimal {
        fn attr_of(&self, dir: InodeNo) -> Option<Attr> {
            Some(Attr { parent: dir.get() / 10, size: dir.get() % 10, ..Attr::default() })
        }
    }

    /// `p?12`: process p lists directory 12. `p-12`: it unlinks there. Returns a letter for each unlink's
    /// removal, in upper case if it follows a listing.
    fn removals(calls: &str) -> String {
        let mut tracker = Tracker::default();
        let mut now = Instant::now();
        let mut letters = std::collections::BTreeMap::new();
        let mut result = String::new();
        for call in calls.split_whitespace() {
            now += Duration::from_millis(1);
            if call == "pause" {
                now += 2 * SHARED_FOR;
                continue;
            }

            let process = (u32::from(call.as_bytes()[0]), 0);
            let dir = InodeNo(call[2..].parse().unwrap());
            if call.contains('?') {
                tracker.list(&Decimal, process, dir, now);
                continue;
            }

            let (id, cause) = tracker.remove(&Decimal, process, dir, None, now);
            let unused = ('a'..='z').nth(letters.len()).unwrap();
            let letter = *letters.entry(id).or_insert(unused);
            result.push(if cause == Cause::Listed { letter.to_ascii_uppercase() } else { letter });
        }
        result
    }

    #[test]
    fn a_listing_separates_a_removal_from_earlier_deletions() {
        assert_eq!(removals("p-1 r?1 r-1 r?11 r-11 r-1"), "aBBB");
        assert_eq!(removals("p-11 p?1 p-1 p?11 p-11"), "aBB");
        assert_eq!(removals("p?1 p?11 p-11 p?11 p-11"), "AB");
    }

    #[test]
    fn processes_share_a_recent_listing() {
        assert_eq!(removals("s?1 p-1 s?1 q?11 q-11 q-1 r-1"), "ABBB");
        assert_eq!(removals("s?1 p-1 pause q-1"), "Ab");
    }

    #[test]
    fn a_removal_outlasts_pauses_and_the_listings_of_others() {
        assert_eq!(removals("r?1 pause r-1 s?1 s?11 r-1 pause r?11 r-11"), "AAA");
    }

    #[test]
    fn a_remover_may_look_for_what_is_left() {
        assert_eq!(removals("r?1 r?10 r-10 r?10 r-1"), "AA");
        assert_eq!(removals(&format!("r?1 {} r?1 r-1", "r-1 ".repeat(1024))), "A".repeat(1025));
    }
}
