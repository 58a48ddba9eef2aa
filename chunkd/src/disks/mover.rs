//! Moves chunks between the disks of a daemon, one at a time: off draining disks, and then off the fullest.

use super::plan::Levelling;
use super::{Disks, DrainState};
use crate::data_dir::backup_files::BackupFiles;
use crate::data_dir::identity::first_chunk_file;
use crate::store::dirs::{DataDir, WantedClass};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::WANTED_SEALS_MAX;
use dfs_proto::storage::StorageClass;
use dfs_proto::{ChunkId, FsError, FsResult};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two passes while a drain is incomplete, and otherwise.
const DRAIN_PAUSE: Duration = Duration::from_secs(2);
const LEVELLING_PAUSE: Duration = Duration::from_secs(60);
/// The pause after a chunk that was skipped, so that levelling does not spin on it.
const SKIP_PAUSE: Duration = Duration::from_millis(100);
/// Beside clients, the disks rest this many times as long as each move took.
const DRAIN_REST: u32 = 1;
const LEVELLING_REST: u32 = 9;
const REST_MAX: Duration = Duration::from_secs(60);
/// A move from a disk that hangs must not hold up the other disks for ever.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// A drain that has only waited for so many passes says what for.
const WAITING_PASSES: u64 = 15;

impl Disks {
    pub(super) async fn keep_moving(&self) {
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let draining: Vec<_> =
                self.store.0.dirs.all().filter(|dir| dir.is_draining() && dir.is_usable()).collect();

            let mut is_drained = true;
            for dir in draining {
                let state = self.drain(&dir).await;
                is_drained &= state.is_complete;
                self.drains.lock().insert(dir.path.clone(), state);
            }
            if is_drained && self.level().await {
                continue;
            }

            if self.store.0.dirs.all().len() == 1 {
                let _never_closed = changes.changed().await;
            } else {
                let pause = if is_drained { LEVELLING_PAUSE } else { DRAIN_PAUSE };
                let _either = timeout(pause, changes.changed()).await;
            }
        }
    }

    async fn drain(&self, dir: &Arc<DataDir>) -> DrainState {
        let contents = self.store.contents(dir);
        let open = contents.unsealed.iter().chain(&contents.duplicates);
        self.wanted_seals.lock().extend(open.take(WANTED_SEALS_MAX).map(|chunk| chunk.get()));

        let mut failure = None;
        for &(chunk, bytes) in &contents.sealed {
            if !dir.is_draining() || !dir.is_usable() {
                return DrainState::default();
            }
            if let Err(error) = self.move_off(chunk, bytes, dir.class()).await {
                let is_final = matches!(error.code, ErrorCode::ErrorNoSpace | ErrorCode::ErrorTimedOut);
                failure = Some(error);
                if is_final {
                    break;
                }
            }
        }

        if contents.is_empty() {
            failure = self.finish_drain(dir).await.err();
        }

        let is_waiting = contents.sealed.is_empty() && !contents.is_empty();
        let waiting_passes = if is_waiting { self.drain_state(&dir.path).waiting_passes + 1 } else { 0 };
        let obstacle = match &failure {
            Some(error) => error.message.clone(),
            None if waiting_passes > WAITING_PASSES => format!(
                "{} chunks are not sealed, and {} duplicate files cannot be removed yet",
                contents.unsealed.len() + contents.staged,
                contents.duplicates.len()
            ),
            None => String::new(),
        };
        DrainState { is_complete: contents.is_empty() && failure.is_none(), obstacle, waiting_passes }
    }

    async fn move_off(&self, chunk: ChunkId, bytes: u64, class: StorageClass) -> FsResult<()> {
        let target = self.store.0.dirs.place_in(WantedClass::preferably(class), bytes, bytes)?;
        if target.is_draining() {
            return Err(FsError::new(ErrorCode::ErrorNoSpace, "no other disk works"));
        }
        self.move_and_rest(chunk, target, DRAIN_REST).await
    }

    /// Moves the backups, and checks that the disk itself has no chunk file left.
    async fn finish_drain(&self, dir: &DataDir) -> FsResult<()> {
        let hangs = || FsError::new(ErrorCode::ErrorTimedOut, "a disk does not respond");
        let turn = Arc::clone(&self.finishing).try_lock_owned().map_err(|_| hangs())?;
        let store = self.store.clone();
        let path = dir.path.clone();

        let finish = self.store.0.env.blocking(move || {
            let _turn = turn;
            let disk = &*store.0.env.disk;
            BackupFiles { disk, dirs: &store.0.dirs, reserve_bytes: 0 }.move_out_of(&path)?;
            first_chunk_file(disk, &path)
        });
        let Some(file) = timeout(MOVE_TIMEOUT, finish).await.map_err(|_| hangs())?? else { return Ok(()) };

        let text =
            format!("the daemon does not use the file {}: restart it, and see its log", file.display());
        Err(FsError::new(ErrorCode::ErrorIo, text))
    }

    /// Levels two disks of each class. True: a chunk has moved.
    async fn level(&self) -> bool {
        let mut classes = BTreeMap::<_, Vec<_>>::new();
        for dir in self.store.0.dirs.in_use() {
            classes.entry(dir.class()).or_default().push(dir);
        }

        let mut has_moved = false;
        let changes = self.changes.subscribe();
        for dirs in classes.values() {
            has_moved |= self.level_class(dirs, &changes).await;
        }
        has_moved
    }

    async fn level_class(&self, dirs: &[Arc<DataDir>], changes: &watch::Receiver<()>) -> bool {
        let disks: Vec<_> = dirs.iter().map(|dir| (dir.space(), dir.used_bytes() > 0)).collect();
        let Some(plan) = Levelling::of(&disks) else { return false };
        let source = &dirs[plan.source];
        let target = &dirs[plan.target];

        let mut has_moved = false;
        for (chunk, bytes) in self.store.contents(source).sealed {
            let is_outdated =
                changes.has_changed().unwrap_or(true) || !source.is_usable() || !target.is_usable();
            if is_outdated {
                break;
            }
            if !plan.wants(source.space(), target.space(), bytes) {
                continue;
            }

            match self.move_and_rest(chunk, Arc::clone(target), LEVELLING_REST).await {
                Ok(()) => has_moved = true,
                Err(error) if error.code == ErrorCode::ErrorCorrupt => {
                    tracing::error!(%error, "cannot move a chunk");
                }
                Err(error) => {
                    tracing::info!(%error, "the levelling of the disks pauses");
                    return false;
                }
            }
        }
        has_moved
    }

    /// A chunk that is being deleted or repaired is left to the next pass.
    async fn move_and_rest(&self, chunk: ChunkId, target: Arc<DataDir>, rest: u32) -> FsResult<()> {
        let began = Instant::now();
        let moved = timeout(MOVE_TIMEOUT, self.store.move_chunk(chunk, target)).await;
        if self.store.should_throttle() {
            sleep((began.elapsed() * rest).min(REST_MAX)).await;
        }

        match moved.unwrap_or_else(|_| Err(self.store.no_progress(chunk))) {
            Err(error) if matches!(error.code, ErrorCode::ErrorNoChunk | ErrorCode::ErrorBusy) => {
                sleep(SKIP_PAUSE).await;
                Ok(())
            }
            result => result,
        }
    }
}
