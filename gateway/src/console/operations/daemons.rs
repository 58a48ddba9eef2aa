//! Chunk daemons: their state, draining and maintenance.

use crate::console::messages::{Form, Json, Reply};
use crate::console::request::{Seconds, request};
use crate::console::user::User;
use crate::http::{Failure, Field};
use dfs_client::v1;
use dfs_client::v1::change_node_request::Change;
use dfs_proto::limits::MAINTENANCE_MAX_S;
use dfs_proto::monitor::status::is_drained;
use schemars::JsonSchema;
use serde::Serialize;

/// A chunk daemon. Sizes are in bytes.
#[derive(Serialize, JsonSchema)]
pub struct Daemon {
    /// In hexadecimal. A JavaScript number would lose some of its 64 bits.
    id: String,
    address: String,
    host: String,
    /// `up`, `suspect` or `dead`.
    state: String,
    draining: bool,
    /// Its drain is known to be complete.
    drained: bool,
    /// The seconds that are left of its maintenance.
    maintenance: Option<u64>,
    chunks: u64,
    used: u64,
    free: u64,
}

impl Daemon {
    pub fn new(node: v1::NodeStatus, overview: &v1::OverviewReply) -> Self {
        let drained = is_drained(&node, overview);
        Self {
            id: format!("{:016x}", node.node),
            address: node.address,
            host: node.host,
            state: node.state,
            draining: node.draining,
            drained,
            maintenance: overview.maintenance_s(node.node),
            chunks: node.chunks,
            used: node.used_bytes,
            free: node.free_bytes,
        }
    }
}

request! {
    pub struct DaemonRequest {
        /// The chunk daemon's id, in hexadecimal.
        id: String,
    }
}

pub(super) fn parse_id(id: &str) -> Result<u64, Failure> {
    u64::from_str_radix(id, 16).map_err(|_| Failure::bad_request("id: expected a chunk daemon's number"))
}

request! {
    pub struct DrainRequest {
        /// The chunk daemon's id, in hexadecimal.
        id: String,
        /// Also if that lowers the write quorum of the cluster or of a file.
        force: bool,
    }
}

pub async fn drain(user: User, Form(request): Form<DrainRequest>) -> Reply {
    let node = parse_id(&request.id)?;
    let admin = user.admin()?;
    if request.force {
        admin.force_node_change(node, Change::Drain).await?;
    } else {
        admin.change_node(node, Change::Drain).await?;
    }
    Ok(Json(()))
}

pub async fn undrain(user: User, Form(request): Form<DaemonRequest>) -> Reply {
    let node = parse_id(&request.id)?;
    user.admin()?.change_node(node, Change::Undrain).await?;
    Ok(Json(()))
}

/// It reserves nothing.
#[derive(Serialize, JsonSchema)]
pub struct StopVerdict {
    /// Empty: the daemon can be stopped.
    obstacles: Vec<String>,
    /// Risks that waiting would not remove.
    notes: Vec<String>,
}

pub async fn check_stop(user: User, Form(request): Form<DaemonRequest>) -> Reply<StopVerdict> {
    let admin = user.admin()?;
    let question = v1::CheckStopRequest { nodes: vec![parse_id(&request.id)?], masters: Vec::new() };
    let v1::CheckStopReply { obstacles, notes } = admin.ask(question).await?;
    Ok(Json(StopVerdict { obstacles, notes }))
}

request! {
    pub struct MaintenanceRequest {
        /// The chunk daemon's id, in hexadecimal.
        id: String,
        /// From now, such as `30m`; at most `24h`.
        duration: Field<Seconds>,
    }
}

#[derive(Serialize, JsonSchema)]
pub struct MaintenanceBegun {
    /// Whether the next leader knows of it.
    survives_elections: bool,
}

pub async fn begin_maintenance(
    user: User,
    Form(request): Form<MaintenanceRequest>,
) -> Reply<MaintenanceBegun> {
    let admin = user.admin()?;
    let node = parse_id(&request.id)?;
    let Some(Seconds(seconds @ 1..=MAINTENANCE_MAX_S)) = request.duration? else {
        return Err(Failure::bad_request("duration: expected a time between 1s and 24h, such as 30m"));
    };

    let reply = admin.ask(v1::SetMaintenanceRequest { node, seconds, ..Default::default() }).await?;
    Ok(Json(MaintenanceBegun { survives_elections: reply.survives_elections }))
}

pub async fn end_maintenance(user: User, Form(request): Form<DaemonRequest>) -> Reply {
    let admin = user.admin()?;
    let node = parse_id(&request.id)?;
    admin.ask(v1::SetMaintenanceRequest { node, seconds: 0, ..Default::default() }).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_is_found_by_the_id_that_was_sent() {
        let node = v1::NodeStatus { node: u64::MAX - 1, ..Default::default() };
        let sent = Daemon::new(node, &v1::OverviewReply::default());
        assert_eq!(parse_id(&sent.id).unwrap(), u64::MAX - 1);
    }
}
