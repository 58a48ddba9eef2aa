//! Reads the cluster's overview.

use crate::v1::{DrainProgress, NodeStatus, OverviewReply, SessionStatus};
use std::collections::BTreeMap;

fn known(releases: &BTreeMap<u64, String>, id: u64) -> Option<&str> {
    releases.get(&id).map(String::as_str).filter(|release| !release.is_empty())
}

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

    /// None: it is unknown.
    #[must_use]
    pub fn master_release(&self, id: u64) -> Option<&str> {
        known(&self.releases.as_ref()?.masters, id)
    }

    /// None: it is unknown.
    #[must_use]
    pub fn node_release(&self, node: u64) -> Option<&str> {
        known(&self.releases.as_ref()?.nodes, node)
    }

    /// None: it is unknown.
    #[must_use]
    pub fn client_release(&self, session: u64) -> Option<&str> {
        known(&self.releases.as_ref()?.sessions, session)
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
