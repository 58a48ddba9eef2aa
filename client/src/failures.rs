//! The last failure of each inode's acknowledged changes. A deferred error goes to one caller, but every
//! descriptor that was open at the time must learn of it, as with `errseq_t` in Linux. No I/O.

use dfs_proto::{FsError, InodeNo};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};

const INODES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Orders failures and opens, so that an open takes no lock.
static SEQUENCE: AtomicU64 = AtomicU64::new(0);

#[derive(Debug)]
pub(crate) struct FailureLog(LruCache<InodeNo, (u64, FsError)>);

impl Default for FailureLog {
    fn default() -> Self {
        Self(LruCache::sparse(INODES_MAX))
    }
}

impl FailureLog {
    pub fn record(&mut self, ino: InodeNo, error: &FsError) {
        self.0.put(ino, (SEQUENCE.fetch_add(1, Ordering::SeqCst) + 1, error.clone()));
    }

    pub fn last(&self, ino: InodeNo) -> Option<(u64, FsError)> {
        self.0.peek(&ino).cloned()
    }
}

/// The failures that a descriptor has seen. A new one has seen all so far. See
/// [`crate::HandleErrors`].
#[derive(Debug)]
pub(crate) struct FailureCursor(AtomicU64);

impl Default for FailureCursor {
    fn default() -> Self {
        Self(AtomicU64::new(SEQUENCE.load(Ordering::SeqCst)))
    }
}

impl FailureCursor {
    /// Returns the inode's last failure, unless it was already seen.
    pub(crate) fn advance(&self, last: impl FnOnce() -> Option<(u64, FsError)>) -> Option<FsError> {
        if self.0.load(Ordering::SeqCst) == SEQUENCE.load(Ordering::SeqCst) {
            return None;
        }
        let (number, error) = last()?;
        (self.0.fetch_max(number, Ordering::SeqCst) < number).then_some(error)
    }
}
