//! The call behind a watch. It goes to the session's leader, with the session's credential.

use crate::session::Session;
use dfs_proto::v1::monitor_client::MonitorClient;
use dfs_proto::v1::{WatchPage, WatchRequest};
use dfs_transport::rpc::{Tuning, connect_master};
use tonic::{Status, Streaming};

impl Session {
    /// Makes one attempt, over a connection of its own: a watch that is not read must not hold up the session.
    pub(crate) async fn watch(&self, request: WatchRequest) -> Result<Streaming<WatchPage>, Status> {
        let leader = self.leader();
        let channel = connect_master(&self.shared.env, &leader, Tuning::default())
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;

        Ok(MonitorClient::new(channel).watch(request).await?.into_inner())
    }
}
