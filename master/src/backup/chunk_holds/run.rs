//! Backup retention on the leader: begins a hold for each backup, bounds it afterwards, and releases it when
//! it expires.
//!
//! What a hold covers is decided in [`crate::state::retention`].

use super::plan::{self, Step};
use crate::backup::state::Backups;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult, NotLeading, store_failed};
use crate::state::retention;
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::BACKUP_KEEP_MAX_S;
use dfs_proto::v1::{self, BackupHold, ErrorCode, Timestamp, system, system_answer};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// How often the holds are checked.
const TICK: Duration = Duration::from_secs(1);

const RELEASED: Total = Total("released_holds");

/// Begins a hold that lasts `keep_s` seconds; none for 0. The caller has the term's backup permit, and
/// exports the state afterwards.
pub async fn begin(backups: &Backups, keep_s: u64) -> Result<Option<BackupHold>, Status> {
    if keep_s == 0 || defect::has(Defect::BackupNotHeld) {
        return Ok(None);
    }
    if keep_s > BACKUP_KEEP_MAX_S {
        return Err(Status::invalid_argument(format!(
            "a backup holds chunks for at most {BACKUP_KEEP_MAX_S} s"
        )));
    }

    let until =
        Timestamp::from_system(backups.leader.master.env.clock.system() + Duration::from_secs(keep_s));
    let begin = system::Op::BeginHold(v1::BeginHold { until: Some(until) });
    match backups.leader.master.system(begin).await? {
        system_answer::Body::Hold(hold) => Ok(Some(hold)),
        other => Err(Status::internal(format!("beginning a hold: unexpected answer {other:?}"))),
    }
}

/// Releases a hold, and returns whether it existed. `reason` is for the log.
pub async fn release(backups: &Backups, id: u64, reason: &str) -> LeaderResult<bool> {
    match backups.leader.master.system(system::Op::ReleaseHold(v1::ReleaseHold { id })).await {
        Ok(_) => {
            tracing::info!(backup = id, reason, "released the chunks that a backup held");
            backups.chunks.scanner.request_scan();
            Ok(true)
        }
        Err(LeaderError::Failed(error)) if error.code == ErrorCode::ErrorNotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The job that bounds and expires backup holds.
pub struct HoldExpiry(pub Arc<Backups>);

impl BackgroundJob for HoldExpiry {
    fn name(&self) -> &'static str {
        "backup-holds"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("active_holds", &self.0, |backups| {
                retention::holds(&*backups.leader.kv()).ok().map(|holds| holds.len() as u64)
            })
            .total(RELEASED)
    }

    async fn run(self) {
        let Self(backups) = self;
        loop {
            tokio::time::sleep(TICK).await;
            if expire_holds(&backups).await.is_err() {
                return;
            }
        }
    }
}

async fn expire_holds(backups: &Backups) -> Result<(), NotLeading> {
    let holds = retention::holds(&*backups.leader.kv()).unwrap_or_else(|error| {
        store_failed("reading the holds of backups", &error);
        Vec::new()
    });

    // Checked after the holds were read: a free permit then shows that their backups have ended.
    let is_backup_running = backups.permit.available_permits() == 0;

    let time = backups.leader.master.clock.reading();
    for hold in holds {
        let id = hold.id;
        // A command that fails is repeated at the next tick.
        match plan::next_step(&hold, is_backup_running, time.now_for_hold(&hold)) {
            Step::Keep => {}
            Step::Release => match release(backups, id, "the hold has expired").await {
                Ok(existed) => RELEASED.add(existed.into()),
                Err(error) => record_error(format_args!("releasing the hold of backup {id}"), error),
            },
            Step::Bound => {
                let bound = system::Op::BoundHold(v1::BoundHold { id });
                if let Err(error) = backups.leader.master.system(bound).await {
                    record_error(format_args!("bounding the hold of backup {id}"), error.into_failure()?);
                }
            }
        }
    }
    Ok(())
}
