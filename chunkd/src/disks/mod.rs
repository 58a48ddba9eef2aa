//! The disks of a running daemon: they are added, drained, levelled and removed one by one.
//!
//! ```text
//!   ── add ──► in use ◄── undrain ── draining ── it is empty ──► drained ── remove ──► removed
//!                │  └────── drain ──────►                                                ▲
//!                └── an error ──► failed ── remove ──────────────────────────────────────┘
//!                                    └── add, of another disk at that path ──► in use
//! ```

mod add;
mod mover;
mod plan;

use crate::data_dir::cluster_history::History;
use crate::data_dir::disk_states::DiskStates;
use crate::data_dir::erase;
use crate::data_dir::term_fence::TermFence;
use crate::store::Store;
use crate::store::dirs::DataDir;
use crate::store::load::LoadMeter;
use dfs_proto::error::ErrorCode;
use dfs_proto::storage::StorageClass;
use dfs_proto::units::format_bytes;
use dfs_proto::v1::{self, DiskChange};
use dfs_proto::{FsError, FsResult};
use futures::future::join;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

/// The result of a drain's last pass.
#[derive(Clone, Default)]
struct DrainState {
    is_complete: bool,
    obstacle: String,
    /// The passes in a row that have found only files that cannot be moved.
    waiting_passes: u64,
}

pub struct Disks {
    store: Store,
    terms: Arc<TermFence>,
    history: Arc<History>,
    cluster: String,
    node: u64,
    /// Held during each change.
    states: Arc<tokio::sync::Mutex<DiskStates>>,
    changes: watch::Sender<()>,
    /// Held by the thread that takes the last step of a drain.
    finishing: Arc<tokio::sync::Mutex<()>>,
    /// A leaf lock.
    drains: Mutex<BTreeMap<PathBuf, DrainState>>,
    /// The open chunks on draining disks, until the next heartbeat. A leaf lock.
    wanted_seals: Mutex<BTreeSet<u64>>,
}

fn refusal(text: impl Into<String>) -> FsError {
    FsError::new(ErrorCode::ErrorInvalid, text.into())
}

impl Disks {
    pub fn new(
        store: Store,
        terms: Arc<TermFence>,
        history: Arc<History>,
        cluster: String,
        node: u64,
        states: DiskStates,
    ) -> Self {
        for dir in store.0.dirs.all() {
            dir.set_draining(states.draining.contains(&dir.path));
            dir.set_class(states.class_of(&dir.path));
        }

        Self {
            store,
            terms,
            history,
            cluster,
            node,
            states: Arc::new(tokio::sync::Mutex::new(states)),
            changes: watch::Sender::new(()),
            finishing: Arc::default(),
            drains: Mutex::default(),
            wanted_seals: Mutex::default(),
        }
    }

    /// The background work. It never returns.
    pub async fn run(&self) {
        join(self.keep_moving(), self.keep_dropping_duplicates()).await;
    }

    /// A disk that is added again may bring duplicates.
    async fn keep_dropping_duplicates(&self) {
        let mut changes = self.changes.subscribe();
        loop {
            self.store.drop_spares().await;
            let _never_closed = changes.changed().await;
        }
    }

    /// Each directory's state, for a heartbeat.
    pub fn report(&self, meter: &LoadMeter) -> Vec<v1::DirState> {
        let report = |dir: Arc<DataDir>| {
            let [read_micros, write_micros] = meter.latencies(&dir);
            let mut state = v1::DirState { read_micros, write_micros, ..self.store.0.dirs.report(&dir) };
            if state.draining && !state.failed {
                let drain = self.drain_state(&dir.path);
                state.drained = drain.is_complete;
                state.problem = drain.obstacle;
            }
            state
        };
        self.store.0.dirs.all().map(report).collect()
    }

    /// The chunks that the leader should seal, because only sealed ones can move.
    pub fn take_wanted_seals(&self) -> Vec<u64> {
        std::mem::take(&mut *self.wanted_seals.lock()).into_iter().collect()
    }

    fn drain_state(&self, path: &Path) -> DrainState {
        self.drains.lock().get(path).cloned().unwrap_or_default()
    }

    /// Carries out an order of the leader. It may be repeated.
    pub async fn change(self: &Arc<Self>, order: v1::DiskOrder) -> FsResult<()> {
        let mut states = Arc::clone(&self.states).lock_owned().await;
        let this = Arc::clone(self);
        let is_removal = order.change() == DiskChange::Remove;
        self.store.0.env.blocking(move || Ok(this.apply(&order, &mut states))).await??;
        if is_removal {
            self.store.forget_detached().await;
        }
        self.changes.send_replace(());
        Ok(())
    }

    /// Blocks.
    fn apply(&self, order: &v1::DiskOrder, states: &mut DiskStates) -> FsResult<()> {
        let path = Path::new(&order.path);
        let Some(dir) = self.store.0.dirs.find(path) else {
            let is_done = order.change() == DiskChange::Remove && states.removed.contains(path);
            return if is_done { Ok(()) } else { Err(refusal("it is not a data directory of this daemon")) };
        };

        match order.change() {
            DiskChange::Drain if dir.is_draining() => Ok(()),
            DiskChange::Drain => self.check_drain(&dir).and_then(|()| self.set_draining(&dir, true, states)),
            DiskChange::Undrain if dir.failure().is_some() => {
                Err(refusal("it has failed: replace or remove it"))
            }
            DiskChange::Undrain => self.set_draining(&dir, false, states),
            DiskChange::Remove => self.remove(&dir, order.has_failed, states),
            DiskChange::SetClass => self.set_class(&dir, StorageClass(order.class), states),
            DiskChange::None => Err(refusal("this daemon does not support the command: upgrade dfs-chunkd")),
        }
    }

    fn check_drain(&self, dir: &Arc<DataDir>) -> FsResult<()> {
        if dir.failure().is_some() {
            return Err(refusal("it has failed, so the leader replaces its replicas: remove it after that"));
        }

        let dirs = &self.store.0.dirs;
        let others = dirs.in_use().into_iter().filter(|other| other.path != dir.path);
        let Some(room) = others.map(|other| dirs.room(&other)).reduce(u64::saturating_add) else {
            return Err(refusal("the daemon has no other disk in use: add one, or run `dfs node drain`"));
        };

        let room = room.saturating_sub(dirs.draining_bytes());
        if dir.used_bytes() > room {
            return Err(refusal(format!(
                "it holds {}, and the daemon's other disks have {} free: add a disk, or run `dfs node drain`",
                format_bytes(dir.used_bytes()),
                format_bytes(room)
            )));
        }
        Ok(())
    }

    fn set_draining(&self, dir: &DataDir, draining: bool, states: &mut DiskStates) -> FsResult<()> {
        // A disk is often drained because it is about to hang.
        let mut dirs = self.working_dirs();
        dirs.retain(|other| !draining || other.path != dir.path);
        self.record(states, &dirs, |states| {
            states.draining.remove(&dir.path);
            states.draining.extend(draining.then(|| dir.path.clone()));
        })?;

        self.drains.lock().remove(&dir.path);
        dir.set_draining(draining);
        tracing::info!(dir = %dir.path.display(), draining, "the state of a data directory has changed");
        Ok(())
    }

    fn set_class(&self, dir: &DataDir, class: StorageClass, states: &mut DiskStates) -> FsResult<()> {
        self.record(states, &self.working_dirs(), |states| states.set_class(&dir.path, class))?;
        self.store.set_class(dir, class);
        tracing::info!(dir = %dir.path.display(), %class, "the class of a data directory was set");
        Ok(())
    }

    /// `may_lose_replicas`: the leader knows that it has failed.
    fn remove(&self, dir: &Arc<DataDir>, may_lose_replicas: bool, states: &mut DiskStates) -> FsResult<()> {
        let has_failed = dir.failure().is_some();
        let is_drained = dir.is_usable()
            && dir.is_draining()
            && self.drain_state(&dir.path).is_complete
            && self.store.contents(dir).is_empty();
        if !is_drained && !(has_failed && may_lose_replicas) {
            return Err(refusal("it is not drained: run `dfs disk drain --wait` first"));
        }

        let mut others = self.working_dirs();
        others.retain(|other| other.path != dir.path);
        self.record(states, &others, |states| {
            states.draining.remove(&dir.path);
            states.classes.remove(&dir.path);
            states.removed.insert(dir.path.clone());
        })?;

        self.forget(&dir.path);
        self.store.detach(dir);
        tracing::info!(dir = %dir.path.display(), "a data directory was removed");
        if is_drained && let Err(error) = erase::disown(&*self.store.0.env.disk, &dir.path) {
            tracing::warn!(dir = %dir.path.display(), %error, "cannot erase the identity of a removed disk");
        }
        Ok(())
    }

    fn forget(&self, path: &Path) {
        self.terms.remove(path);
        self.history.remove(path);
        self.drains.lock().remove(path);
    }

    /// The directories that can be written now.
    fn working_dirs(&self) -> Vec<Arc<DataDir>> {
        let works = |dir: &Arc<DataDir>| dir.failure().is_none() && dir.stalled_for() < self.store.patience();
        self.store.0.dirs.all().filter(works).collect()
    }

    /// Stores a change in these directories. It takes effect only if one of them has it. Blocks.
    fn record(
        &self,
        states: &mut DiskStates,
        dirs: &[Arc<DataDir>],
        change: impl FnOnce(&mut DiskStates),
    ) -> io::Result<()> {
        states.version += 1;
        let mut changed = states.clone();
        change(&mut changed);

        changed.store(&*self.store.0.env.disk, dirs)?;
        *states = changed;
        Ok(())
    }
}
