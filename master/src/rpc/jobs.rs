//! The Jobs service: the status of the leader's background jobs.

use super::admin::AdminService;
use crate::leader::redirect_to_leader;
use dfs_proto::v1::{self, ListJobsReply, ListJobsRequest};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl v1::jobs_server::Jobs for AdminService {
    async fn list(&self, request: Request<ListJobsRequest>) -> Result<Response<ListJobsReply>, Status> {
        let ListJobsRequest { now_ms, proof } = request.into_inner();
        let term = self.verify_admin("list jobs", 0, now_ms, proof).await?;

        // The jobs of a deposed leader may look healthy.
        let leader = &term.leader;
        leader.master.confirm().await.map_err(|_| redirect_to_leader())?;

        Ok(Response::new(ListJobsReply {
            leader: leader.master.address.clone(),
            leading_ms: leader.now().saturating_sub(leader.elected).as_millis() as u64,
            jobs: self.supervisor.jobs().ok_or_else(redirect_to_leader)?,
        }))
    }
}
