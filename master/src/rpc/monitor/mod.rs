//! The Monitor service, this master's part in the Logs service, and the way of admin commands and refusals
//! into the audit log.

mod watch;

use super::admin::AdminService;
use super::gate;
use crate::leader::context::{MasterContext, RAFT_WAIT};
use crate::leader::supervisor::Supervisor;
use crate::leader::{LeaderError, redirect_to_leader, refusals, store_failed};
use crate::monitor::top::Audience;
use crate::state::audit::{paths, read};
use crate::subsystems::Subsystems;
use dfs_proto::InodeNo;
use dfs_proto::monitor::{ADMIN_OP, REQUEST_OP, TOP_INTERVAL_MAX_MS};
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::monitor_client::MonitorClient;
use dfs_proto::v1::{self, Actor, AlertsRow, AuditPage, AuditRecord, AuditRecords};
use dfs_transport::rpc::{IdentifiedPeer, Tuning, connect_master};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

/// How often a followed log is read once it has no more records.
const FOLLOW_POLL: Duration = Duration::from_millis(100);
/// A master adds one record of refusals in this time on average, so peers without a credential cannot flush
/// the log.
const REFUSAL_PAUSE: Duration = Duration::from_millis(500);
const COMMAND_BYTES_MAX: usize = 512;

type Reply<T> = Result<Response<T>, Status>;

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn internal(error: std::io::Error) -> Status {
    Status::internal(store_failed("reading the audit log", &error).message)
}

fn command_record(actor: Actor, command: &str) -> AuditRecord {
    let detail = command[..command.floor_char_boundary(COMMAND_BYTES_MAX)].to_owned();
    AuditRecord { actor: Some(actor), op: ADMIN_OP.to_owned(), detail, ..AuditRecord::default() }
}

async fn record(term: &Subsystems, records: Vec<AuditRecord>) -> Result<(), Status> {
    term.monitor.record(records).await.map_err(|_| redirect_to_leader())
}

/// Records the request for an admin command before it runs, so that no crash can hide it. The gate records
/// the outcome when the call ends.
pub(super) async fn record_command(term: &Subsystems, command: &str) -> Result<(), Status> {
    record_request(term, command_record(gate::actor(), command)).await
}

/// As [`record_command`], for a command that concerns a file. A search by its path then finds the records.
pub(super) async fn record_command_on(term: &Subsystems, command: &str, ino: u64) -> Result<(), Status> {
    let path = paths::with(&*term.leader.kv(), |paths| paths.of_inode(InodeNo(ino))).map_err(internal)?;
    record_request(term, AuditRecord { path, ino, ..command_record(gate::actor(), command) }).await
}

async fn record_request(term: &Subsystems, outcome: AuditRecord) -> Result<(), Status> {
    record(term, vec![AuditRecord { op: REQUEST_OP.to_owned(), ..outcome.clone() }]).await?;
    gate::owe_outcome(outcome);
    Ok(())
}

/// Records a command that has succeeded, before its caller learns the result.
pub(super) async fn record_done(term: &Subsystems, command: &str) -> Result<(), Status> {
    record(term, vec![command_record(gate::actor(), command)]).await
}

/// 0: the path is empty, or leads nowhere.
fn inode_at(term: &Subsystems, path: &[u8]) -> Result<u64, Status> {
    let (false, Ok(hash_key)) = (path.is_empty(), term.leader.hash_key.as_ref().try_into()) else {
        return Ok(0);
    };
    let found = paths::find(&*term.leader.kv(), hash_key, path).map_err(internal)?;
    Ok(found.map_or(0, InodeNo::get))
}

/// One reader of the audit log.
struct AuditReader {
    term: Arc<Subsystems>,
    peer: IdentifiedPeer,
    from: u64,
    follow: bool,
    ino_of_path: u64,
    is_at_end: bool,
}

impl AuditReader {
    async fn next(mut self) -> Result<Option<(AuditPage, Self)>, Status> {
        match (self.is_at_end, self.follow) {
            (true, false) => return Ok(None),
            (true, true) => sleep(FOLLOW_POLL).await,
            (false, _) => tokio::task::yield_now().await,
        }

        let leader = &self.term.leader;
        if *leader.ended().borrow() {
            return Err(redirect_to_leader());
        }

        // A revocation ends the stream.
        gate::identity(&leader.master, &self.peer)?;
        let page = AuditPage {
            recording: self.term.monitor.is_recording(),
            ino_of_path: std::mem::take(&mut self.ino_of_path),
            ..read::page(&*leader.kv(), self.from).map_err(internal)?
        };

        self.from = page.next;
        self.is_at_end = page.state.as_ref().is_none_or(|state| state.next == page.next);
        Ok(Some((page, self)))
    }
}

#[tonic::async_trait]
impl v1::monitor_server::Monitor for AdminService {
    async fn top(&self, request: Request<v1::TopRequest>) -> Reply<v1::TopReply> {
        let peer = IdentifiedPeer::of(request.extensions());
        let v1::TopRequest { interval_ms, now_ms, proof, depth } = request.into_inner();
        let term = self.verify_admin("top", 0, now_ms, proof).await?;
        if !(1..=TOP_INTERVAL_MAX_MS).contains(&interval_ms) {
            return Err(Status::invalid_argument(format!(
                "the interval is not between 1 and {TOP_INTERVAL_MAX_MS} ms"
            )));
        }

        let audience = match gate::caller(&term.leader.master)? {
            Some(caller) => Audience::of(&caller, term.leader.master.squashes_root_of(&peer.address)),
            None => Audience::Admin,
        };
        let reply = term.monitor.top(audience, Duration::from_millis(interval_ms), depth).await;
        reply.map(Response::new).map_err(|error| Status::failed_precondition(error.to_string()))
    }

    type ReadAuditStream = BoxStream<'static, Result<AuditPage, Status>>;

    async fn read_audit(&self, request: Request<v1::ReadAuditRequest>) -> Reply<Self::ReadAuditStream> {
        let peer = IdentifiedPeer::of(request.extensions());
        let v1::ReadAuditRequest { from, since_ms, follow, now_ms, proof, path } = request.into_inner();
        let term = self.verify_admin("read audit", 0, now_ms, proof).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;
        if !follow {
            crate::namespace::queries::await_write_back(&term.namespace).await;
        }
        let kv = term.leader.kv();
        let from = from
            .map_or_else(|| read::seek(&*kv, since_ms), |from| read::block_of(&*kv, from))
            .map_err(internal)?;
        let ino_of_path = inode_at(&term, &path)?;
        let reader = AuditReader { term, peer, from, follow, ino_of_path, is_at_end: false };
        Ok(Response::new(futures::stream::try_unfold(reader, AuditReader::next).boxed()))
    }

    type WatchStream = watch::Pages;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Reply<watch::Pages> {
        let peer = IdentifiedPeer::of(request.extensions());
        let term = gate::term(&self.supervisor).await?;
        Ok(Response::new(watch::start(term, peer, request.into_inner()).await))
    }

    async fn list_alerts(&self, request: Request<v1::ListAlertsRequest>) -> Reply<AlertsRow> {
        let v1::ListAlertsRequest { now_ms, proof } = request.into_inner();
        let term = self.verify_admin("list alerts", 0, now_ms, proof).await?;
        term.leader.master.confirm().await.map_err(|_| redirect_to_leader())?;
        read::alerts(&*term.leader.kv()).map(Response::new).map_err(internal)
    }

    async fn clear_alert(&self, request: Request<v1::ClearAlertRequest>) -> Reply<AlertsRow> {
        let v1::ClearAlertRequest { id, delete_snapshot, spare_history, now_ms, proof } =
            request.into_inner();
        if delete_snapshot && proof.is_empty() {
            return Err(Status::failed_precondition("deleting a locked snapshot needs the cluster key"));
        }
        let purpose = if delete_snapshot { "clear alert and delete snapshot" } else { "clear alert" };
        let term = self.authorize_admin(purpose, id, now_ms, proof).await?;
        let all = read::alerts(&*term.leader.kv()).map_err(internal)?;
        if spare_history
            && crate::state::room::is_lacking_without(&*term.leader.kv(), &all, id).map_err(internal)?
        {
            return Err(Status::resource_exhausted(
                "a history allowance is exceeded, so its oldest trash and versions would be deleted for good: \
                 restore them, or raise it with `dfs quota set --history`",
            ));
        }
        term.monitor.clear_alert(id, delete_snapshot).await.map_err(|error| match error {
            LeaderError::Store(error) => internal(error),
            other => other.into(),
        })?;
        read::alerts(&*term.leader.kv()).map(Response::new).map_err(internal)
    }

    async fn report_refusals(&self, request: Request<AuditRecords>) -> Reply<v1::ReportRefusalsReply> {
        record(&*gate::term(&self.supervisor).await?, request.into_inner().records).await?;
        Ok(Response::new(v1::ReportRefusalsReply {}))
    }
}

impl dfs_telemetry::log_service::Guard for MasterContext {
    fn admit(&self, peer: &IdentifiedPeer) -> Result<Option<&ClusterKey>, Status> {
        // The gate has checked a credential and its role.
        Ok(peer.subject(false)?.is_none().then_some(&self.key))
    }

    fn changed(&self, peer: &IdentifiedPeer, filter: &str) {
        self.refusals.queue(command_record(
            refusals::actor_of(peer),
            &format!("set log level of {} to {filter}", self.address),
        ));
    }
}

/// Passes this master's refusals to the leader, until the master stops.
pub async fn forward_refusals(supervisor: Arc<Supervisor<Subsystems>>) {
    let master = &supervisor.master;
    let forward = async {
        loop {
            let mut records = master.refusals.take().await;
            for record in &mut records {
                record.request = master.env.random();
            }
            while !matches!(timeout(RAFT_WAIT, deliver(&supervisor, records.clone())).await, Ok(Ok(()))) {
                sleep(2 * REFUSAL_PAUSE).await;
            }
            sleep(REFUSAL_PAUSE * u32::try_from(records.len()).unwrap_or(1)).await;
        }
    };

    tokio::select! {
        () = master.stopped() => {}
        () = forward => {}
    }
}

async fn deliver(supervisor: &Supervisor<Subsystems>, records: Vec<AuditRecord>) -> Result<(), Status> {
    let master = &supervisor.master;
    match supervisor.term().await {
        Ok(term) => record(&term, records).await,
        // The leader could not tell this master from any other peer.
        Err(_) if master.authority.is_none() => Ok(()),
        Err(gone) => {
            let channel = connect_master(&master.env, &gone.leader, Tuning::default()).await?;
            MonitorClient::new(channel).report_refusals(AuditRecords { records }).await.map(drop)
        }
    }
}
