//! The Maintenance service: planned stops of masters and chunk daemons.

pub mod disks;
pub mod limits;
pub(super) mod report;

use super::admin::AdminService;
use super::gate;
use crate::chunks::maintenance::{self, stop_check};
use crate::leader::context::MasterContext;
use crate::leader::supervisor::Supervisor;
use crate::leader::{LeaderError, redirect_to_leader, upgrade};
use crate::subsystems::Subsystems;
use dfs_proto::NodeId;
use dfs_proto::limits::MAINTENANCE_MAX_S;
use dfs_proto::v1::maintenance_server::{Maintenance, MaintenanceServer};
use dfs_proto::v1::{CheckStopReply, CheckStopRequest, SetMaintenanceReply, SetMaintenanceRequest};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub fn maintenance_service(supervisor: &Arc<Supervisor<Subsystems>>) -> MaintenanceServer<AdminService> {
    MaintenanceServer::new(AdminService::new(Arc::clone(supervisor)))
}

#[tonic::async_trait]
impl Maintenance for AdminService {
    async fn set(
        &self,
        request: Request<SetMaintenanceRequest>,
    ) -> Result<Response<SetMaintenanceReply>, Status> {
        let SetMaintenanceRequest { node, seconds, now_ms, proof } = request.into_inner();
        let purpose = format!("maintenance of node {node:016x} for {seconds} s");
        let term = self.authorize_admin(&purpose, 0, now_ms, proof).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;

        if seconds > MAINTENANCE_MAX_S {
            return Err(Status::invalid_argument(format!("maintenance lasts at most {MAINTENANCE_MAX_S} s")));
        }
        let daemon = term.chunks.daemons().into_iter().find(|daemon| daemon.node == node);
        let daemon =
            daemon.ok_or_else(|| Status::not_found(format!("there is no chunk daemon {node:016x}")))?;
        if daemon.draining && seconds > 0 {
            return Err(Status::failed_precondition(format!(
                "chunk daemon {node:016x} is draining, so its chunks are being moved: undrain it first"
            )));
        }

        maintenance::set(&term.chunks, NodeId(node), seconds).await?;
        Ok(Response::new(SetMaintenanceReply { survives_elections: true }))
    }

    async fn check_stop(
        &self,
        request: Request<CheckStopRequest>,
    ) -> Result<Response<CheckStopReply>, Status> {
        let CheckStopRequest { nodes, masters } = request.into_inner();
        let term = gate::term(&self.supervisor).await?;
        let master = &term.leader.master;

        let mut reply = CheckStopReply::default();
        if !nodes.is_empty() {
            let nodes = nodes.into_iter().map(NodeId).collect();
            stop_check::check(&term.chunks, &nodes, &mut reply).await.map_err(LeaderError::from)?;
        }
        if !masters.is_empty() {
            reply.obstacles.extend(majority_obstacles(master, &masters).await);
            reply.obstacles.extend(upgrade::key_warnings_of(master, &masters).await);
        }

        master.confirm().await.map_err(|_| redirect_to_leader())?;
        Ok(Response::new(reply))
    }
}

/// Why the other masters would have no majority; empty if they would.
async fn majority_obstacles(master: &MasterContext, stopping: &[u64]) -> Vec<String> {
    let current = master.node.current_masters().await;
    let mut voters = master.node.status().members;
    voters.retain(|member| member.voter);

    let needed = voters.len() / 2 + 1;
    let others = voters.iter().filter(|voter| !stopping.contains(&voter.id));
    let (left, absent): (Vec<_>, Vec<_>) = others.partition(|voter| current.contains(&voter.id));
    if left.len() >= needed {
        return Vec::new();
    }

    let verdict =
        format!("a majority needs {needed} of {} masters, and {} would be left", voters.len(), left.len());
    let causes =
        absent.iter().map(|voter| format!("master {} at {} is down or catching up", voter.id, voter.address));
    std::iter::once(verdict).chain(causes).collect()
}
