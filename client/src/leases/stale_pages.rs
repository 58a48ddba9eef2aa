//! The files of which the kernel may still have pages from a lease that has been lost.
//!
//! A mapping may have changed those pages, and the kernel writes them back as it drops them. By then other clients
//! may have written the file, so such a write-back must be checked (`vfs/recovery/stale_pages.rs`).

use super::{HeldLease, LeaseTerm, Leases};
use dfs_proto::InodeNo;
use parking_lot::Mutex;
use std::collections::HashMap;
use tokio::sync::Notify;

#[derive(Clone, Copy)]
struct Stale {
    /// How many invalidations have yet to end.
    invalidations: u32,
    /// The file's version at the loss.
    version: u64,
    /// No other client has changed the file between the loss and this lease.
    trusted_in: Option<LeaseTerm>,
}

#[derive(Default)]
pub(super) struct StalePages {
    /// Locked after a shard.
    files: Mutex<HashMap<InodeNo, Stale>>,
    dropped: Notify,
}

impl StalePages {
    /// The lease may be lost before an invalidation that begins now has ended.
    pub fn expect(&self, ino: InodeNo, held: &HeldLease) {
        let new = Stale { invalidations: 0, version: held.version, trusted_in: Some(held.term) };
        self.files.lock().entry(ino).or_insert(new).invalidations += 1;
    }

    pub fn lose(&self, ino: InodeNo, held: &HeldLease) {
        if let Some(stale) = self.files.lock().get_mut(&ino)
            && stale.trusted_in.take() == Some(held.term)
        {
            stale.version = held.version;
        }
    }

    pub fn need_check(&self, ino: InodeNo, term: LeaseTerm) -> bool {
        self.files.lock().get(&ino).is_some_and(|stale| stale.trusted_in != Some(term))
    }
}

impl Leases {
    /// For a lease that is about to be lost. [`Leases::stale_pages_dropped`] must follow.
    pub(crate) fn expect_stale_pages(&self, ino: InodeNo) -> bool {
        self.shard(ino).peek(&ino).inspect(|held| self.stale_pages.expect(ino, held)).is_some()
    }

    /// An invalidation has ended. Returns whether it was the last one.
    pub(crate) fn stale_pages_dropped(&self, ino: InodeNo) -> bool {
        let mut files = self.stale_pages.files.lock();
        let Some(stale) = files.get_mut(&ino) else { return true };
        stale.invalidations -= 1;
        if stale.invalidations > 0 {
            return false;
        }

        files.remove(&ino);
        self.stale_pages.dropped.notify_waiters();
        true
    }

    /// The version of a file with stale pages when its lease was lost.
    pub(crate) fn stale_version(&self, ino: InodeNo) -> Option<u64> {
        self.stale_pages.files.lock().get(&ino).map(|stale| stale.version)
    }

    pub(crate) async fn until_no_stale_pages(&self, ino: InodeNo) {
        loop {
            let dropped = self.stale_pages.dropped.notified();
            if self.stale_version(ino).is_none() {
                return;
            }
            dropped.await;
        }
    }

    /// The file was found unchanged since its last loss, under the lease of `term`.
    pub(crate) fn trust_pages(&self, ino: InodeNo, term: LeaseTerm) {
        // A second invalidation shows that some pages may be from an earlier loss.
        if let Some(stale) =
            self.stale_pages.files.lock().get_mut(&ino).filter(|stale| stale.invalidations == 1)
        {
            stale.trusted_in = Some(term);
        }
    }

    /// The lease under which a write-back must be checked first, if there is one.
    pub(crate) fn term_to_check(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.tenure(ino).filter(|term| self.stale_pages.need_check(ino, *term))
    }
}

#[cfg(test)]
mod tests {
    use crate::leases::Kind;
    use crate::leases::testing::{SEEN, leases};
    use dfs_proto::InodeNo;

    const INO: InodeNo = InodeNo(7);

    #[test]
    fn a_write_back_after_a_loss_needs_a_check_until_the_file_is_found_unchanged() {
        let leases = leases().0;
        leases.granted(INO, Kind::Write, 1, SEEN);
        leases.advance_version(INO, 5);
        leases.end();
        leases.settle_lost(INO, 5);

        leases.granted(INO, Kind::Write, 2, SEEN);
        assert_eq!((leases.keeping(INO, || ()), leases.stale_version(INO)), (None, Some(5)));
        leases.trust_pages(INO, leases.term_to_check(INO).expect("a lease"));
        assert_eq!(leases.keeping(INO, || ()), Some(()));

        leases.advance_version(INO, 6);
        leases.end();
        assert!(!leases.stale_pages_dropped(INO) && leases.stale_version(INO) == Some(6));
        assert!(leases.stale_pages_dropped(INO) && leases.stale_version(INO).is_none());
    }
}
