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
use dfs_env::Disk;
use dfs_env::disk::RealDisk;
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

/// Returns when the cluster is at the minimum level, or Raft term `term` is over.
pub async fn run(master: &MasterContext, term: u64) -> LeaderResult {
    if !master.needs_migration()? {
        return Ok(());
    }

    // A leader in between may have served at the old level, which outdates the backup.
    let mut leadership = master.node.leadership();
    let deposed = async { drop(leadership.wait_for(|now| !now.leading || now.term != term).await) };

    let result = tokio::select! {
        biased;
        () = master.stopped() => Err(master.leader().into()),
        () = deposed => Err(master.leader().into()),
        result = migrate(master) => result,
    };
    master.migration.send_replace(None);
    master.node.invalidate_space_probe();
    result
}

async fn migrate(master: &MasterContext) -> LeaderResult {
    let level = master.level()?;
    let backup = loop {
        wait_for_masters(master, level).await?;

        report(master, level, "writing a backup first");
        match write_backup(master, level).await {
            Ok(path) => break path,
            Err(error) => report(master, level, &format!("cannot write a backup first: {error}")),
        }

        // Another master may have the space.
        master.node.manage_disk_space().await;
        tokio::time::sleep(BACKUP_PAUSE).await;
    };

    // Holds begin at level 2.
    if level < FeatureLevel::V2 {
        raise(master, FeatureLevel::V2).await?;
    }
    let held_until = hold_chunks(master).await?;
    raise(master, FeatureLevel::MINIMUM).await?;

    // The start of the term has made these, and the old level could not store them.
    let skips = master.clock.reading().steps.skips;
    master.system(system::Op::SetTime(v1::SetTime { skips, ..Default::default() })).await?;

    tracing::warn!(
        from = %level,
        backup = %backup.display(),
        held_until = %humantime::format_rfc3339_seconds(held_until.to_system()),
        "migrated the cluster; to be able to go back, copy this backup out of the data directory"
    );
    Ok(())
}

async fn wait_for_masters(master: &MasterContext, level: FeatureLevel) -> LeaderResult {
    loop {
        master.confirm().await?;
        // An interrupted removal must not leave a member to wait for.
        if let Err(error) = master.node.maintain_members().await {
            tracing::debug!(%error, "cannot finish a change of the masters");
        }

        let blockers = upgrade::ask_masters_for(master, FeatureLevel::MINIMUM).await;
        if blockers.is_empty() {
            return Ok(());
        }

        let blockers = blockers.join("; ");
        let advice = "to remove a lost one, put the old programs back first";
        report(master, level, &format!("upgrade and start every master: {blockers}; {advice}"));
        tokio::time::sleep(SURVEY_PAUSE).await;
    }
}

async fn raise(master: &MasterContext, level: FeatureLevel) -> LeaderResult {
    master.system(system::Op::RaiseLevel(v1::RaiseLevel { level: level.get() })).await.map(drop)
}

/// Returns the end of the hold.
async fn hold_chunks(master: &MasterContext) -> LeaderResult<Timestamp> {
    // The term has not decided the time yet: after a downtime the clock still shows the last logged one.
    let logged_ms = master.cluster()?.now.map_or(0, Timestamp::millis);
    let now_ms = logged_ms.max(master.clock.machine_ms());

    let until = Timestamp::from_millis(now_ms + BACKUP_KEEP_S * 1000);
    master.system(system::Op::BeginHold(v1::BeginHold { until: Some(until) })).await?;
    Ok(until)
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
    let name = format!("level-{level}.backup");
    let path = data.join(FOLDER).join(&name);

    let prepared = env.blocking(move || prepare_folder(&data, &name)).await;
    prepared.map_err(|error| failed(format!("{}: {error}", path.display())))?;

    let draft = Draft::new(env, &path)?;
    let mut export = Export::begin(master, None).await.map_err(|status| failed(status.message()))?;
    loop {
        let (bytes, is_last) = export.next().await.map_err(|status| failed(status.message()))?;
        draft.add(env, &bytes).await?;
        if !master.node.has_disk_space() {
            return Err(failed(format!(
                "{}: free some space, or link its folder to another disk",
                path.display()
            )));
        }
        if is_last {
            break;
        }
    }

    let key = master.keys.wrapping_key(&*master.node.kv())?;
    draft.finish(env, &path, master.cluster_id.clone(), Vec::from_iter(key)).await?;
    Ok(path)
}

/// Removes the backup and the drafts of an interrupted attempt: the old programs may have served since.
fn prepare_folder(data: &Path, backup: &str) -> io::Result<()> {
    let folder = data.join(FOLDER);
    fs::create_dir_all(&folder)?;

    for entry in fs::read_dir(&folder)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(backup.as_bytes()) {
            fs::remove_file(entry.path())?;
        }
    }
    RealDisk.sync_dir(data)
}
