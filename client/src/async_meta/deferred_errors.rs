//! Deferred errors: failures of asynchronous metadata operations, kept until they are reported to an application.
//! No I/O.
//!
//! The next namespace change in the affected directory reports the error, so that a program does not build on
//! something that does not exist. The next sync reports it too, even if a change already has: a successful sync
//! must mean that every acknowledged operation took effect.

use dfs_proto::{FsError, FsResult};
use lru::LruCache;
use std::num::NonZeroUsize;

/// How many inodes are remembered for each kind of caller, those of the latest failures. Most are never accessed again,
/// because they were never created.
const INODES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// Unreported failures, kept separately for the next change, the next sync and the shutdown.
#[derive(Debug)]
pub(crate) struct DeferredErrors {
    changes: LruCache<u64, FsError>,
    syncs: LruCache<u64, FsError>,
    sync_of_all: Option<FsError>,
    /// Failures that no program has received in any way, each with the inodes that it would have changed.
    unheard: Vec<(Vec<u64>, FsError)>,
    /// How many operations failed, and the last error.
    count: u64,
    last: Option<FsError>,
}

impl Default for DeferredErrors {
    fn default() -> Self {
        let (changes, syncs) = (LruCache::sparse(INODES_MAX), LruCache::sparse(INODES_MAX));
        Self { changes, syncs, sync_of_all: None, unheard: Vec::new(), count: 0, last: None }
    }
}

impl DeferredErrors {
    /// Records that an operation on these inodes failed.
    pub fn add(&mut self, inos: &[u64], error: &FsError) {
        self.is_to_hear(inos, error);
        self.count += 1;
        self.last = Some(error.clone());
    }

    /// Defers an error to the next change and the next sync of these inodes.
    pub fn is_to_hear(&mut self, inos: &[u64], error: &FsError) {
        for listeners in [&mut self.changes, &mut self.syncs] {
            for ino in inos {
                listeners.get_or_insert(*ino, || error.clone());
            }
        }
        self.sync_of_all.get_or_insert_with(|| error.clone());
        if self.unheard.len() < INODES_MAX.get() {
            self.unheard.push((inos.to_vec(), error.clone()));
        }
    }

    /// Whether no error is pending for the next change of an inode.
    pub fn lets_change(&self, ino: u64) -> bool {
        !self.changes.contains(&ino)
    }

    /// Reports the pending error to a change of an inode, once.
    pub fn tell_change(&mut self, ino: u64) -> FsResult<()> {
        let error = self.changes.pop(&ino);
        self.heard(ino, error)
    }

    /// Reports the pending error to a sync of an inode or of everything, once.
    pub fn tell_sync(&mut self, ino: Option<u64>) -> FsResult<()> {
        match ino {
            Some(ino) => {
                // The next change most likely comes from the same program, which would get the error twice.
                self.changes.pop(&ino);
                let error = self.syncs.pop(&ino);
                self.heard(ino, error)
            }
            None => {
                self.unheard.clear();
                told(self.sync_of_all.take())
            }
        }
    }

    /// Reports at shutdown an error that no program has received.
    pub fn tell_end(&mut self) -> FsResult<()> {
        told(self.unheard.drain(..).next().map(|(_, error)| error))
    }

    /// A program has received an error for an inode, so the shutdown need not report one.
    pub fn heard_of(&mut self, ino: u64) {
        self.unheard.retain(|(inos, _)| !inos.contains(&ino));
    }

    fn heard(&mut self, ino: u64, error: Option<FsError>) -> FsResult<()> {
        if error.is_some() {
            self.heard_of(ino);
        }
        told(error)
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the last error if any operation has failed since the failure count was `count`.
    pub fn since(&self, count: u64) -> FsResult<()> {
        told(self.last.clone().filter(|_| self.count != count))
    }
}

fn told(error: Option<FsError>) -> FsResult<()> {
    error.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ErrorCode;

    #[test]
    fn whoever_syncs_is_told_whoever_else_was() {
        let mut untold = DeferredErrors::default();
        let before = untold.count();
        assert!(untold.since(before).is_ok() && untold.lets_change(3));
        untold.add(&[3, 4], &ErrorCode::ErrorNoSpace.into());
        assert!(untold.since(before).is_err() && untold.since(untold.count()).is_ok());
        assert!(!untold.lets_change(3) && untold.lets_change(5));
        assert_eq!([5, 3, 3].map(|ino| untold.tell_change(ino).is_err()), [false, true, false]);
        let synced = [Some(3), Some(3), Some(4), None, None].map(|ino| untold.tell_sync(ino).is_err());
        assert_eq!(synced, [true, false, true, true, false]);
        assert!(untold.tell_change(4).is_ok(), "its sync has told");
    }

    #[test]
    fn the_end_tells_of_what_nobody_has_heard_of() {
        let mut untold = DeferredErrors::default();
        let mut ends = |tell: &dyn Fn(&mut DeferredErrors) -> FsResult<()>| {
            untold.add(&[3, 4], &ErrorCode::ErrorNoSpace.into());
            let told = tell(&mut untold).is_err();
            (told, untold.tell_end().is_err())
        };
        assert_eq!(ends(&|_| Ok(())), (false, true));
        assert_eq!(ends(&|untold| untold.tell_sync(Some(5))), (false, true), "of something else");
        assert_eq!(ends(&|untold| untold.tell_sync(Some(3))), (true, false));
        assert_eq!(ends(&|untold| untold.tell_change(4)), (true, false));
        assert_eq!(ends(&|untold| untold.tell_sync(None)), (true, false));
    }

    #[test]
    fn there_is_a_bound_on_what_is_remembered_and_what_came_last_is_told() {
        let (mut untold, most) = (DeferredErrors::default(), INODES_MAX.get());
        // Failed creates in one directory after another.
        for ino in 0..2 * most as u64 {
            untold.add(&[1_000_000 + ino / 1000, ino], &ErrorCode::ErrorIo.into());
        }
        assert_eq!((untold.changes.len(), untold.syncs.len(), untold.unheard.len()), (most, most, most));
        let last = 1_000_000 + (2 * most as u64 - 1) / 1000;
        assert!(untold.tell_sync(Some(last)).is_err() && untold.tell_change(last - 1).is_err());
    }
}
