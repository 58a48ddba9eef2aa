//! What outlives a simulated master: its disk, with the real files, and its state store.

use crate::disk::{Losses, SimDisk};
use crate::env::{Clocks, env};
use dfs_env::Env;
use dfs_env::defect::{self, Defect};
use dfs_master::raft::log::LogStore;
use dfs_master::state::Kv;
use dfs_master::storage::disk_reserve::DiskReserve;
use dfs_master::storage::{Checkpoints, SimStore, Storage, join_marker};
use rand::{Rng, RngExt, rngs::SmallRng};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The data directory.
pub const DATA: &str = "/data";

/// The storage of one simulated master. Start the master on it again after a crash.
pub struct SimStorage {
    pub disk: SimDisk,
    store: Arc<SimStore>,
}

impl Deref for SimStorage {
    type Target = SimStore;

    fn deref(&self) -> &SimStore {
        &self.store
    }
}

/// What a crash lost.
#[derive(Default)]
pub struct Crashed {
    pub files: Losses,
    pub state_lost: bool,
}

fn path_of(name: &str) -> PathBuf {
    Path::new(DATA).join(name)
}

fn is_checkpoint(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "snapshot")
}

impl SimStorage {
    /// Empty storage whose syncs take no time.
    pub fn new() -> Arc<Self> {
        Arc::new(Self { disk: SimDisk::of_master(), store: SimStore::new() })
    }

    /// Empty storage on which a sync of the log takes this long.
    pub fn with_sync_time(time: Duration) -> Arc<Self> {
        let storage = Self::new();
        storage.set_sync_time(time);
        storage
    }

    /// Empty storage that keeps the state's rows in `rows`.
    pub fn with_store(rows: Box<dyn Kv>) -> Arc<Self> {
        Arc::new(Self { disk: SimDisk::of_master(), store: SimStore::over(rows) })
    }

    /// For the master's settings. Its environment must have [`Self::disk`].
    pub fn setting(&self) -> Storage {
        Storage::Sim(Arc::clone(&self.store))
    }

    /// The process has ended. The page cache stays.
    pub fn kill(&self, random: &mut SmallRng) -> io::Result<Crashed> {
        self.disk.resume();
        let state_lost = random.random();
        if state_lost {
            self.store.lose_unflushed()?;
        }
        Ok(Crashed { state_lost, ..Crashed::default() })
    }

    pub fn cut_power(&self, random: &mut SmallRng) -> io::Result<Crashed> {
        self.store.cut_power()?;
        Ok(Crashed { files: self.disk.crash(random.next_u64()), state_lost: true })
    }

    /// One of the two.
    pub fn crash(&self, random: &mut SmallRng) -> io::Result<Crashed> {
        if random.random() { self.cut_power(random) } else { self.kill(random) }
    }

    /// Makes this storage a copy of `other`. The next start rebuilds the state store, unless it is durable. A
    /// copy of empty storage is a new disk.
    pub fn copy_from(&self, other: &Self) -> io::Result<()> {
        self.disk.wipe(Path::new(DATA));
        self.disk.copy_from(&other.disk);
        self.store.copy_from(&other.store)
    }

    pub fn copy(&self) -> io::Result<Arc<Self>> {
        let copy = Self::new();
        copy.copy_from(self).map(|()| copy)
    }

    /// An environment in which to open the files from outside the simulation.
    pub fn inspection(&self) -> Env {
        env(&self.disk, &Arc::<Clocks>::default(), 0)
    }

    /// Whether the master has voted for the cluster's founder and is not a member yet.
    pub fn is_founding(&self) -> bool {
        self.disk.named(join_marker::FILE) == [join_marker::FOUNDING]
    }

    /// Whether a master has started on this storage and is not joining.
    pub fn is_member(&self) -> bool {
        self.disk.has(&path_of("IDENTITY")) && !self.disk.has(&path_of(join_marker::FILE))
    }

    /// Whether a start has found nothing readable that reaches the log, and has moved the log aside.
    pub fn has_given_up_its_log(&self) -> bool {
        self.disk.has(&path_of("log.old"))
    }

    /// Oldest first.
    pub fn checkpoint_files(&self) -> Vec<PathBuf> {
        self.disk.paths().into_iter().filter(|path| is_checkpoint(path)).collect()
    }

    /// Whether the state can be rebuilt without the newest checkpoint. It cannot if a leader has just sent
    /// that one: the log then begins after it, and the state store is its only other copy until the next
    /// checkpoint.
    fn has_spare_checkpoint(&self) -> io::Result<bool> {
        let env = self.copy()?.inspection();
        let checkpoints = Checkpoints::open(Arc::clone(&env.disk), path_of("snapshots"))?.list()?;
        let log = LogStore::open(
            &env,
            &Storage::Disk,
            &path_of("log"),
            &Arc::new(DiskReserve::unlimited()),
            &Arc::default(),
        )?;
        let (purged, _) = log.ends()?;

        // With this defect the log always begins after the newest checkpoint, which the simulator must detect.
        let older = checkpoints.get(1).filter(|_| !self.is_durable());
        Ok(older.is_some_and(|(meta, _)| meta.last_log_id >= purged || defect::has(Defect::PurgedEarly)))
    }

    /// Flips a bit in the newest checkpoint. False: there is no spare one.
    pub fn rot_checkpoint(&self, random: &mut SmallRng) -> io::Result<bool> {
        if !self.has_spare_checkpoint()? {
            return Ok(false);
        }
        let newest = self.checkpoint_files().pop();
        Ok(self.disk.rot(random.next_u64(), |path, _| Some(path) == newest.as_deref()).is_some())
    }
}
