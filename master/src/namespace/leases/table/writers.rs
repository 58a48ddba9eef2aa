//! Surveys of the lease table for write barriers: where sessions may buffer changes.

use super::{Clock, Kind, LeaseTable, SEALING};
use dfs_proto::{InodeNo, SessionId};

impl LeaseTable {
    /// All inodes under write leases.
    #[must_use]
    pub fn write_leased(&self) -> Vec<InodeNo> {
        let leased = self.nodes.iter().filter(|(_, node)| node.leases.has_writer());
        let mut inos: Vec<InodeNo> = leased.map(|(ino, _)| *ino).collect();
        inos.sort_unstable();
        inos
    }

    /// Those of one session.
    #[must_use]
    pub fn write_leased_by(&self, session: SessionId) -> Vec<InodeNo> {
        self.of(session).filter(|ino| self.held(session, *ino) == Some(Kind::Write)).collect()
    }

    /// The sessions that may hold write leases, by their hints.
    pub fn possible_writers(&self) -> impl Iterator<Item = SessionId> {
        self.holders.iter().filter(|(_, holder)| !holder.notes.write.is_empty()).map(|(session, _)| *session)
    }

    /// Whether no change has ended since then, none is in progress besides the caller's `own_claims`, and no
    /// seal will make one.
    #[must_use]
    pub fn is_idle_since(&self, since: Clock, own_claims: usize) -> bool {
        self.clock() == since && self.claims.len() == own_claims && self.count(SEALING) == 0
    }
}
