//! The Limits service: sets and lists the rate limits that the servers apply.

use crate::leader::supervisor::Supervisor;
use crate::leader::{redirect_to_leader, store_failed};
use crate::rpc::admin::AdminService;
use crate::rpc::gate;
use crate::subsystems::Subsystems;
use dfs_proto::v1::limits_server::{Limits, LimitsServer};
use dfs_proto::v1::{ChangeLimitRequest, LimitList, ListLimitsRequest};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub fn service(supervisor: &Arc<Supervisor<Subsystems>>) -> LimitsServer<AdminService> {
    LimitsServer::new(AdminService::new(Arc::clone(supervisor)))
}

#[tonic::async_trait]
impl Limits for AdminService {
    async fn list(&self, _: Request<ListLimitsRequest>) -> Result<Response<LimitList>, Status> {
        let term = gate::term(&self.supervisor).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;
        Ok(Response::new(LimitList { limits: term.access.limits()? }))
    }

    async fn change(&self, request: Request<ChangeLimitRequest>) -> Result<Response<LimitList>, Status> {
        let request = request.into_inner();
        let term = self.authorize_admin(&request.purpose(), 0, request.now_ms, request.proof.clone()).await?;
        let limit = term.access.change_limit(&request).await?;

        // The next tick of the monitor would be later than the caller's next write.
        if let Err(error) = term.monitor.refresh() {
            store_failed("reading the limits", &error);
        }
        Ok(Response::new(LimitList { limits: Vec::from_iter(limit) }))
    }
}
