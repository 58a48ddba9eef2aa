//! Builds and reads the cluster's overview.

use crate::v1::{OverviewReply, SessionStatus, StatusReply};

impl From<StatusReply> for OverviewReply {
    /// All that a leader before 0.3.0 reports.
    fn from(status: StatusReply) -> Self {
        Self { status: Some(status), ..Self::default() }
    }
}

impl OverviewReply {
    /// Whether a session of the status is dormant.
    #[must_use]
    pub fn is_dormant(&self, session: &SessionStatus) -> bool {
        self.dormant_sessions.binary_search(&session.session).is_ok()
    }
}
