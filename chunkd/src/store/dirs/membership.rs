//! Data directories that join or leave a running store.
//!
//! The store forgets the chunks of a directory that leaves, without touching its disk. The leader then finds them
//! missing, as after a restart without that disk.

use super::DataDir;
use crate::store::Store;
use crate::store::chunk::Chunk;
use crate::store::commands::CommandOutcome;
use crate::store::queue::{ChunkCommand, Job};
use dfs_proto::FsResult;
use dfs_proto::storage::StorageClass;
use futures::future::join_all;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

impl Chunk {
    fn is_detached(&self) -> bool {
        self.dir().is_some_and(|dir| dir.is_detached())
    }

    /// Drops its files in directories that have left. A duplicate takes the place of the one in use.
    pub(in crate::store) fn forget_detached(&self) -> FsResult<CommandOutcome> {
        let duplicates = self.shared.spares.lock().remove(&self.id).unwrap_or_default();
        let kept: Vec<_> = duplicates.into_iter().filter(|other| !other.is_detached()).collect();

        if self.is_detached() {
            kept.iter().for_each(|other| other.follow_epoch(self));
            self.delete()?;
        }
        for other in kept {
            self.adopt_duplicate(other);
        }
        Ok(self.settled())
    }
}

impl Store {
    /// Puts a directory into use, in place of any with the same path. `may_hold_chunks`: it is scanned.
    pub(crate) async fn attach(&self, dir: Arc<DataDir>, may_hold_chunks: bool) {
        dir.set_unread(may_hold_chunks);
        let replaced = {
            let mut all = self.0.dirs.all.lock();
            match all.iter_mut().find(|old| old.path == dir.path) {
                Some(old) => Some(std::mem::replace(old, Arc::clone(&dir))),
                None => {
                    all.push(Arc::clone(&dir));
                    None
                }
            }
        };
        if let Some(old) = replaced {
            self.release(&old);
            self.forget_detached().await;
        }

        if may_hold_chunks {
            self.0.serves.store(true, Ordering::Relaxed);
            Arc::clone(&self.0).read_dir(dir).await;
            self.0.reports_outdated.notify_one();
        }
        self.refresh().await;
    }

    pub(crate) fn detach(&self, dir: &Arc<DataDir>) {
        self.0.dirs.all.lock().retain(|other| !Arc::ptr_eq(other, dir));
        self.release(dir);
    }

    /// Call this after [`Store::detach`]. It does not wait for a chunk that a hung disk holds up.
    pub(crate) async fn forget_detached(&self) {
        let forget = |chunk: Arc<Chunk>| {
            let (done, forgotten) = oneshot::channel();
            self.0.submit(chunk.id, Job::Order { order: ChunkCommand::ForgetDetached, done });
            forgotten
        };
        let waits: Vec<_> =
            self.files_of_chunks().into_iter().filter(|chunk| chunk.is_detached()).map(forget).collect();

        if !waits.is_empty() {
            let _goes_on = tokio::time::timeout(self.patience(), join_all(waits)).await;
            self.0.reports_outdated.notify_one();
        }
    }

    /// The leader compares the new class with that of each chunk on the disk.
    pub(crate) fn set_class(&self, dir: &DataDir, class: StorageClass) {
        if dir.class() != class {
            dir.set_class(class);
            self.0.reports_outdated.notify_one();
        }
    }

    /// Waits until so much has changed that the leader needs a new full report.
    pub(crate) async fn await_outdated_report(&self) {
        self.0.reports_outdated.notified().await;
    }

    /// Lets the disk be unmounted.
    fn release(&self, dir: &DataDir) {
        dir.detached.store(true, Ordering::Relaxed);
        dir.estimate.lock().failed.get_or_insert_with(|| "it was removed".to_owned());
        drop(dir.lock.lock().take());
        self.close_files_on_failed_disks();
    }

    /// Whether the file of a known chunk is in the directory with this path.
    pub(crate) fn has_chunks_at(&self, path: &Path) -> bool {
        self.files_of_chunks().iter().any(|chunk| chunk.dir().is_some_and(|dir| dir.path == path))
    }
}
