//! Lease hint expiry: finds hints for buckets in which the session no longer holds such a lease.
//!
//! Without it, a session that has touched many files would block nearly every inode after an election, until
//! it reclaims or expires.
//!
//! ```text
//!                           nothing is held there             a lease is wanted there
//!  the leader knows:  noted ─────────────────────▶ not noted ─────────────────────────────────▶ noted: grants
//!  the log has:       noted ──────────────────────────▶ forgotten ───────────────────▶ noted ───┘
//! ```
//!
//! The log's hints always cover the leases. The leader drops a hint before the log does, and grants no lease
//! in the bucket until a later command has logged the hint again. `hint_writer.rs` has one such command in
//! flight at a time.
//!
//! Only inodes that a session creates under its reserved numbers are leased without a check of the hints. The
//! log keeps a bucket's hints while the session has a number left in it (`state/ops/session.rs`). While a
//! session's hints are being removed, its creates wait (`grant_for_create` in `namespace/mutations/mod.rs`).
//! Otherwise it could use a bucket's last number between the scan and the command, and lose the hint.

use super::{Kind, LeaseHints, LeaseTable, SEALING};
use crate::state::lease_hints::bucket_of;
use dfs_proto::{InodeNo, SessionId};

/// The most hints that one command removes. The session's next scan finds the rest.
const FORGOTTEN_AT_ONCE: usize = 1024;

/// The position of the scan in a session's leases.
#[derive(Clone, Debug)]
pub(super) struct HintScan {
    session: SessionId,
    next: InodeNo,
    /// The buckets in which it holds leases: those before `next`, and all granted since the scan began.
    seen: LeaseHints,
}

impl HintScan {
    fn at(session: SessionId) -> Self {
        Self { session, next: InodeNo(0), seen: LeaseHints::default() }
    }

    /// A session holds a lease.
    pub fn saw(&mut self, session: SessionId, kind: Kind, ino: InodeNo) {
        if session == self.session {
            self.seen.add(kind, bucket_of(ino));
        }
    }
}

impl LeaseHints {
    /// The hints that cover no lease in `seen`. A write hint is kept if it is the only cover for read leases.
    fn beyond(&self, seen: &Self) -> Vec<(Kind, u32)> {
        let reads = |bucket: u32| seen.read.has(bucket);
        let writes = |bucket: u32| seen.write.has(bucket);
        let to_write = self.write.all().filter(|at| !writes(*at) && (!reads(*at) || self.read.has(*at)));
        let to_read = self.read.all().filter(|at| !writes(*at) && !reads(*at));
        let all = to_write.map(|at| (Kind::Write, at)).chain(to_read.map(|at| (Kind::Read, at)));
        all.take(FORGOTTEN_AT_ONCE).collect()
    }
}

impl LeaseTable {
    /// Scans at most `most` more leases. Returns hints of one session that the log must now remove; no lease
    /// is granted in their buckets until [`Self::record_hint`]. None: all sessions have been scanned, and the
    /// next call starts over.
    #[must_use]
    pub fn take_unused(&mut self, most: usize) -> Option<Vec<(SessionId, Kind, u32)>> {
        let before = self.look.take();
        let from = before.as_ref().map_or(SessionId(0), |look| look.session);
        let (session, holder) = self.holders.range(from..SEALING).next()?;
        let session = *session;
        let mut look = before.filter(|look| look.session == session).unwrap_or_else(|| HintScan::at(session));
        let mut looked = 0;

        for ino in holder.inos.range(look.next..).take(most) {
            look.saw(session, self.held(session, *ino).unwrap_or(Kind::Read), *ino);
            look.next = InodeNo(ino.get().saturating_add(1));
            looked += 1;
        }

        if looked == most {
            self.look = Some(look);
            return Some(Vec::new());
        }

        let unused = holder.notes.beyond(&look.seen);
        self.look = Some(HintScan::at(SessionId(session.get() + 1)));
        let holder = self.holders.get_mut(&session)?;
        for (kind, bucket) in &unused {
            holder.notes.remove(*kind, *bucket);
        }
        Some(unused.into_iter().map(|(kind, bucket)| (session, kind, bucket)).collect())
    }
}
