//! Crash recovery at startup: opens the log, the checkpoints and the state store, and reconciles them.
//!
//! The state store is reused only if it is trusted, reaches the start of the log, and is not older than the
//! newest checkpoint. Otherwise it is rebuilt from a checkpoint and the log.
//!
//! If the log starts after everything that is readable, a master with peers is treated as having lost its
//! disk. Its log is moved aside, and it gets everything from the others.

use super::RaftConfig;
use super::log::LogStore;
use super::log::disk::DiskLog;
#[cfg(any(test, feature = "sim"))]
use super::log::sim::SimLog;
use super::voter::high_water_marks;
use super::voter::joining::Joining;
use crate::storage::checkpoint::Checkpoints;
use crate::storage::disk_reserve::DiskReserve;
use crate::storage::files::{invalid, sync_dir};
use crate::storage::raft_meta::Vote;
#[cfg(any(test, feature = "sim"))]
use crate::storage::sim::SimStorage;
use crate::storage::start_error::StartError;
use crate::storage::state_store::StateStore;
use crate::storage::state_store::opening::{self, StoreOptions};
use crate::storage::state_store::sled_trust::RebuildReason;
use crate::storage::{Storage, identity, join_marker};
use dfs_env::Env;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

pub(super) async fn open(env: &Env, config: &RaftConfig) -> Result<Opened, StartError> {
    let others = may_have_others(config);
    match &config.storage {
        #[cfg(any(test, feature = "sim"))]
        Storage::Sim(storage) => open_sim(storage, &config.cluster_id, config.id, others),
        Storage::Disk => {
            let disks = env.clone();
            let dir = config.dir.clone();
            let cluster = config.cluster_id.clone();
            let id = config.id;
            let options =
                StoreOptions { engine: Some(config.state_engine), cache_bytes: config.state_cache_bytes };
            let reserve = config.reserve_bytes;
            env.blocking(move || Ok(open_disk(&disks, &dir, &cluster, id, others, options, reserve)))
                .await
                .unwrap_or_else(|error| Err(StartError::Failed(error.to_string())))
        }
    }
}

/// Whether other masters may have what this one's data directory lacks.
fn may_have_others(config: &RaftConfig) -> bool {
    let has = |name| matches!(config.storage, Storage::Disk) && config.dir.join(name).exists();
    let has_always_been_alone = has("IDENTITY") && !has(high_water_marks::FILE);
    config.join || config.peers.len() > 1 || !(config.bootstrap || has_always_been_alone)
}

const LOG: &str = "log";
/// The directory of a replacement log, and the one to which the replaced log is moved.
const NEXT_LOG: &str = "log.next";
const OLD_LOG: &str = "log.old";

/// Advice for the operator when a data directory is damaged beyond repair. An older copy of the directory is
/// no remedy: the master would vote with outdated state.
pub const REMEDY: &str = "if a majority of the masters is intact, move the data directory away and start \
    this master on an empty one (with `peers`, `join = true` or `bootstrap = false` in its settings); \
    otherwise run `dfs-master recover` on an intact master, or `dfs-master restore` with a backup; never put \
    back an older copy of the directory";

/// A master's storage, open.
pub struct Opened {
    pub log: LogStore,
    pub store: Arc<StateStore>,
    pub snapshots: Checkpoints,
    pub joining: Joining,
    /// Which restore or recovery began the group; 0: none.
    pub group: u64,
    pub disk_reserve: Arc<DiskReserve>,
    /// Keeps other processes out; None in the simulator.
    pub lock: Option<identity::DirLock>,
}

fn failed(dir: &Path) -> impl Fn(io::Error) -> StartError {
    let dir = dir.display().to_string();
    move |error| {
        let text = error.to_string().replace('\n', " ");
        StartError::Failed(if text.contains(&dir) { text } else { format!("{dir}: {text}") })
    }
}

/// Opens a data directory. `others`: the cluster has more masters than this one. Blocks, and waits for free
/// disk space.
///
/// # Errors
/// When it is somebody else's, in use, or damaged beyond what log and snapshots can repair.
pub fn open_disk(
    env: &Env,
    dir: &Path,
    cluster: &str,
    node: u64,
    others: bool,
    options: StoreOptions,
    reserve_bytes: u64,
) -> Result<Opened, StartError> {
    let identity::Claimed { lock, group } = identity::claim(dir, cluster, node, others)?;
    let failed = failed(dir);
    // Opening writes, too.
    let disk_reserve = Arc::new(DiskReserve::open(env, dir, reserve_bytes));
    disk_reserve.wait();

    let mut joining = Joining::of_dir(dir).map_err(&failed)?;
    let mut log = open_log(dir, &disk_reserve).map_err(&failed)?;
    let snapshots = Checkpoints::open(dir.join("snapshots")).map_err(&failed)?;
    let (store, usable) = opening::open(dir, options, &disk_reserve).map_err(&failed)?;
    let damaged = snapshots.put_unreadable_aside().map_err(&failed)?;
    let hole = reconcile_store(&LogStore::Disk(log.clone()), &snapshots, &store, usable, damaged);

    if let Some(hole) = hole.map_err(&failed)? {
        // A restore or a recovery begins a group of one, whatever `peers` still says.
        let is_alone = !others || (group != 0 && !dir.join(high_water_marks::FILE).exists());
        // A master that never voted would look empty, and all masters together might form a new cluster.
        let vote = log.vote().map_err(&failed)?.filter(|vote| !is_alone && *vote != Vote::default());
        let Some(vote) = vote else { return Err(failed(refusal(&hole))) };
        tracing::error!("{hole}: it is moved to {OLD_LOG}, and this master gets everything from the others");
        if let StateStore::Fjall(store) = &store {
            // The others may be gone, or damaged too.
            store.put_aside().map_err(&failed)?;
        }
        log = reset_log(dir, &log, &snapshots, &vote, &disk_reserve).map_err(&failed)?;
        joining = Joining::of_dir(dir).map_err(&failed)?;
        store.replace(None).map_err(&failed)?;
    }

    let store = opening::finish_change(store, dir, options, &disk_reserve, &snapshots, cluster);
    let store = Arc::new(store.map_err(&failed)?);
    let log = LogStore::Disk(log);
    Ok(Opened { log, store, snapshots, joining, group, disk_reserve, lock: Some(lock) })
}

/// Opens simulated storage.
///
/// # Errors
/// When it is another master's.
#[cfg(any(test, feature = "sim"))]
pub fn open_sim(
    storage: &Arc<SimStorage>,
    cluster: &str,
    node: u64,
    others: bool,
) -> Result<Opened, StartError> {
    storage.claim(cluster, node, others)?;
    if storage.is_durable() {
        // All that a real one has at its start is synced.
        storage.kv().flush().map_err(|error| StartError::Failed(error.to_string()))?;
    }

    let log = LogStore::Sim(SimLog::open(Arc::clone(storage)));
    let snapshots = Checkpoints::Sim(Arc::clone(storage));
    let store = Arc::new(StateStore::Sim(Arc::clone(storage)));
    let hole = reconcile_store(&log, &snapshots, &store, Ok(()), false);
    hole.and_then(|hole| hole.map_or(Ok(()), |hole| Err(refusal(&hole))))
        .map_err(|error| StartError::Failed(error.to_string()))?;

    let joining = Joining::of_sim(storage);
    Ok(Opened {
        log,
        store,
        snapshots,
        joining,
        group: 0,
        disk_reserve: Arc::new(DiskReserve::unlimited()),
        lock: None,
    })
}

fn refusal(hole: &str) -> io::Error {
    invalid(format!("{hole}: {REMEDY}"))
}

fn open_log(dir: &Path, disk_reserve: &Arc<DiskReserve>) -> io::Result<DiskLog> {
    let log = dir.join(LOG);
    let next = dir.join(NEXT_LOG);
    if next.exists() && !log.exists() {
        // The master stopped in the middle of `reset_log`.
        fs::rename(next, &log)?;
        sync_dir(dir)?;
    }
    DiskLog::open(&log, disk_reserve)
}

/// Moves the log and the checkpoints aside, and keeps only the vote. The master neither votes nor leads until
/// it has caught up. After a crash at any point, the next start repeats or resumes this.
fn reset_log(
    dir: &Path,
    log: &DiskLog,
    snapshots: &Checkpoints,
    vote: &Vote,
    disk_reserve: &Arc<DiskReserve>,
) -> io::Result<DiskLog> {
    join_marker::create(dir)?;
    for (_, data) in snapshots.list()? {
        snapshots.put_aside(&data)?;
    }

    let place = dir.join(LOG);
    let next = dir.join(NEXT_LOG);
    let old = dir.join(OLD_LOG);
    for left in [&next, &old] {
        match fs::remove_dir_all(left) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }

    let fresh = DiskLog::open(&next, disk_reserve)?;
    // Save the vote as uncommitted: a former leader must not resume leading with an empty log.
    let vote = Vote::new(vote.leader_id().term, vote.leader_id().node_id);
    let saved = futures::executor::block_on(fresh.save_vote(vote));
    fresh.close();
    saved?;
    log.close();
    fs::rename(&place, old)?;
    fs::rename(next, &place)?;
    sync_dir(dir)?;
    DiskLog::open(&place, disk_reserve)
}

/// Reconciles the state store with the log and the checkpoints. Returns a reason if nothing readable reaches
/// the start of the log. `damaged`: a checkpoint was already moved aside.
pub(super) fn reconcile_store(
    log: &LogStore,
    snapshots: &Checkpoints,
    store: &StateStore,
    usable: Result<(), RebuildReason>,
    mut damaged: bool,
) -> io::Result<Option<String>> {
    let (purged, last) = log.ends()?;
    let kept = snapshots.list()?;
    let newest = kept.first().and_then(|(meta, _)| meta.last_log_id);
    let applied = usable.and_then(|()| store.applied().map_err(RebuildReason::Unreadable)).map(|(id, _)| id);
    let joins_log = applied.as_ref().is_ok_and(|id| id.is_some() && (purged..=last).contains(id));
    let reason = match applied {
        Err(reason) => reason,
        Ok(applied) if applied < purged => RebuildReason::BehindLog,
        Ok(applied) if applied < newest => RebuildReason::BehindCheckpoint,
        Ok(_) => return Ok(None),
    };

    for (meta, data) in kept.iter().filter(|(meta, _)| meta.last_log_id >= purged) {
        match data.verify() {
            Ok(_) => {
                tracing::info!(
                    %reason,
                    snapshot = %meta.snapshot_id,
                    "rebuilding the state store from checkpoint and log"
                );
                if matches!(reason, RebuildReason::BehindLog) {
                    // Its space may be what an earlier attempt lacked.
                    store.replace(None)?;
                }
                return store.replace(Some(data)).map(|()| None);
            }
            Err(error) => {
                tracing::warn!(
                    snapshot = %meta.snapshot_id,
                    %error,
                    "cannot use a checkpoint; moving it aside"
                );
                snapshots.put_aside(data)?;
                damaged = true;
            }
        }
    }

    if joins_log {
        // The damaged checkpoint was never installed.
        return Ok(None);
    }

    let hole =
        format!("the state store cannot be used ({reason}) and no readable checkpoint reaches the log");
    if let Some(purged) = purged {
        return Ok(Some(format!("{hole}, which begins at entry {}", purged.index + 1)));
    }
    if damaged && last.is_none() {
        // The state after a restore: the checkpoint was the only copy of the data.
        return Err(refusal(&hole));
    }

    if last.is_some() {
        tracing::info!(%reason, "rebuilding the state store from the log");
    }
    store.replace(None).map(|()| None)
}
