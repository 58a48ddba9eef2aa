//! The Admin service: status, and signed operator requests such as drain, backup, fsck, upgrade and
//! membership changes.

use super::{gate, overview};
use crate::backup::{chunk_holds, stream};
use crate::chunks::gc;
use crate::chunks::repair::drain;
use crate::leader::context::MasterContext;
use crate::leader::membership::rival;
use crate::leader::signatures::SignatureError;
use crate::leader::state::LeaderState;
use crate::leader::supervisor::Supervisor;
use crate::leader::{NotLeading, keyring, redirect_to_leader, upgrade};
use crate::raft::ChangeError;
use crate::subsystems::Subsystems;
use crate::{config, fsck};
use bytes::Bytes;
use dfs_env::LogRateLimit;
use dfs_proto::limits::BACKUP_KEEP_S;
use dfs_proto::v1::change_master_request::Change as MasterChange;
use dfs_proto::v1::change_node_request::Change;
use dfs_proto::v1::{self, ChangeMasterReply, ChangeMasterRequest, StatusReply, StatusRequest, system};
use dfs_proto::{NodeId, SessionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Adds or removes a master; see admin.proto.
async fn change_master(
    service: &AdminService,
    request: ChangeMasterRequest,
) -> Result<ChangeMasterReply, Status> {
    let ChangeMasterRequest { id, now_ms, ref address, ref proof, .. } = request;
    let node = &service.master.node;
    let changed = match request.change() {
        MasterChange::Add => {
            let term =
                service.authorize_admin(&format!("add master {address}"), 0, now_ms, proof.clone()).await?;
            check_address(address)?;
            let _changing = term.leader.upgrades.changing.lock().await;
            upgrade::check_new_master(&service.master, address).await?;
            keyring::check_new_master(&service.master, address).await?;
            node.add_master(address).await.map(|(id, done)| ChangeMasterReply { id, done, known: true })
        }
        MasterChange::Remove => {
            service.authorize_admin("remove master", id, now_ms, proof.clone()).await?;
            let removal = node.remove_master(id).await;
            if matches!(removal, Ok(false)) {
                gate::note_not_found();
            }
            removal.map(|known| ChangeMasterReply { id, done: true, known })
        }
        MasterChange::None => {
            return Err(Status::invalid_argument(
                "this master does not support the command: upgrade dfs-master",
            ));
        }
    };

    changed.map_err(|error| match error {
        ChangeError::Refused(reason) => Status::failed_precondition(reason),
        ChangeError::Elsewhere(_) => redirect_to_leader(),
    })
}

fn check_address(address: &str) -> Result<(), Status> {
    config::check_address("the address", address).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// How long compaction skips its idle time after an operator's request.
const EXPEDITE_TIME: Duration = Duration::from_secs(60);

/// Answers `Admin`, `Monitor` and `Jobs`.
pub struct AdminService {
    master: Arc<MasterContext>,
    pub(super) supervisor: Arc<Supervisor<Subsystems>>,
}

impl AdminService {
    pub fn new(supervisor: Arc<Supervisor<Subsystems>>) -> Self {
        Self { master: Arc::clone(&supervisor.master), supervisor }
    }
}

#[tonic::async_trait]
impl v1::admin_server::Admin for AdminService {
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        if let Some(step) = self.master.migration.borrow().clone() {
            return Err(rival::refusal_while_migrating(&self.master, step));
        }

        let term = match self.supervisor.term().await {
            Ok(term) => term,
            Err(gone) => return name_the_leader(gone),
        };
        if let Err(gone) = self.master.confirm().await {
            return name_the_leader(gone);
        }

        gate::caller(&self.master)?;
        let request = v1::OverviewRequest { sessions: request.get_ref().sessions, recount_space: false };
        let mut status = overview::collect(&term, request)?.status.unwrap_or_default();
        status.storage.get_or_insert_default().tiers =
            super::storage::tiers_for_backups(&term).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(status))
    }

    async fn evict(&self, request: Request<v1::EvictRequest>) -> Result<Response<v1::EvictReply>, Status> {
        let v1::EvictRequest { session, now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("evict", session, now_ms, proof).await?;
        let id = SessionId(session);
        self.master.confirm().await.map_err(|_| redirect_to_leader())?;
        if !term.namespace.tables().evict(id) {
            return Err(Status::not_found(format!("there is no session {id}")));
        }
        Ok(Response::new(v1::EvictReply {}))
    }

    type FsckStream = ReceiverStream<Result<v1::FsckReply, Status>>;

    async fn fsck(&self, request: Request<v1::FsckRequest>) -> Result<Response<Self::FsckStream>, Status> {
        let v1::FsckRequest { deep, now_ms, proof, repair } = request.into_inner();
        let purpose = if repair { "fsck repair" } else { "fsck" };
        let term = self.authorize_admin(purpose, 0, now_ms, proof).await?;
        let turn =
            term.fsck.begin().ok_or_else(|| Status::resource_exhausted("another check is under way"))?;
        let (replies, outgoing) = mpsc::channel(1);
        tokio::spawn(fsck::run(Arc::clone(&term.namespace), fsck::Options { deep, repair }, replies, turn));
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }

    type BackupStream = ReceiverStream<Result<v1::BackupPart, Status>>;

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let v1::BackupRequest { now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("backup", 0, now_ms, proof).await?;
        stream::start(Arc::clone(&term.backups), now_ms, BACKUP_KEEP_S).map(Response::new)
    }

    type BackupAndKeepStream = Self::BackupStream;

    async fn backup_and_keep(
        &self,
        request: Request<v1::BackupAndKeepRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let v1::BackupAndKeepRequest { keep_s, now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("backup and keep", keep_s, now_ms, proof).await?;
        stream::start(Arc::clone(&term.backups), now_ms, keep_s).map(Response::new)
    }

    async fn release_backup(
        &self,
        request: Request<v1::ReleaseBackupRequest>,
    ) -> Result<Response<v1::ReleaseBackupReply>, Status> {
        let v1::ReleaseBackupRequest { id, now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("release backup", id, now_ms, proof).await?;
        let existed = chunk_holds::release(&term.backups, id, "an operator's command").await?;
        if !existed {
            gate::note_not_found();
        }
        Ok(Response::new(v1::ReleaseBackupReply { existed }))
    }

    async fn forget_newer(
        &self,
        request: Request<v1::ForgetNewerRequest>,
    ) -> Result<Response<v1::ForgetNewerReply>, Status> {
        let v1::ForgetNewerRequest { now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("forget newer", 0, now_ms, proof).await?;
        let op = system::Op::ForgetNewer(v1::ForgetNewer {});
        self.master.system(op).await?;
        // The daemons reconnect at once and send full chunk reports.
        term.chunks.nodes.detach_all();
        term.chunks.scanner.request_scan();
        tracing::info!("chunks created after the restored backup are no longer retained");
        Ok(Response::new(v1::ForgetNewerReply {}))
    }

    async fn gc(&self, request: Request<v1::GcRequest>) -> Result<Response<v1::GcReply>, Status> {
        let v1::GcRequest { dry_run, now_ms, proof } = request.into_inner();
        let term = if dry_run {
            gate::term(&self.supervisor).await?
        } else {
            self.authorize_admin("gc", 0, now_ms, proof).await?
        };

        self.master.confirm().await.map_err(|_| redirect_to_leader())?;
        let reply = gc::survey(&term.chunks).await.map_err(|error| Status::internal(error.to_string()))?;
        if !dry_run {
            term.chunks.rewrites.expedite(term.leader.now() + EXPEDITE_TIME);
            term.chunks.scanner.request_scan();
            tracing::info!("compacting sparse chunks now");
        }
        Ok(Response::new(reply))
    }

    async fn keys(&self, request: Request<v1::KeysRequest>) -> Result<Response<v1::KeysReply>, Status> {
        let v1::KeysRequest { action, now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("keys", action.cast_unsigned().into(), now_ms, proof).await?;
        super::keys::run(&term, action).await.map(Response::new)
    }

    async fn change_tier(
        &self,
        request: Request<v1::ChangeTierRequest>,
    ) -> Result<Response<v1::ChangeTierReply>, Status> {
        let v1::ChangeTierRequest { command, now_ms, proof } = request.into_inner();
        let command = command.unwrap_or_default();
        let term = self.verify_admin("tier", command.digest(), now_ms, proof).await?;
        super::storage::change_tier(&term, command).await.map(Response::new)
    }

    async fn check_wrapping_key(
        &self,
        request: Request<v1::CheckWrappingKeyRequest>,
    ) -> Result<Response<v1::CheckWrappingKeyReply>, Status> {
        keyring::answer_check(&self.master, request.into_inner()).await.map(Response::new)
    }

    async fn change_node(
        &self,
        request: Request<v1::ChangeNodeRequest>,
    ) -> Result<Response<v1::ChangeNodeReply>, Status> {
        let request = request.into_inner();
        let change = request.change();
        let node = NodeId(request.node);
        let purpose = match change {
            Change::Drain => "drain node",
            Change::Undrain => "undrain node",
            Change::Remove => "remove node",
            Change::None => {
                return Err(Status::invalid_argument(
                    "this master does not support the command: upgrade dfs-master",
                ));
            }
        };

        let term = self.authorize_admin(purpose, request.node, request.now_ms, request.proof).await?;
        let _turn = term.chunks.node_change_turn.lock().await;
        if change == Change::Remove && !term.chunks.nodes.is_gone(node) {
            let text = format!("chunk daemon {:016x} is not dead: stop it first", node.get());
            return Err(Status::failed_precondition(text));
        }

        if change != Change::Undrain
            && !request.force
            && let Some(refusal) = drain::quorum_refusal(&term.chunks, node).await?
        {
            return Err(Status::failed_precondition(refusal));
        }

        let op = if change == Change::Remove {
            drain::unlist_empty_chunks(&term.chunks, node).await?;
            system::Op::RemoveNode(v1::RemoveNode { node: node.get() })
        } else {
            system::Op::DrainNode(v1::DrainNode { node: node.get(), drain: change == Change::Drain })
        };
        self.master.system(op).await?;

        match change {
            Change::Remove => term.chunks.nodes.remove(node),
            Change::Drain | Change::Undrain => term.chunks.nodes.set_draining(node, change == Change::Drain),
            Change::None => {}
        }
        if change == Change::Undrain {
            term.chunks.repairs.returned(node);
        }
        term.chunks.scanner.request_scan();

        tracing::info!(node = format_args!("{:016x}", node.get()), "{purpose}");
        Ok(Response::new(v1::ChangeNodeReply {}))
    }

    async fn describe(&self, _: Request<v1::DescribeRequest>) -> Result<Response<v1::DescribeReply>, Status> {
        Ok(upgrade::describe(&self.master))
    }

    async fn upgrade(
        &self,
        request: Request<v1::UpgradeRequest>,
    ) -> Result<Response<v1::UpgradeReply>, Status> {
        let v1::UpgradeRequest { now_ms, proof } = request.into_inner();
        let term = self.authorize_admin("upgrade cluster", 0, now_ms, proof).await?;
        upgrade::raise(&term.leader, || super::status::peers(&term)).await.map(Response::new)
    }

    async fn change_master(
        &self,
        request: Request<v1::ChangeMasterRequest>,
    ) -> Result<Response<v1::ChangeMasterReply>, Status> {
        change_master(self, request.into_inner()).await.map(Response::new)
    }
}

impl AdminService {
    /// [`Self::verify_admin`] for a command, which gets an audit record before it runs.
    pub(super) async fn authorize_admin(
        &self,
        purpose: &str,
        number: u64,
        at_ms: u64,
        proof: Bytes,
    ) -> Result<Arc<Subsystems>, Status> {
        let term = self.verify_admin(purpose, number, at_ms, proof).await?;
        let action =
            i32::try_from(number).ok().and_then(|number| v1::keys_request::Action::try_from(number).ok());
        let command = match (purpose, action) {
            ("keys", Some(action)) => format!("keys {}", action.as_str_name().to_lowercase()),
            ("drain node" | "undrain node" | "remove node", _) => format!("{purpose} {number:016x}"),
            _ if number == 0 => purpose.to_owned(),
            _ => format!("{purpose} {number}"),
        };
        super::monitor::record_command(&term, &command).await.map(|()| term)
    }

    /// Verifies that an admin request has a fresh, unused signature made with the cluster key. A caller with
    /// a credential, whose role the gate has checked, may leave it out. Returns the current term.
    pub(super) async fn verify_admin(
        &self,
        purpose: &str,
        number: u64,
        at_ms: u64,
        proof: Bytes,
    ) -> Result<Arc<Subsystems>, Status> {
        let term = self.supervisor.term().await.map_err(|_| redirect_to_leader())?;
        if gate::caller(&self.master)?.is_some() && proof.is_empty() {
            return Ok(term);
        }
        self.check_signature(&term.leader, purpose, number, at_ms, proof).inspect_err(|status| {
            static REFUSED: LogRateLimit = LogRateLimit::new();
            if let Some(unsaid) = REFUSED.now() {
                tracing::warn!(
                    what = purpose,
                    error = status.message(),
                    unsaid,
                    "an admin command was refused"
                );
            }
        })?;
        Ok(term)
    }

    fn check_signature(
        &self,
        leader: &LeaderState,
        purpose: &str,
        number: u64,
        at_ms: u64,
        proof: Bytes,
    ) -> Result<(), Status> {
        if !self.master.key.verify_proof(purpose, number, at_ms, leader.challenge, &proof) {
            return Err(Status::unauthenticated("the request signature is invalid: check the cluster key"));
        }
        let now_ms = self.master.clock.nearest_to(at_ms);
        let taken = leader.signatures.lock().take(now_ms, at_ms, proof);
        taken.map_err(|error| match error {
            SignatureError::OutsideWindow => {
                Status::unauthenticated("the request signature is outside its time window: check the clocks")
            }
            SignatureError::Used => Status::aborted("the request signature was already used"),
        })
    }
}

fn name_the_leader(gone: NotLeading) -> Result<Response<StatusReply>, Status> {
    if gone.leader.is_empty() {
        return Err(Status::unavailable("no master leads at the moment"));
    }
    Ok(Response::new(StatusReply { leader: gone.leader, ..StatusReply::default() }))
}
