//! The Overview service: the cluster's status, with what its released messages have no field for.

use super::admin::AdminService;
use super::status::Warnings;
use super::{gate, status};
use crate::history::mirror_status::MirrorStatus;
use crate::leader::redirect_to_leader;
use crate::subsystems::Subsystems;
use dfs_proto::v1::{self, Concern, OverviewReply, OverviewRequest};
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
    let mut warnings = Warnings::default();
    let mut status = status::overview(term, &mut warnings)?;
    super::servers::report::add_to(term, &mut status, &mut overview, &mut warnings)?;
    status::add_levels_and_clocks(term, &mut status, &mut warnings)?;

    let backups = crate::backup::automatic::status::collect(&term.chunks)?;
    warnings.extend(Concern::Backups, (!backups.warning.is_empty()).then(|| backups.warning.clone()));
    overview.backups = Some(backups);
    overview.is_backup_overdue = crate::backup::automatic::status::is_overdue(&term.chunks)?;

    warnings.extend(Concern::Space, crate::space::report::nearly_full(&term.chunks));
    warnings.extend(Concern::Allowances, crate::space::report::allowance_warning(&term.chunks));
    overview.space = crate::space::report::collect(&term.chunks);
    warnings.extend(
        Concern::Mirrors,
        mirrors(term).map_or_else(|error| vec![error.to_string()], |found| found.warnings()),
    );
    warnings.report(&mut status, &mut overview);

    if request.sessions {
        status.sessions = status::sessions(term, |_| true);

        let dormant = status::dormant_sessions(term);
        overview.dormant_sessions = dormant.iter().map(|each| each.session).collect();
        overview.dormant_sessions.sort_unstable();
        status.sessions.extend(dormant);
    }

    overview.releases = Some(releases(term, request.sessions));
    overview.is_encryption_pending = term.leader.master.keys.config.encrypt && term.chunks.current_key() == 0;
    overview.is_tiering_advancing = crate::chunks::tiers::health::is_tiering_advancing(&term.chunks);
    overview.claim_warnings =
        super::storage::claim_warnings(term).map_err(|error| Status::internal(error.to_string()))?;
    overview.status = Some(status);
    Ok(overview)
}

fn releases(term: &Subsystems, with_sessions: bool) -> v1::Releases {
    let mut releases = v1::Releases::default();
    releases.masters.extend(term.leader.upgrades.releases());
    releases.nodes.extend(term.chunks.nodes.releases());

    if with_sessions {
        let tables = term.namespace.tables();
        releases
            .sessions
            .extend(tables.sessions.iter().map(|(id, session)| (id.get(), session.release.clone())));
    }
    releases
}

pub(super) fn mirrors(term: &Subsystems) -> dfs_proto::FsResult<MirrorStatus> {
    MirrorStatus::read(&*term.leader.kv(), term.leader.master.clock.reading().now_ms)
}
