//! Recovery from quorum loss: turns the log and state of the last surviving master into a group of one.
//!
//! ```text
//!   IDENTITY, log/, snapshots/, state-N/ ──> RECOVERY: all of it as a backup file, synced and checked
//!        ──> IDENTITY first, then the rest, moved into before-recovery/
//!        ──> RECOVERY restored (`restore`) ──> served
//! ```
//!
//! Every log entry is applied, even one that may not have been committed: its proposer never saw it fail.
//! Entries that only the lost masters had are lost. Recovery therefore works like a restore and has the same
//! effects: it skips every number that those entries may have assigned, ends all sessions, and shows chunk
//! daemons and other masters a later group. A crash at any point leaves a directory that no master uses and
//! that a repeated recovery resumes.

use super::file::Backup;
use super::restore::original::Original;
use super::restore::{Restore, Restored};
use super::source::Source;
use crate::raft::replay::replay;
use crate::raft::replica::ReplicaState;
use crate::raft::startup::DataDirectory;
use crate::storage::identity::{self, BEFORE, RECOVERY, RESTORING};
use crate::storage::start_error::StartError;
use crate::storage::state_store::opening::StoreOptions;
use crate::{Config, state};
use dfs_env::Disk;
use dfs_env::Env;
use dfs_env::disk::RealDisk;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

/// Turns a stopped master's data directory into that of a group of one. `restore` identifies the master; its
/// source is unused.
///
/// # Errors
/// `Usage` when the directory is no master's of this cluster, or its master had not caught up with the
/// others; `Failed` when another process uses it, the others still serve, or it cannot be read or written.
pub async fn recover(env: &Env, restore: Restore, config: &Config) -> Result<Restored, StartError> {
    let dir = restore.dir.clone();
    let failed = |error: io::Error| {
        StartError::Failed(format!("data directory {}: {error}", dir.display()).replace('\n', " "))
    };
    let before = dir.join(BEFORE);

    // Once IDENTITY has been moved, RECOVERY holds everything that is needed.
    if dir.join("IDENTITY").exists() {
        if before.exists() && !dir.join(RECOVERY).exists() {
            let text = format!(
                "data directory {}: {BEFORE} is left from an earlier recovery: move it away",
                dir.display()
            );
            return Err(StartError::Usage(text));
        }

        write_recovery(env, &restore, config).await?;
        let lock = identity::lock(&RealDisk, &dir)?;
        let from = dir.clone();
        let to = before.clone();
        env.blocking(move || {
            fs::create_dir_all(&to)?;
            fs::rename(from.join("IDENTITY"), to.join("IDENTITY"))?;
            RealDisk.sync_dir(&to)?;
            RealDisk.sync_dir(&from)
        })
        .await
        .map_err(failed)?;
        drop(lock);
    } else if !dir.join(RECOVERY).exists() {
        return Err(StartError::Usage(format!("data directory {}: it holds no master data", dir.display())));
    }

    if !dir.join(RESTORING).exists() {
        move_away(&dir, &before).map_err(failed)?;
    }

    let file = dir.join(RECOVERY);
    let restore = Restore { source: Source::at(&file), ..restore };
    let mut prepared = restore.prepare(env).await?;
    // The survivor may lack the last revocations. A daemon that does not answer now tells when it attaches.
    prepared.collect_revocations(env, config, &BTreeSet::new()).await;
    let restored = restore.finish(env, prepared, config.trust_clock).await?;
    fs::remove_file(&file).and_then(|()| RealDisk.sync_dir(&dir)).map_err(failed)?;
    Ok(restored)
}

/// Applies the whole log, and writes the state to RECOVERY.
async fn write_recovery(env: &Env, restore: &Restore, config: &Config) -> Result<(), StartError> {
    let store = StoreOptions { engine: None, cache_bytes: config.state_cache_bytes };
    let directory = DataDirectory::offline(&restore.dir, &restore.cluster, restore.id, store);
    let failed = |error: &dyn std::fmt::Display| {
        StartError::Failed(format!("data directory {}: {error}", restore.dir.display()).replace('\n', " "))
    };
    let disk = env.clone();
    let opened = env.blocking(move || Ok(directory.open(&disk))).await;
    let opened = opened.unwrap_or_else(|error| Err(StartError::Failed(error.to_string())))?;

    if opened.joining.active() {
        return Err(StartError::Usage(format!(
            "data directory {}: its master had not caught up with the others: recover another master, \
             or restore a backup",
            restore.dir.display()
        )));
    }

    let store = Arc::clone(&opened.store);
    let log = opened.log.clone();
    let lock = opened.lock;
    let shared = ReplicaState::new(
        env.clone(),
        restore.cluster.clone(),
        opened.store,
        opened.snapshots,
        opened.joining,
        opened.disk_reserve,
        u64::MAX,
    );

    let shared = Arc::new(shared.map_err(|error| failed(&error))?);

    // A master whose recovery is refused goes on as a member, so it must have applied only committed entries.
    let committed = log.state().map_err(|error| failed(&error))?.committed;
    replay(log.clone(), &shared, committed).await.map_err(|error| failed(&error))?;
    let row = state::cluster_row(&*store).map_err(|error| failed(&error))?;
    if let Err(refusal) = Original::new(&shared.applied().1, row).check(env, config).await {
        let close = move || {
            log.close();
            store.close()
        };
        env.blocking(close).await.map_err(|error| failed(&error))?;
        return Err(refusal);
    }

    let (_, last) = log.ends().map_err(|error| failed(&error))?;
    replay(log.clone(), &shared, last).await.map_err(|error| failed(&error))?;

    let path = restore.dir.join(RECOVERY);
    let written = env
        .blocking(move || {
            write(&shared, &path)?;
            drop(shared);
            log.close();
            store.close()
        })
        .await;
    drop(lock);
    written.map_err(|error| failed(&error))
}

fn write(shared: &Arc<ReplicaState>, path: &Path) -> io::Result<()> {
    let draft = path.with_extension("tmp");
    let mut file = fs::File::create(&draft)?;
    let mut backup = Backup::begin(shared)?;
    while let Some(bytes) = backup.piece()? {
        file.write_all(&bytes)?;
    }
    file.sync_all()?;
    Source::at(&draft).check()?;
    fs::rename(&draft, path)?;
    RealDisk.sync_dir(path.parent().unwrap_or(path))
}

/// Moves the lost group's files aside. They are kept because no other copy exists.
fn move_away(dir: &Path, before: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let stays = name == dfs_transport::tls::authority::SEEDS_FILE
            || name == "LOCK"
            || name == "lost+found"
            || name == RECOVERY
            || name == BEFORE;
        if !stays {
            fs::rename(dir.join(&name), before.join(&name))?;
        }
    }
    RealDisk.sync_dir(before)?;
    RealDisk.sync_dir(dir)
}
