//! Lease table snapshots, for the takeover of a session by another process.

use super::{HeldLease, Kind, LeaseTerm, Leases, Seen};
use dfs_proto::{InodeNo, takeover};
use std::sync::atomic::Ordering;

impl Leases {
    /// All leases that cover caches. None: one is being returned, so an invalidation of the kernel's caches may be half done.
    pub(crate) fn snapshot(&self) -> Option<takeover::Leases> {
        let deadline_ms = self.deadline.load(Ordering::SeqCst);
        let mut saved = takeover::Leases { deadline_ms, ..takeover::Leases::default() };
        for shard in &self.shards {
            for (ino, held) in shard.lock().iter().rev() {
                if held.returning_to.is_some() || held.deferred_recall.is_some() {
                    return None;
                }
                if !held.is_partial {
                    saved.inos.push(ino.get());
                    saved.versions.push(held.version);
                }
            }
        }
        Some(saved)
    }

    /// Adds the leases of a snapshot as read leases. These cover the kernel's caches, and nothing is
    /// buffered.
    pub(crate) fn restore(&self, saved: &takeover::Leases) {
        self.deadline.store(saved.deadline_ms, Ordering::SeqCst);
        for (ino, version) in saved.inos.iter().copied().map(InodeNo).zip(&saved.versions) {
            let term = LeaseTerm(self.next_term.fetch_add(1, Ordering::Relaxed));
            let lease = HeldLease::new(Kind::Read, 0, Seen { stream: 0, clock: 0 }, term);
            self.shard(ino).put(ino, HeldLease { version: *version, ..lease });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::testing::{SEEN, leases};

    #[test]
    fn a_snapshot_waits_for_returns_and_restores_read_leases() {
        let old = leases().0;
        let new = leases().0;
        let ino = InodeNo(7);
        old.granted(ino, Kind::Write, 1, SEEN);
        old.advance_version(ino, 5);
        let saved = old.snapshot().expect("nothing is being returned");
        new.restore(&saved);
        assert_eq!(new.kind(ino), Some(Kind::Read));
        assert_eq!(new.snapshot(), Some(saved));
        assert_eq!(old.recalled(ino, 1, None), Ok(Kind::Write));
        assert_eq!(old.snapshot(), None);
    }
}
