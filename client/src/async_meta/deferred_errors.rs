//! Deferred errors: failures of asynchronous metadata operations, kept until they are reported to an
//! application. No I/O.
//!
//! The next namespace change in the affected directory reports the error, so that a program does not build on
//! something that does not exist. The next sync reports it too, even if a change already has: a successful
//! sync must mean that every acknowledged operation took effect.

use dfs_proto::takeover::{self, InodeError};
use dfs_proto::{FsError, FsResult};
use lru::LruCache;
use std::num::NonZeroUsize;

/// How many inodes are remembered for each kind of caller, those of the latest failures. Most are never
/// accessed again, because they were never created.
const INODES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// Unreported failures, kept separately for the next change, the next sync and the shutdown.
#[derive(Debug)]
pub(crate) struct DeferredErrors {
    changes: LruCache<u64, FsError>,
    syncs: LruCache<u64, FsError>,
    sync_of_all: Option<FsError>,
    /// Failures that no program has received in any way, each with the inodes that it would have changed.
    unreported: Vec<(Vec<u64>, FsError)>,
    /// How many operations failed, and the last error.
    count: u64,
    last: Option<FsError>,
}

impl Default for DeferredErrors {
    fn default() -> Self {
        let changes = LruCache::sparse(INODES_MAX);
        let syncs = LruCache::sparse(INODES_MAX);
        Self { changes, syncs, sync_of_all: None, unreported: Vec::new(), count: 0, last: None }
    }
}

impl DeferredErrors {
    /// Records that an operation on these inodes failed.
    pub fn add(&mut self, inos: &[u64], error: &FsError) {
        self.defer(inos, error);
        self.count += 1;
        self.last = Some(error.clone());
    }

    /// The operation on these inodes that was added last belongs to a program that can change nothing more.
    /// So no change relies on it, and only syncs report it.
    pub fn leave_to_syncs(&mut self, inos: &[u64]) {
        self.count = self.count.saturating_sub(1);
        for ino in inos {
            self.changes.pop(ino);
        }
    }

    /// Defers an error to the next change and the next sync of these inodes.
    pub fn defer(&mut self, inos: &[u64], error: &FsError) {
        for listeners in [&mut self.changes, &mut self.syncs] {
            for ino in inos {
                listeners.get_or_insert(*ino, || error.clone());
            }
        }
        self.sync_of_all.get_or_insert_with(|| error.clone());
        if self.unreported.len() < INODES_MAX.get() {
            self.unreported.push((inos.to_vec(), error.clone()));
        }
    }

    /// Whether no error is pending for the next change of an inode.
    pub fn lets_change(&self, ino: u64) -> bool {
        !self.changes.contains(&ino)
    }

    /// Reports the pending error to a change of an inode, once.
    pub fn report_to_mutation(&mut self, ino: u64) -> FsResult<()> {
        let error = self.changes.pop(&ino);
        self.take_reported(ino, error)
    }

    /// Reports the pending error to a sync of an inode or of everything, once.
    pub fn report_to_sync(&mut self, ino: Option<u64>) -> FsResult<()> {
        match ino {
            Some(ino) => {
                // The next change most likely comes from the same program, which would get the error twice.
                self.changes.pop(&ino);
                let error = self.syncs.pop(&ino);
                self.take_reported(ino, error)
            }
            None => {
                self.unreported.clear();
                into_result(self.sync_of_all.take())
            }
        }
    }

    /// Reports at shutdown an error that no program has received.
    pub fn report_at_shutdown(&mut self) -> FsResult<()> {
        into_result(self.unreported.drain(..).next().map(|(_, error)| error))
    }

    /// A program has received an error for an inode, so the shutdown need not report one.
    pub fn mark_reported(&mut self, ino: u64) {
        self.unreported.retain(|(inos, _)| !inos.contains(&ino));
    }

    fn take_reported(&mut self, ino: u64, error: Option<FsError>) -> FsResult<()> {
        if error.is_some() {
            self.mark_reported(ino);
        }
        into_result(error)
    }

    /// The unreported errors, for another process that takes the session over.
    pub fn snapshot(&self) -> takeover::DeferredErrors {
        let save = |inos: Vec<u64>, error: &FsError| InodeError { inos, error: Some(error.clone().into()) };
        let [changes, syncs] = [&self.changes, &self.syncs]
            .map(|errors| errors.iter().rev().map(|(ino, error)| save(vec![*ino], error)).collect());
        let unreported = self.unreported.iter().map(|(inos, error)| save(inos.clone(), error)).collect();
        let sync_of_all = self.sync_of_all.clone().map(FsError::into);
        takeover::DeferredErrors { changes, syncs, sync_of_all, unreported }
    }

    pub fn restore(saved: takeover::DeferredErrors) -> Self {
        let load = |saved: InodeError| (saved.inos, FsError::from(saved.error.unwrap_or_default()));
        let mut restored = Self {
            sync_of_all: saved.sync_of_all.map(FsError::from),
            unreported: saved.unreported.into_iter().map(load).collect(),
            ..Self::default()
        };

        for (errors, saved) in [(&mut restored.changes, saved.changes), (&mut restored.syncs, saved.syncs)] {
            for (inos, error) in saved.into_iter().map(load) {
                for ino in inos {
                    errors.put(ino, error.clone());
                }
            }
        }
        restored
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the last error if any operation has failed since the failure count was `count`.
    pub fn since(&self, count: u64) -> FsResult<()> {
        into_result(self.last.clone().filter(|_| self.count != count))
    }
}

fn into_result(error: Option<FsError>) -> FsResult<()> {
    error.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ErrorCode;

    #[test]
    fn a_sync_reports_an_error_that_another_call_already_reported() {
        let mut deferred_errors = DeferredErrors::default();
        let before = deferred_errors.count();
        assert!(deferred_errors.since(before).is_ok() && deferred_errors.lets_change(3));
        deferred_errors.add(&[3, 4], &ErrorCode::ErrorNoSpace.into());
        assert!(
            deferred_errors.since(before).is_err() && deferred_errors.since(deferred_errors.count()).is_ok()
        );
        assert!(!deferred_errors.lets_change(3) && deferred_errors.lets_change(5));
        assert_eq!(
            [5, 3, 3].map(|ino| deferred_errors.report_to_mutation(ino).is_err()),
            [false, true, false]
        );

        let synced =
            [Some(3), Some(3), Some(4), None, None].map(|ino| deferred_errors.report_to_sync(ino).is_err());
        assert_eq!(synced, [true, false, true, true, false]);
        assert!(deferred_errors.report_to_mutation(4).is_ok(), "its sync has told");
    }

    #[test]
    fn a_snapshot_keeps_exactly_the_unreported_errors() {
        let mut old = DeferredErrors::default();
        old.add(&[3, 4], &ErrorCode::ErrorNoSpace.into());
        old.add(&[5], &ErrorCode::ErrorIo.into());
        assert!(old.report_to_mutation(3).is_err());
        let mut new = DeferredErrors::restore(old.snapshot());
        assert_eq!(new.snapshot(), old.snapshot());
        assert!(new.lets_change(3) && !new.lets_change(4));
        assert_eq!(new.report_to_sync(Some(3)), Err(ErrorCode::ErrorNoSpace.into()));
        assert_eq!(new.report_at_shutdown(), Err(ErrorCode::ErrorIo.into()));
        assert!(new.report_to_sync(None).is_err());
    }

    #[test]
    fn shutdown_reports_an_error_that_no_program_received() {
        let mut deferred_errors = DeferredErrors::default();
        let mut ends = |report: &dyn Fn(&mut DeferredErrors) -> FsResult<()>| {
            deferred_errors.add(&[3, 4], &ErrorCode::ErrorNoSpace.into());
            let reported = report(&mut deferred_errors).is_err();
            (reported, deferred_errors.report_at_shutdown().is_err())
        };
        assert_eq!(ends(&|_| Ok(())), (false, true));
        assert_eq!(
            ends(&|deferred_errors| deferred_errors.report_to_sync(Some(5))),
            (false, true),
            "of something else"
        );
        assert_eq!(ends(&|deferred_errors| deferred_errors.report_to_sync(Some(3))), (true, false));
        assert_eq!(ends(&|deferred_errors| deferred_errors.report_to_mutation(4)), (true, false));
        assert_eq!(ends(&|deferred_errors| deferred_errors.report_to_sync(None)), (true, false));
    }

    #[test]
    fn deferred_errors_are_bounded_and_the_latest_is_reported() {
        let mut deferred_errors = DeferredErrors::default();
        let most = INODES_MAX.get();
        // Failed creates in one directory after another.
        for ino in 0..2 * most as u64 {
            deferred_errors.add(&[1_000_000 + ino / 1000, ino], &ErrorCode::ErrorIo.into());
        }
        assert_eq!(
            (deferred_errors.changes.len(), deferred_errors.syncs.len(), deferred_errors.unreported.len()),
            (most, most, most)
        );

        let last = 1_000_000 + (2 * most as u64 - 1) / 1000;
        assert!(
            deferred_errors.report_to_sync(Some(last)).is_err()
                && deferred_errors.report_to_mutation(last - 1).is_err()
        );
    }
}
