//! Adds a data directory to a running daemon.
//!
//! Only who may write the daemon's settings can do that: the directory must be listed there, and have the file
//! `NEW-DISK`. The process that removes that file decides the outcome. The daemon does so as its last step before it uses
//! the directory, and `dfs disk add` when it gives up waiting, before it restores the settings.

use super::Disks;
use crate::StartError;
use crate::data_dir::directory_list::DirectoryList;
use crate::data_dir::disk_states::DiskStates;
use crate::data_dir::{erase, identity};
use crate::store::dirs::DataDir;
use crate::store::durable;
use dfs_env::disk::OpenMode;
use dfs_proto::FsError;
use dfs_proto::access::REVOCATIONS_FILE;
use dfs_proto::storage::{NEW_DISK, StorageClass};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// A directory whose disk does not answer in this time is skipped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum AddError {
    #[error(transparent)]
    Claim(#[from] StartError),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Class(#[from] FsError),
    #[error("this disk failed while the daemon was running: restart the daemon to use it again")]
    HasFailed,
}

impl Disks {
    /// Adds a directory of the settings, if it has the marker.
    pub async fn add_if_marked(self: &Arc<Self>, path: PathBuf) -> Option<Arc<DataDir>> {
        let env = &self.store.0.env;
        let disk = Arc::clone(&env.disk);
        let marker = path.join(NEW_DISK);
        let marker = timeout(PROBE_TIMEOUT, env.blocking(move || disk.read(&marker))).await.ok()?.ok()?;
        let marker = String::from_utf8_lossy(&marker);
        let line = marker.split_once('\n').map(|(line, _)| line);
        let class = line.and_then(|line| line.parse().ok());
        let line_length = line.map_or(0, |line| line.len() as u64 + 1);

        let mut states = Arc::clone(&self.states).lock_owned().await;
        let this = Arc::clone(self);
        let claim = move || {
            Ok(this
                .claim(&path, class, &mut states)
                .inspect_err(|error| this.refuse(&path, line_length, error))
                .map(|claimed| (claimed, states)))
        };
        let (claimed, states) = env.blocking(claim).await.ok()?.ok()?;
        let (dir, may_hold_chunks) = claimed?;

        tracing::info!(dir = %dir.path.display(), "a data directory was added");
        self.store.attach(Arc::clone(&dir), may_hold_chunks).await;
        drop(states);
        self.history.store().await;
        self.changes.send_replace(());
        Some(dir)
    }

    /// None: it is in use already. Blocks.
    fn claim(
        &self,
        path: &Path,
        class: Option<StorageClass>,
        states: &mut DiskStates,
    ) -> Result<Option<(Arc<DataDir>, bool)>, AddError> {
        let disk = &*self.store.0.env.disk;
        let marker = path.join(NEW_DISK);
        if let Some(dir) = self.store.0.dirs.find(path).filter(|dir| dir.failure().is_none()) {
            if let Some(class) = class {
                self.set_class(&dir, class, states)?;
            }
            durable::remove(disk, &marker)?;
            return Ok(None);
        }

        let is_used_disk = identity::node_in(disk, path)?.is_some();
        if is_used_disk && self.store.has_chunks_at(path) {
            return Err(AddError::HasFailed);
        }

        let (dir, may_hold_chunks) = identity::claim_further(disk, path, &self.cluster, self.node)?;
        if let Err(error) = self.prepare(&dir) {
            self.forget(path);
            if !may_hold_chunks {
                let _may_be_the_same_error = erase::disown(disk, path);
            }
            return Err(error);
        }

        dir.set_class(class.unwrap_or(states.class_of(path)));
        self.announce(&dir, states);
        Ok(Some((dir, may_hold_chunks)))
    }

    /// Gives a directory the files that every one has, and removes the marker. Blocks.
    fn prepare(&self, dir: &Arc<DataDir>) -> Result<(), AddError> {
        let disk = &*self.store.0.env.disk;
        self.history.add(dir)?;
        self.terms.add(dir)?;

        let others = self.working_dirs();
        if let Some(list) = others.iter().find_map(|other| disk.read(&other.path.join(REVOCATIONS_FILE)).ok())
        {
            durable::replace(disk, &dir.path.join(REVOCATIONS_FILE), &list)?;
        }
        Ok(disk.remove(&dir.path.join(NEW_DISK))?)
    }

    /// Records on all disks that a directory is in use. Without that, the next start may drain it. Blocks.
    fn announce(&self, dir: &Arc<DataDir>, states: &mut DiskStates) {
        let disk = &*self.store.0.env.disk;
        let mut dirs = self.working_dirs();
        dirs.push(Arc::clone(dir));

        let recorded = self.record(states, &dirs, |states| {
            states.draining.remove(&dir.path);
            states.removed.remove(&dir.path);
            states.set_class(&dir.path, dir.class());
        });
        if let Err(error) = recorded {
            tracing::warn!(%error, "cannot record the states of the disks");
        }

        let mut list = DirectoryList::default();
        for dir in &dirs {
            list.read(disk, &dir.path);
        }
        list.store(disk, &dirs);
    }

    /// Writes the cause into the marker, unless that is gone. Blocks.
    fn refuse(&self, path: &Path, offset: u64, error: &AddError) {
        tracing::error!(dir = %path.display(), %error, "cannot add this data directory");
        let marker = self.store.0.env.disk.open(&path.join(NEW_DISK), OpenMode::Write);
        let _is_logged = marker.and_then(|marker| marker.write_all_at(error.to_string().as_bytes(), offset));
    }
}
