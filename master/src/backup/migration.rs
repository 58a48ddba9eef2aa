//! The migration of a cluster below [`FeatureLevel::MINIMUM`]. Its leader does this before it serves, so
//! nothing outside the state machine meets an older level.
//!
//! 1. Wait until every master supports the level. Until then the operator can go back to the old programs.
//! 2. Write a backup at the old level into the data directory, and hold its chunks.
//! 3. Raise the level with one command.
//!
//! A crash or an election before step 3 starts again at step 1, and replaces the backup. The indexes that the
//! new level lacks are built by background jobs, which keep their position in the state.

use super::draft::{Draft, failed};
use super::export::Export;
use crate::StartError;
use crate::leader::context::MasterContext;
use crate::leader::{LeaderResult, upgrade};
use dfs_proto::FeatureLevel;
use dfs_proto::limits::BACKUP_KEEP_S;
use dfs_proto::v1::{self, Timestamp, system};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// The folder of the backup, in the data directory.
const FOLDER: &str = "before-migration";
/// The pauses before the masters are asked again, and before a failed backup is repeated.
const SURVEY_PAUSE: Duration = Duration::from_secs(1);
const BACKUP_PAUSE: Duration = Duration::from_secs(10);

/// Returns when the cluster is at the minimum level, or this master does not lead.
pub async fn run(master: &MasterContext) -> LeaderResult {
    if !master.needs_migration()? {
        return Ok(());
    }

    let result = tokio::select! {
        () = master.stopped() => Err(master.leader().into()),
        result = migrate(master) => result,
    };
    master.migration.send_replace(None);
    result
}

async fn migrate(master: &MasterContext) -> LeaderResult {
    let level = master.level()?;
    let backup = loop {
        master.confirm().await?;

        let blockers = upgrade::ask_masters_for(master, FeatureLevel::MINIMUM).await;
        if !blockers.is_empty() {
            report(master, level, &format!("upgrade and start every master: {}", blockers.join("; ")));
            tokio::time::sleep(SURVEY_PAUSE).await;
            continue;
        }

        report(master, level, "writing a backup first");
        match write_backup(master, level).await {
            Ok(path) => break path,
            Err(error) => report(master, level, &format!("cannot write a backup first: {error}")),
        }
        tokio::time::sleep(BACKUP_PAUSE).await;
    };

    // Level 1 has no holds. Nothing is deleted before the term serves, so a hold after the raise is as good.
    let has_holds = level > FeatureLevel::V1;
    if has_holds {
        hold_chunks(master).await?;
    }
    master.system(system::Op::RaiseLevel(v1::RaiseLevel { level: FeatureLevel::MINIMUM.get() })).await?;
    if !has_holds {
        hold_chunks(master).await?;
    }

    tracing::info!(from = %level, to = %FeatureLevel::MINIMUM, backup = %backup.display(), "migrated the cluster");
    Ok(())
}

async fn hold_chunks(master: &MasterContext) -> LeaderResult {
    let until = Timestamp::from_system(master.env.clock.system() + Duration::from_secs(BACKUP_KEEP_S));
    master.system(system::Op::BeginHold(v1::BeginHold { until: Some(until) })).await.map(drop)
}

/// Shows the current step in `dfs status`, and logs it if it is new.
fn report(master: &MasterContext, level: FeatureLevel, step: &str) {
    let line = format!("migrating from feature level {level} to {}: {step}", FeatureLevel::MINIMUM);
    let previous = master.migration.send_replace(Some(line.clone()));
    if previous.as_ref() != Some(&line) {
        tracing::warn!("{line}");
    }
}

async fn write_backup(master: &MasterContext, level: FeatureLevel) -> Result<PathBuf, StartError> {
    let env = &master.env;
    let data = master.settings.data.clone();
    let folder = env.blocking(move || empty_folder(&data)).await.map_err(failed)?;
    let path = folder.join(format!("level-{level}.backup"));

    let draft = Draft::new(env, &path)?;
    let mut export = Export::begin(master, None).await.map_err(|status| failed(status.message()))?;
    loop {
        let (bytes, is_last) = export.next().await.map_err(|status| failed(status.message()))?;
        draft.add(env, &bytes).await?;
        if is_last {
            break;
        }
    }

    let key = master.keys.wrapping_key(&*master.node.kv())?;
    draft.finish(env, &path, master.cluster_id.clone(), Vec::from_iter(key)).await?;
    Ok(path)
}

/// An interrupted attempt may have left a backup, and the old programs may have served since.
fn empty_folder(data: &Path) -> io::Result<PathBuf> {
    let folder = data.join(FOLDER);
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", folder.display()));
    if folder.exists() {
        fs::remove_dir_all(&folder).map_err(named)?;
    }

    fs::create_dir(&folder).map_err(named)?;
    crate::storage::files::sync_dir(data)?;
    Ok(folder)
}
