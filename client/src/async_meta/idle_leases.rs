//! Idle leases: write leases that the client retains on inodes that are not open, indexed by directory. They
//! let it rename and remove those inodes asynchronously. No I/O.

use dfs_proto::InodeNo;
use dfs_proto::limits::LEASES_PER_CLIENT;
use std::collections::{HashMap, HashSet};

/// The most entries. It exceeds the client's limit on leases: a write lease that is missing here is not
/// shared with its directory, and then costs other clients a callback for every lookup.
const MAX: usize = LEASES_PER_CLIENT + LEASES_PER_CLIENT / 4;
/// A full scan is worthwhile if it removes this many.
const WORTH: usize = MAX / 8;

/// Inodes with an idle write lease, by directory.
#[derive(Debug, Default)]
pub(crate) struct IdleLeases {
    by_dir: HashMap<InodeNo, HashSet<InodeNo>>,
    /// The reverse index. For an inode in several directories, the last one.
    homes: HashMap<InodeNo, InodeNo>,
    count: usize,
    /// How many more additions are refused before the next scan for ended leases.
    full_for: usize,
}

impl IdleLeases {
    /// Records an idle lease on an inode in a directory. False: there are too many, even after removing the
    /// ended ones.
    pub fn add(&mut self, dir: InodeNo, ino: InodeNo, is_leased: impl Fn(InodeNo) -> bool) -> bool {
        if self.count >= MAX && !self.evict(is_leased) {
            return false;
        }
        self.count += usize::from(self.by_dir.entry(dir).or_default().insert(ino));
        self.homes.insert(ino, dir);
        true
    }

    fn evict(&mut self, is_leased: impl Fn(InodeNo) -> bool) -> bool {
        if self.full_for > 0 {
            self.full_for -= 1;
            return false;
        }
        self.by_dir.retain(|_, inos| {
            inos.retain(|ino| is_leased(*ino));
            !inos.is_empty()
        });
        self.homes.retain(|ino, dir| self.by_dir.get(dir).is_some_and(|inos| inos.contains(ino)));
        self.count = self.by_dir.values().map(HashSet::len).sum();
        self.full_for = if self.count > MAX - WORTH { WORTH } else { 0 };
        self.count < MAX
    }

    /// The directory under which an inode's lease was retained at its last close, unless another client has
    /// read that directory since.
    pub fn home(&self, ino: InodeNo) -> Option<InodeNo> {
        self.homes.get(&ino).copied()
    }

    /// Whether any inode in this directory has an idle lease.
    pub fn has_in(&self, dir: InodeNo) -> bool {
        self.by_dir.contains_key(&dir)
    }

    /// Removes and returns the inodes recorded for a directory.
    pub fn take(&mut self, dir: InodeNo) -> HashSet<InodeNo> {
        let idle = self.by_dir.remove(&dir).unwrap_or_default();
        self.count -= idle.len();
        for ino in &idle {
            if self.homes.get(ino) == Some(&dir) {
                self.homes.remove(ino);
            }
        }
        idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeNo = InodeNo(1);

    #[test]
    fn returned_leases_free_capacity_for_new_ones() {
        let mut idle = IdleLeases::default();
        for made in 0..MAX as u64 + 1000 {
            // The client holds as many leases as it can.
            let is_leased = |ino: InodeNo| ino.get() + LEASES_PER_CLIENT as u64 > made;
            assert!(idle.add(DIR, InodeNo(made), is_leased), "{made}");
        }
        assert!(idle.count <= MAX && idle.homes.len() <= MAX);
    }

    #[test]
    fn idle_leases_are_bounded_and_eviction_scans_are_rare() {
        let mut idle = IdleLeases::default();
        let looked = std::cell::Cell::new(0_usize);
        let is_leased = |_| {
            looked.set(looked.get() + 1);
            true
        };
        let added = (0..2 * MAX as u64).filter(|ino| idle.add(DIR, InodeNo(*ino), is_leased)).count();
        assert_eq!(added, MAX);
        assert!(looked.get() <= 8 * MAX, "{}", looked.get());
        assert_eq!(idle.count, MAX);
        assert_eq!((idle.homes.len(), idle.home(InodeNo(0))), (MAX, Some(DIR)));
        assert_eq!(idle.take(DIR).len(), MAX);
        assert!(idle.homes.is_empty());
        assert!(idle.add(DIR, InodeNo(0), is_leased) && idle.has_in(DIR) && !idle.has_in(InodeNo(2)));
    }
}
