//! Backups of the metadata: automatic ones, the holds of explicit ones, and those in tiers.

use crate::console::messages::{Form, Json, Reply, millis};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::{Failure, Field};
use dfs_client::{ErrorCode, v1};
use dfs_proto::monitor::status::tier_error;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;
use tokio::time::timeout;

const BACKUP_WAIT: Duration = Duration::from_secs(300);

#[derive(Serialize, JsonSchema)]
pub struct Backups {
    /// The seconds between two automatic backups. 0: none are taken.
    every: u64,
    /// Empty: there is a recent backup, or the cluster is new.
    warning: String,
    /// The newest first.
    automatic: Vec<AutomaticBackup>,
    holds: Vec<BackupHold>,
    tiers: Vec<TierBackups>,
}

#[derive(Serialize, JsonSchema)]
pub struct AutomaticBackup {
    id: u64,
    time: u64,
    size: u64,
    /// Whether its file data is kept.
    held: bool,
    /// The addresses of the live chunk daemons with a copy.
    daemons: Vec<String>,
}

impl From<v1::AutomaticBackupStatus> for AutomaticBackup {
    fn from(backup: v1::AutomaticBackupStatus) -> Self {
        Self {
            id: backup.id,
            time: backup.taken_ms,
            size: backup.bytes,
            held: backup.is_held,
            daemons: backup.daemons,
        }
    }
}

/// Keeps the file data of an explicit backup.
#[derive(Serialize, JsonSchema)]
struct BackupHold {
    id: u64,
    time: Option<i64>,
    until: Option<i64>,
}

impl From<v1::BackupHold> for BackupHold {
    fn from(hold: v1::BackupHold) -> Self {
        Self { id: hold.id, time: millis(hold.taken), until: millis(hold.until) }
    }
}

#[derive(Serialize, JsonSchema)]
struct TierBackups {
    name: String,
    count: usize,
    newest: Option<u64>,
    /// Why the tier gets no backups. Empty: it works.
    error: String,
}

impl From<v1::TierStatus> for TierBackups {
    fn from(tier: v1::TierStatus) -> Self {
        let adoption = tier.awaits_adoption.then(|| "it was not adopted since the restore".to_owned());
        let error = tier_error(&tier).map(str::to_owned).or(adoption);
        let newest = tier.backups.iter().map(|backup| backup.taken_ms).max();
        Self { name: tier.name, count: tier.backups.len(), newest, error: error.unwrap_or_default() }
    }
}

pub async fn list(user: User) -> Reply<Backups> {
    let overview = user.admin()?.ask(v1::OverviewRequest::default()).await?;
    let status = overview.status.unwrap_or_default();
    let automatic = overview.backups.unwrap_or_default();

    Ok(Json(Backups {
        every: automatic.every_s,
        warning: automatic.warning,
        automatic: automatic.backups.into_iter().rev().map(AutomaticBackup::from).collect(),
        holds: status.backups.into_iter().map(BackupHold::from).collect(),
        tiers: status.storage.unwrap_or_default().tiers.into_iter().map(TierBackups::from).collect(),
    }))
}

pub async fn take(user: User) -> Reply<AutomaticBackup> {
    let cause = match timeout(BACKUP_WAIT, user.admin()?.take_backup()).await {
        Ok(Err(error)) if error.code == ErrorCode::ErrorUnavailable => error.message,
        Ok(result) => return Ok(Json(result?.into())),
        Err(_) => "it is still running".to_owned(),
    };

    let line = format!("The backup is not confirmed: {cause}. It will be listed if it gets stored.");
    Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, line))
}

request! {
    pub struct ReleaseRequest {
        /// The backup's id.
        id: Field<u64>,
    }
}

#[derive(Serialize, JsonSchema)]
pub struct BackupReleased {
    /// False: there was no such hold, or an earlier attempt has released it.
    existed: bool,
}

pub async fn release(user: User, Form(request): Form<ReleaseRequest>) -> Reply<BackupReleased> {
    let admin = user.admin()?;
    let id = request.id?.ok_or_else(|| Failure::bad_request("id: expected a backup's number"))?;
    let reply = admin.ask(v1::ReleaseBackupRequest { id, ..Default::default() }).await?;
    Ok(Json(BackupReleased { existed: reply.existed }))
}
