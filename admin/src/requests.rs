//! Every admin request: its reply, its RPC, and what its signature covers.

use crate::signer::Signer;
use dfs_proto::limits::MESSAGE_MAX;
use dfs_proto::v1;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::backups_client::BackupsClient;
use dfs_proto::v1::change_master_request::Change as MasterChange;
use dfs_proto::v1::change_node_request::Change as NodeChange;
use dfs_proto::v1::disks_client::DisksClient;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::jobs_client::JobsClient;
use dfs_proto::v1::limits_client::LimitsClient;
use dfs_proto::v1::maintenance_client::MaintenanceClient;
use dfs_proto::v1::monitor_client::MonitorClient;
use dfs_proto::v1::overview_client::OverviewClient;
use dfs_proto::v1::sharing_client::SharingClient;
use dfs_proto::v1::trends_client::TrendsClient;
use futures::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Enough for the list of all identities or disks.
const LIST_REPLY_MAX: usize = 512 << 20;

/// A message that the leader answers. Callers leave its `now_ms` and `proof` at their defaults.
pub trait Request: Clone + Send + Sync {
    type Reply: Send;

    /// Fills in the time and the signature, if the message has them.
    fn sign(&mut self, _signer: &Signer<'_>) {}

    /// Makes one attempt.
    fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Reply, Status>>;
}

pub fn admin(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

fn overview(channel: Channel) -> OverviewClient<Channel> {
    OverviewClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

fn maintenance(channel: Channel) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel)
}

fn disks(channel: Channel) -> DisksClient<Channel> {
    DisksClient::new(channel).max_decoding_message_size(LIST_REPLY_MAX)
}

fn limits(channel: Channel) -> LimitsClient<Channel> {
    LimitsClient::new(channel)
}

fn backups(channel: Channel) -> BackupsClient<Channel> {
    BackupsClient::new(channel)
}

fn monitor(channel: Channel) -> MonitorClient<Channel> {
    MonitorClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

fn trends(channel: Channel) -> TrendsClient<Channel> {
    TrendsClient::new(channel)
}

fn jobs(channel: Channel) -> JobsClient<Channel> {
    JobsClient::new(channel)
}

fn identities(channel: Channel) -> IdentitiesClient<Channel> {
    IdentitiesClient::new(channel).max_decoding_message_size(LIST_REPLY_MAX)
}

fn sharing(channel: Channel) -> SharingClient<Channel> {
    SharingClient::new(channel).max_decoding_message_size(LIST_REPLY_MAX)
}

/// Implements [`Request`]. `signed` gives the arguments of [`Signer::sign`], which are part of the protocol.
macro_rules! request {
    (
        $request:ident => $reply:ty, $service:ident.$method:ident
        $(, signed |$message:pat_param| $covered:expr)?
    ) => {
        impl Request for v1::$request {
            type Reply = $reply;

            $(fn sign(&mut self, signer: &Signer<'_>) {
                let $message = &*self;
                let (purpose, number) = $covered;
                self.proof = signer.sign(&purpose, number);
                self.now_ms = signer.now_ms;
            })?

            fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Reply, Status>> {
                Box::pin(async move { Ok($service(channel).$method(self).await?.into_inner()) })
            }
        }
    };
}

impl Request for v1::StatusRequest {
    type Reply = v1::StatusReply;

    fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Reply, Status>> {
        Box::pin(async move {
            let status = admin(channel).status(self).await?.into_inner();
            let is_redirect = status.cluster_id.is_empty();
            if is_redirect { Err(Status::unavailable("the leader has changed")) } else { Ok(status) }
        })
    }
}

request!(OverviewRequest => v1::OverviewReply, overview.get);

// Members and sessions.

request!(ChangeMasterRequest => v1::ChangeMasterReply, admin.change_master,
    signed |request| (master_purpose(request), request.id));
request!(ChangeNodeRequest => v1::ChangeNodeReply, admin.change_node,
    signed |request| (node_purpose(request.change()), request.node));
request!(SetMaintenanceRequest => v1::SetMaintenanceReply, maintenance.set,
    signed |request| (format!("maintenance of node {:016x} for {} s", request.node, request.seconds), 0));
request!(CheckStopRequest => v1::CheckStopReply, maintenance.check_stop);
request!(ListDisksRequest => v1::ListDisksReply, disks.list);
request!(ChangeDiskRequest => v1::ChangeDiskReply, disks.change, signed |request| (request.purpose(), 0));
request!(ListLimitsRequest => v1::LimitList, limits.list);
request!(ChangeLimitRequest => v1::LimitList, limits.change, signed |request| (request.purpose(), 0));
request!(EvictRequest => v1::EvictReply, admin.evict, signed |request| ("evict", request.session));
request!(UpgradeRequest => v1::UpgradeReply, admin.upgrade, signed |_| ("upgrade cluster", 0));

fn master_purpose(request: &v1::ChangeMasterRequest) -> String {
    match request.change() {
        MasterChange::Add => format!("add master {}", request.address),
        MasterChange::Remove | MasterChange::None => "remove master".to_owned(),
    }
}

fn node_purpose(change: NodeChange) -> &'static str {
    match change {
        NodeChange::Drain => "drain node",
        NodeChange::Undrain => "undrain node",
        NodeChange::Remove | NodeChange::None => "remove node",
    }
}

// Stored data.

request!(FsckRequest => Streaming<v1::FsckReply>, admin.fsck,
    signed |request| (if request.repair { "fsck repair" } else { "fsck" }, 0));
request!(GcRequest => v1::GcReply, admin.gc, signed |_| ("gc", 0));
request!(KeysRequest => v1::KeysReply, admin.keys,
    signed |request| ("keys", request.action() as u64));
request!(ChangeTierRequest => v1::ChangeTierReply, admin.change_tier,
    signed |request| ("tier", request.command.as_ref().map_or(0, v1::TierCommand::digest)));

// Backups.

request!(BackupRequest => Streaming<v1::BackupPart>, admin.backup, signed |_| ("backup", 0));
request!(BackupAndKeepRequest => Streaming<v1::BackupPart>, admin.backup_and_keep,
    signed |request| ("backup and keep", request.keep_s));
request!(TakeBackupRequest => Streaming<v1::AutomaticBackupStatus>, backups.take,
    signed |_| ("take backup", 0));
request!(ReleaseBackupRequest => v1::ReleaseBackupReply, admin.release_backup,
    signed |request| ("release backup", request.id));
request!(ForgetNewerRequest => v1::ForgetNewerReply, admin.forget_newer, signed |_| ("forget newer", 0));

// Monitoring.

request!(TopRequest => v1::TopReply, monitor.top, signed |_| ("top", 0));
request!(ReadAuditRequest => Streaming<v1::AuditPage>, monitor.read_audit, signed |_| ("read audit", 0));
request!(ListJobsRequest => v1::ListJobsReply, jobs.list,
    signed |_| ("list jobs", 0));
request!(TrendsRequest => v1::TrendsReply, trends.get);
request!(ListAlertsRequest => v1::AlertsRow, monitor.list_alerts, signed |_| ("list alerts", 0));
request!(ClearAlertRequest => v1::AlertsRow, monitor.clear_alert,
    signed |request| (alert_purpose(request), request.id));

fn alert_purpose(request: &v1::ClearAlertRequest) -> &'static str {
    if request.delete_snapshot { "clear alert and delete snapshot" } else { "clear alert" }
}

// Identities. These need a credential, so they have no signature.

request!(CreateIdentityRequest => v1::Certificates, identities.create);
request!(ListIdentitiesRequest => v1::ListIdentitiesReply, identities.list);
request!(RevokeIdentityRequest => v1::RevokeIdentityReply, identities.revoke);
request!(ChangeIdentityRequest => v1::IdentityRow, identities.change);
request!(LockGrantRequest => v1::LockGrantReply, identities.grant_locks);
request!(AccessKeyRequest => v1::AccessKey, identities.get_access_key);
request!(PersonalRequest => v1::PersonalReply, identities.issue_personal);
request!(DelegateRequest => v1::DelegateReply, identities.delegate);
request!(EndSessionRequest => v1::EndSessionReply, identities.end_session);
request!(DirectoryKeyRequest => v1::DirectoryKey, identities.get_directory_key);
request!(CreateJoinTokenRequest => v1::CreateJoinTokenReply, identities.create_join_token);
request!(ChangeAuthorityRequest => v1::ChangeAuthorityReply, identities.change_authority);

// An identity's own links and keys. Without the admin role, only `Policy::Service` finds the leader.

request!(CreateLinkRequest => v1::ShareLinkRow, sharing.create_link);
request!(GetLinkRequest => v1::ShareLinkRow, sharing.get_link);
request!(ListLinksRequest => v1::LinkPage, sharing.list_links);
request!(WithdrawLinkRequest => v1::SharingDone, sharing.withdraw_link);
request!(OwnKeysRequest => v1::OwnKeys, sharing.get_keys);
request!(ReplaceSecretRequest => v1::AccessKey, sharing.replace_secret);
request!(CreateMountCredentialRequest => v1::Certificates, sharing.create_mount_credential);
request!(RevokeMountCredentialRequest => v1::SharingDone, sharing.revoke_mount_credential);
request!(ListIdentityKeysRequest => v1::IdentityKeysList, sharing.list_keys);
