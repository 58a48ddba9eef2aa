//! The gRPC services for clients, chunk daemons and operators. Each decodes a request, calls a subsystem of
//! the current term, and encodes the response.

mod admin;
mod backups;
mod control;
pub mod gate;
mod identities;
mod jobs;
mod keys;
mod metrics;
pub mod monitor;
mod overview;
pub mod servers;
mod session;
mod session_stream;
mod sharing;
pub mod status;
mod storage;

use crate::leader::context::MasterContext;
use crate::leader::supervisor::Supervisor;
use crate::subsystems::Subsystems;
use dfs_proto::{FsError, FsResult, v1};
use dfs_transport::rpc::IdentifiedPeer;
use std::sync::Arc;
use std::time::Duration;

/// How long a peer may take to introduce itself.
const HELLO_WAIT: Duration = Duration::from_secs(10);

/// The identity of a client or chunk daemon that says hello. A refusal is only temporary: the gate gives the
/// final answer when the peer retries.
fn identify(master: &MasterContext, peer: &IdentifiedPeer) -> FsResult<Option<v1::IdentityRow>> {
    gate::identity(master, peer)
        .map_err(|status| FsError::new(v1::ErrorCode::ErrorUnavailable, status.message()))
}

/// The service for clients.
pub fn session_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::session_server::SessionServer<session::SessionService> {
    v1::session_server::SessionServer::new(session::SessionService::new(Arc::clone(supervisor)))
        .max_decoding_message_size(dfs_proto::limits::SESSION_MESSAGE_MAX)
        .max_encoding_message_size(dfs_proto::limits::MESSAGE_MAX)
}

/// The service for chunk daemons.
pub fn control_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::control_server::ControlServer<control::ControlService> {
    v1::control_server::ControlServer::new(control::ControlService::new(Arc::clone(supervisor)))
        .max_decoding_message_size(dfs_proto::limits::MESSAGE_MAX)
        .max_encoding_message_size(dfs_proto::limits::MESSAGE_MAX)
}

/// The service for operators.
pub fn admin_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::admin_server::AdminServer<admin::AdminService> {
    v1::admin_server::AdminServer::new(admin::AdminService::new(Arc::clone(supervisor)))
}

/// The service for identities and credentials.
pub fn identities_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::identities_server::IdentitiesServer<identities::IdentitiesService> {
    v1::identities_server::IdentitiesServer::new(identities::IdentitiesService(Arc::clone(supervisor)))
}

/// The service for an identity's own links and keys.
pub fn sharing_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::sharing_server::SharingServer<sharing::SharingService> {
    v1::sharing_server::SharingServer::new(sharing::SharingService(Arc::clone(supervisor)))
}

/// The service for `dfs backup now` and `dfs backup verify`.
pub fn backups_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::backups_server::BackupsServer<admin::AdminService> {
    v1::backups_server::BackupsServer::new(admin::AdminService::new(Arc::clone(supervisor)))
}

/// The service for `dfs top`, `dfs audit` and `dfs alerts`.
pub fn monitor_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::monitor_server::MonitorServer<admin::AdminService> {
    v1::monitor_server::MonitorServer::new(admin::AdminService::new(Arc::clone(supervisor)))
}

/// The service for `dfs jobs`.
pub fn jobs_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::jobs_server::JobsServer<admin::AdminService> {
    v1::jobs_server::JobsServer::new(admin::AdminService::new(Arc::clone(supervisor)))
}

/// The service for `dfs status` and the console.
pub fn overview_service(
    supervisor: &Arc<Supervisor<Subsystems>>,
) -> v1::overview_server::OverviewServer<admin::AdminService> {
    v1::overview_server::OverviewServer::new(admin::AdminService::new(Arc::clone(supervisor)))
}
