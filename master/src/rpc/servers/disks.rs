//! The Disks service: lists the chunk daemons' disks, and passes a change on to the daemon.

use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::OrderError;
use crate::leader::redirect_to_leader;
use crate::leader::supervisor::Supervisor;
use crate::rpc::admin::AdminService;
use crate::rpc::gate;
use crate::subsystems::Subsystems;
use dfs_proto::NodeId;
use dfs_proto::v1::disks_server::{Disks, DisksServer};
use dfs_proto::v1::{
    ChangeDiskReply, ChangeDiskRequest, DirState, DiskChange, DiskOrder, ListDisksReply, ListDisksRequest,
    order,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

/// How long the daemon may take for a change, and then to report it.
const ORDER_WAIT: Duration = Duration::from_secs(5);
const REPORT_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn service(supervisor: &Arc<Supervisor<Subsystems>>) -> DisksServer<AdminService> {
    DisksServer::new(AdminService::new(Arc::clone(supervisor)))
}

#[tonic::async_trait]
impl Disks for AdminService {
    async fn list(&self, _: Request<ListDisksRequest>) -> Result<Response<ListDisksReply>, Status> {
        let term = gate::term(&self.supervisor).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;
        Ok(Response::new(ListDisksReply { disks: term.chunks.nodes.disks() }))
    }

    async fn change(&self, request: Request<ChangeDiskRequest>) -> Result<Response<ChangeDiskReply>, Status> {
        let request = request.into_inner();
        let term = self.authorize_admin(&request.purpose(), 0, request.now_ms, request.proof.clone()).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;

        let manager = &term.chunks;
        let node = NodeId(request.node);
        let refusal = |cause: &str| {
            Status::failed_precondition(format!("disk {:016x}:{}: {cause}", request.node, request.path))
        };

        let has_failed = manager.nodes.disk(node, &request.path).is_some_and(|dir| dir.failed);
        if request.change() == DiskChange::Remove
            && has_failed
            && !request.force
            && is_repair_pending(manager, node)
        {
            return Err(refusal(
                "not all its replicas have been replaced: see `dfs health`, or give them up with --force",
            ));
        }

        let op = order::Op::Disk(DiskOrder {
            path: request.path.clone(),
            change: request.change,
            has_failed,
            class: request.class,
        });
        match manager.nodes.order(term.leader.number, node, &op, Instant::now() + ORDER_WAIT).await {
            Ok(_) => {}
            Err(OrderError::Refused(error)) => return Err(refusal(&error.message)),
            Err(error) => return Err(refusal(&format!("{error}: see `dfs disk ls` before you try again"))),
        }

        // The caller's next list should show it.
        let deadline = Instant::now() + REPORT_WAIT;
        while !shows(manager.nodes.disk(node, &request.path), &request) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(Response::new(ChangeDiskReply {}))
    }
}

/// Whether a daemon has damaged or missing replicas, or that is not known yet.
fn is_repair_pending(manager: &ChunkManager, node: NodeId) -> bool {
    let is_examined = manager.scanner.summary().partial.is_none();
    let has_reported = manager.nodes.confirmed_since(Duration::ZERO).contains(&node);
    // The loss of an unsealed replica is no fault, and shows in a seal that waits.
    let is_checked = !manager.tasks.has_checks_of(node) && manager.tasks.parked() == 0;
    !is_examined || !has_reported || !is_checked || manager.repairs.faults_by_node().contains_key(&node)
}

fn shows(dir: Option<DirState>, request: &ChangeDiskRequest) -> bool {
    let change = request.change();
    match dir {
        Some(dir) if change == DiskChange::SetClass => dir.class == request.class,
        Some(dir) => change != DiskChange::Remove && dir.draining == (change == DiskChange::Drain),
        None => change == DiskChange::Remove,
    }
}
