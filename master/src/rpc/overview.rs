//! The Overview service: the cluster's status, with what its released messages have no field for.

use super::admin::AdminService;
use super::{gate, status};
use crate::history::mirror_status::MirrorStatus;
use crate::leader::redirect_to_leader;
use crate::subsystems::Subsystems;
use dfs_proto::v1::{self, OverviewReply, OverviewRequest};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl v1::overview_server::Overview for AdminService {
    async fn get(&self, request: Request<OverviewRequest>) -> Result<Response<OverviewReply>, Status> {
        let term = gate::term(&self.supervisor).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;

        if request.get_ref().recount_space {
            crate::space::report::recount(&term.chunks).await;
        }
        collect(&term, request.into_inner()).map(Response::new)
    }
}

pub(super) fn collect(term: &Subsystems, request: OverviewRequest) -> Result<OverviewReply, Status> {
    let mut overview = OverviewReply::default();
    let mut status = status::overview(term)?;
    super::servers::report::add_to(term, &mut status, &mut overview)?;
    status::add_levels_and_clocks(term, &mut status)?;

    let backups = crate::backup::automatic::status::collect(&term.chunks)?;
    status.warnings.extend((!backups.warning.is_empty()).then(|| backups.warning.clone()));
    overview.backups = Some(backups);

    status.warnings.extend(crate::space::report::warnings(&term.chunks));
    overview.space = crate::space::report::collect(&term.chunks);
    status
        .warnings
        .extend(mirrors(term).map_or_else(|error| vec![error.to_string()], |found| found.warnings()));

    if request.sessions {
        status.sessions = status::sessions(term, |_| true);

        let dormant = status::dormant_sessions(term);
        overview.dormant_sessions = dormant.iter().map(|each| each.session).collect();
        overview.dormant_sessions.sort_unstable();
        status.sessions.extend(dormant);
    }

    overview.is_tiering_advancing = crate::chunks::tiers::health::is_tiering_advancing(&term.chunks);
    overview.claim_warnings =
        super::storage::claim_warnings(term).map_err(|error| Status::internal(error.to_string()))?;
    overview.status = Some(status);
    Ok(overview)
}

pub(super) fn mirrors(term: &Subsystems) -> dfs_proto::FsResult<MirrorStatus> {
    MirrorStatus::read(&*term.leader.kv(), term.leader.master.clock.reading().now_ms)
}
