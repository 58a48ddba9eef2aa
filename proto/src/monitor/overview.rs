//! Reads the cluster's overview.

use crate::v1::{DrainProgress, NodeStatus, OverviewReply, SessionStatus};

impl OverviewReply {
    /// The chunk daemons of the status.
    #[must_use]
    pub fn nodes(&self) -> &[NodeStatus] {
        self.status.as_ref().map_or(&[], |status| &status.nodes)
    }

    /// The seconds that are left of a chunk daemon's maintenance.
    #[must_use]
    pub fn maintenance_s(&self, node: u64) -> Option<u64> {
        self.maintenance.iter().find(|window| window.node == node).map(|window| window.seconds_left)
    }

    /// None: the chunk daemon is not draining.
    #[must_use]
    pub fn drain_of(&self, node: u64) -> Option<&DrainProgress> {
        self.drains.iter().find(|drain| drain.node == node)
    }

    /// Whether a session of the status is dormant.
    #[must_use]
    pub fn is_dormant(&self, session: &SessionStatus) -> bool {
        self.dormant_sessions.binary_search(&session.session).is_ok()
    }
}
