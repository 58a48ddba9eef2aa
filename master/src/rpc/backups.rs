//! The Backups service, and the metrics of automatic backups.

use super::admin::AdminService;
use crate::backup::automatic::{run, status};
use crate::backup::verify;
use crate::leader::{LeaderError, LeaderResult, redirect_to_leader};
use crate::subsystems::Subsystems;
use dfs_proto::v1::{self, AutomaticBackupStatus, TakeBackupRequest, VerifyBackupReply, VerifyBackupRequest};
use dfs_telemetry::Scrape;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

type LateReply<T> = ReceiverStream<Result<T, Status>>;

/// Runs the work until it or the term ends. A caller that disconnects does not leave it half done.
fn reply_later<T: Send + 'static>(
    term: &Subsystems,
    work: impl Future<Output = LeaderResult<T>> + Send + 'static,
) -> Response<LateReply<T>> {
    let mut ended = term.leader.ended();
    let (reply, outgoing) = mpsc::channel(1);
    tokio::spawn(async move {
        let result = tokio::select! {
            biased;
            _ = ended.wait_for(|ended| *ended) => Err(redirect_to_leader()),
            result = work => result.map_err(Status::from),
        };
        drop(reply.try_send(result));
    });
    Response::new(ReceiverStream::new(outgoing))
}

#[tonic::async_trait]
impl v1::backups_server::Backups for AdminService {
    type TakeStream = LateReply<AutomaticBackupStatus>;
    type VerifyStream = LateReply<VerifyBackupReply>;

    async fn take(&self, request: Request<TakeBackupRequest>) -> Result<Response<Self::TakeStream>, Status> {
        let TakeBackupRequest { now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("take backup", 0, now_ms, proof).await?;

        let backups = Arc::clone(&term.backups);
        Ok(reply_later(&term, async move { run::take_now(&backups).await }))
    }

    async fn verify(
        &self,
        request: Request<Streaming<VerifyBackupRequest>>,
    ) -> Result<Response<Self::VerifyStream>, Status> {
        let mut parts = request.into_inner();
        let VerifyBackupRequest { now_ms, proof, file_bytes, .. } =
            verify::next_part(&mut parts).await.map_err(LeaderError::from)?;
        let term = self.verify_admin("verify backup", 0, now_ms, proof).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;

        let backups = Arc::clone(&term.backups);
        Ok(reply_later(&term, async move { Ok(verify::run(&backups, file_bytes, parts).await?) }))
    }
}

pub(super) fn scrape(scrape: &mut Scrape, term: &Subsystems) {
    let Ok(mut status) = status::collect(&term.chunks) else { return };
    let newest = status.backups.pop().unwrap_or_default();

    scrape.gauge(
        "cluster_backup_overdue",
        "Whether the metadata lacks a recent, usable backup",
        u64::from(!status.warning.is_empty()),
    );
    scrape.gauge(
        "cluster_backup_timestamp_seconds",
        "When the newest automatic backup was taken; 0: there is none",
        newest.taken_ms / 1000,
    );
    scrape.gauge(
        "cluster_backup_copies",
        "Live chunk daemons with a copy of the newest automatic backup",
        newest.daemons.len() as u64,
    );
    scrape.gauge(
        "cluster_backup_reclaimable_bytes",
        "Space that only automatic backups hold, and give back when it is needed",
        status.reclaimable_bytes,
    );
}
