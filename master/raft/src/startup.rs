//! Crash recovery at startup: opens the log, the checkpoints and the state store, and reconciles them.
//!
//! The state store is reused only if it is trusted, reaches the start of the log, and is not older than the
//! newest checkpoint. Otherwise it is rebuilt from a checkpoint and the log.
//!
//! If the log starts after everything that is readable, a master with peers is treated as having lost its
//! disk. Its log is moved aside, and it gets everything from the others.

use super::RaftConfig;
use super::log::LogStore;
use super::voter::high_water_marks;
use super::voter::joining::Joining;
use crate::storage::checkpoint::Checkpoints;
use crate::storage::disk_reserve::DiskReserve;
use crate::storage::files::invalid;
use crate::storage::identity::KnownLevel;
use crate::storage::raft_meta::Vote;
use crate::storage::start_error::StartError;
use crate::storage::state_store::StateStore;
use crate::storage::state_store::opening::{self, StoreOptions};
use crate::storage::state_store::sled_trust::RebuildReason;
use crate::storage::{Storage, identity, join_marker};
use dfs_env::disk::if_exists;
use dfs_env::{Disk, Env};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) async fn open(env: &Env, config: &RaftConfig) -> Result<Opened, StartError> {
    let directory = DataDirectory {
        path: config.dir.clone(),
        cluster: config.cluster_id.clone(),
        node: config.id,
        has_others: may_have_others(&*env.disk, config),
        store: StoreOptions { engine: Some(config.state_engine), cache_bytes: config.state_cache_bytes },
        reserve_bytes: config.reserve_bytes,
        storage: config.storage.clone(),
    };

    let opener = env.clone();
    let opened = env.blocking(move || Ok(directory.open(&opener))).await;
    opened.unwrap_or_else(|error| Err(StartError::Failed(error.to_string())))
}

/// Whether other masters may have what this one's data directory lacks.
fn may_have_others(disk: &dyn Disk, config: &RaftConfig) -> bool {
    let has_always_been_alone = identity::exists(disk, &config.dir).unwrap_or(false)
        && !disk.exists(&config.dir.join(high_water_marks::FILE)).unwrap_or(false);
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
    pub level: Arc<KnownLevel>,
    pub disk_reserve: Arc<DiskReserve>,
    /// Keeps other processes out.
    pub lock: identity::DirLock,
}

fn failed(dir: &Path) -> impl Fn(io::Error) -> StartError {
    let dir = dir.display().to_string();
    move |error| {
        let text = error.to_string().replace('\n', " ");
        StartError::Failed(if text.contains(&dir) { text } else { format!("{dir}: {text}") })
    }
}

/// A master's data directory, and how to open it.
pub struct DataDirectory {
    pub path: PathBuf,
    pub cluster: String,
    pub node: u64,
    /// The cluster has more masters than this one.
    pub has_others: bool,
    pub store: StoreOptions,
    pub reserve_bytes: u64,
    pub storage: Storage,
}

impl DataDirectory {
    /// For a program that works on the directory alone, while no master runs.
    pub fn offline(path: &Path, cluster: &str, node: u64, store: StoreOptions) -> Self {
        Self {
            path: path.to_owned(),
            cluster: cluster.to_owned(),
            node,
            has_others: false,
            store,
            reserve_bytes: 0,
            storage: Storage::Disk,
        }
    }

    /// Blocks, and waits for free disk space.
    ///
    /// # Errors
    /// When it is somebody else's, in use, or damaged beyond what the log and the checkpoints can repair.
    pub fn open(&self, env: &Env) -> Result<Opened, StartError> {
        let claimed = identity::claim(&*env.disk, &self.path, &self.cluster, self.node, self.has_others)?;
        self.open_claimed(env, claimed).map_err(failed(&self.path))
    }

    fn open_claimed(&self, env: &Env, claimed: identity::Claimed) -> io::Result<Opened> {
        let identity::Claimed { lock, group } = claimed;
        let dir = &self.path;
        // Opening writes, too.
        let disk_reserve = Arc::new(DiskReserve::open(env, dir, self.reserve_bytes));
        disk_reserve.wait();

        let level = Arc::new(KnownLevel::open(&env.disk, dir)?);
        let open_log =
            |name: &str| LogStore::open(env, &self.storage, &dir.join(name), &disk_reserve, &level);
        self.adopt_next_log(&*env.disk)?;
        let mut log = open_log(LOG)?;
        let snapshots = Checkpoints::open(Arc::clone(&env.disk), dir.join("snapshots"))?;
        let (store, usable) = match &self.storage {
            Storage::Disk => opening::open(dir, self.store, &disk_reserve)?,
            #[cfg(any(test, feature = "sim"))]
            Storage::Sim(store) => (StateStore::Sim(Arc::clone(store)), store.open(&env.disk, dir)?),
        };
        let damaged = snapshots.put_unreadable_aside()?;

        if let Some(hole) = reconcile_store(&log, &snapshots, &store, usable, damaged)? {
            // A restore or a recovery begins a group of one, whatever `peers` still says.
            let is_alone =
                !self.has_others || (group != 0 && !env.disk.exists(&dir.join(high_water_marks::FILE))?);
            // A master that never voted would look empty, and all masters together might form a new cluster.
            let vote = log.state()?.vote.filter(|vote| !is_alone && *vote != Vote::default());
            let Some(vote) = vote else { return Err(refusal(&hole)) };

            tracing::error!(
                "{hole}: it is moved to {OLD_LOG}, and this master gets everything from the others"
            );
            if let StateStore::Fjall(store) = &store {
                // The others may be gone, or damaged too.
                store.put_aside()?;
            }
            log = self.reset_log(&*env.disk, &log, &snapshots, &vote, &open_log)?;
            store.replace(None)?;
        }

        let store = opening::finish_change(store, dir, self.store, &disk_reserve, &snapshots, &self.cluster)?;
        let joining = Joining::of_dir(&env.disk, dir)?;
        Ok(Opened { log, store: Arc::new(store), snapshots, joining, group, level, disk_reserve, lock })
    }

    /// The last step of [`Self::reset_log`]. Opening the log makes it durable.
    fn adopt_next_log(&self, disk: &dyn Disk) -> io::Result<()> {
        let place = self.path.join(LOG);
        let next = self.path.join(NEXT_LOG);
        if disk.exists(&next)? && !disk.exists(&place)? {
            disk.rename(&next, &place)?;
        }
        Ok(())
    }

    /// Moves the log and the checkpoints aside, and keeps only the vote. The master neither votes nor leads
    /// until it has caught up. After a crash at any point, the next start repeats or resumes this.
    fn reset_log(
        &self,
        disk: &dyn Disk,
        log: &LogStore,
        snapshots: &Checkpoints,
        vote: &Vote,
        open_log: &dyn Fn(&str) -> io::Result<LogStore>,
    ) -> io::Result<LogStore> {
        join_marker::create(disk, &self.path)?;
        for (_, data) in snapshots.list()? {
            snapshots.put_aside(&data)?;
        }

        let next = self.path.join(NEXT_LOG);
        let old = self.path.join(OLD_LOG);
        for left in [&next, &old] {
            if_exists(disk.remove_dir_all(left))?;
        }

        let fresh = open_log(NEXT_LOG)?;
        // Save the vote as uncommitted: a former leader must not resume leading with an empty log.
        let saved = fresh.set_vote(Vote::new(vote.leader_id().term, vote.leader_id().node_id));
        fresh.close();
        saved?;

        log.close();
        disk.rename(&self.path.join(LOG), &old)?;
        self.adopt_next_log(disk)?;
        open_log(LOG)
    }
}

fn refusal(hole: &str) -> io::Error {
    invalid(format!("{hole}: {REMEDY}"))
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
