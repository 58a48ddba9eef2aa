//! Leadership: the state common to all of the leader's subsystems, the supervisor of background jobs, and the
//! jobs that concern the masters themselves.
//!
//! Only the leader serves. Its in-memory state belongs to one term and is discarded with it. Streams end with
//! their term, and their peers look for the next leader.

pub(crate) mod audit_settings;
pub(crate) mod authority;
pub(crate) mod clock_skew;
pub(crate) mod context;
pub(crate) mod keyring;
pub(crate) mod membership;
pub(crate) mod refusals;
pub(crate) mod signatures;
pub(crate) mod state;
pub(crate) mod supervisor;
pub(crate) mod upgrade;

use dfs_proto::FsError;
use dfs_proto::v1::{self, ErrorCode};
use tonic::Status;

/// This master does not lead, or cannot confirm that it does. The peer must find the leader and retry.
#[derive(Clone, Debug, Default)]
pub struct NotLeading {
    pub leader: String,
}

impl NotLeading {
    pub fn failure(&self) -> v1::Failure {
        let text = if self.leader.is_empty() {
            "this master does not lead, and no leader is known".to_owned()
        } else {
            format!("this master does not lead: ask {}", self.leader)
        };
        FsError::new(ErrorCode::ErrorNotLeader, text).into()
    }
}

/// A failure of the state store, for the log and for the peer.
pub(super) fn store_failed(what: &str, error: &std::io::Error) -> FsError {
    tracing::error!(%error, "{what}");
    FsError::new(ErrorCode::ErrorIo, format!("{what}: {error}"))
}

/// The status that makes an operator's tool find the leader and retry.
pub fn redirect_to_leader() -> Status {
    Status::unavailable("this master is no longer the leader")
}
