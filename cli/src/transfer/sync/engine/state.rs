//! What the tasks of a transfer share, and how they find a name on either side.

use super::link_table::Links;
use crate::error::{About, CliError};
use crate::file_access::join;
use crate::json::TransferAction;
use crate::transfer::sync::options::Options;
use crate::transfer::sync::report::Report;
use crate::transfer::sync::tree::{Detail, InodeOf, Tree, TreeResult};
use crate::{Result, format};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{OnceCell, RwLock, Semaphore};

pub const ENTRIES_AT_ONCE: usize = 64;
const LARGE_FILES_AT_ONCE: usize = 8;
const DIRECTORIES_AT_ONCE: usize = 16;

pub struct Engine<S: Tree, T: Tree> {
    pub source: S,
    pub target: T,
    pub options: Options,
    pub report: Rc<Report>,
    pub detail: Detail,
    /// It includes the ACL, without which a source's mode does not show who may use it.
    pub source_detail: Detail,
    pub roots: Vec<Item<S>>,
    /// The directory where the paths of the transfer start. None: a dry run has not created it.
    pub top: Option<InodeOf<T>>,
    pub top_path: Vec<u8>,
    pub slots: Slots,
    pub links: Links,
    /// Held exclusively while a file's flags are changed or lifted, because other tasks may be at its other
    /// names. No other lock is taken while it is held.
    pub flags_lock: RwLock<()>,
    /// Whether the whole source could be listed before the first deletion, and whether that has failed since.
    pub source_is_listable: OnceCell<bool>,
    pub listing_has_failed: Cell<bool>,
}

/// The limits on concurrent work.
pub struct Slots {
    pub entries: Semaphore,
    pub large_files: Semaphore,
    pub directories: Arc<Semaphore>,
}

impl Default for Slots {
    fn default() -> Self {
        Self {
            entries: Semaphore::new(ENTRIES_AT_ONCE),
            large_files: Semaphore::new(LARGE_FILES_AT_ONCE),
            directories: Arc::new(Semaphore::new(DIRECTORIES_AT_ONCE)),
        }
    }
}

/// One name of the source.
pub struct Item<S: Tree> {
    pub inode: InodeOf<S>,
    /// Its path in the source, for messages.
    pub origin: String,
    /// Its path in the target, from the top of the transfer. That of the top is empty.
    pub path: Vec<u8>,
}

impl<S: Tree> Clone for Item<S> {
    fn clone(&self) -> Self {
        Self { inode: self.inode.clone(), origin: self.origin.clone(), path: self.path.clone() }
    }
}

/// A directory of the target whose entries are being changed.
pub struct TargetDir<T: Tree> {
    /// None: a dry run has not created it.
    pub inode: Option<InodeOf<T>>,
    pub path: Vec<u8>,
    /// This run has created it.
    pub is_new: bool,
    /// Set once its flags and its mode allow changes.
    pub writable: OnceCell<()>,
}

impl<T: Tree> TargetDir<T> {
    pub fn existing(inode: InodeOf<T>, path: &[u8]) -> Self {
        Self { is_new: false, ..Self::created(Some(inode), path) }
    }

    pub fn created(inode: Option<InodeOf<T>>, path: &[u8]) -> Self {
        Self { inode, path: path.to_vec(), is_new: true, writable: OnceCell::new() }
    }
}

impl<S: Tree, T: Tree> Engine<S, T> {
    /// An entry of a source directory, unless it is absent or excluded.
    pub async fn source_entry(&self, dir: &Item<S>, name: &[u8], detail: Detail) -> Result<Option<Item<S>>> {
        self.report.check_running()?;
        let path = below(&dir.path, name);
        // What excludes a file excludes a directory too, and may be unreadable.
        if self.options.excludes(&path, false) {
            return Ok(None);
        }

        let is_excluded_if_dir = self.options.excludes(&path, true);
        let origin = format!("{}/{}", dir.origin.trim_end_matches('/'), format::name(name));
        let found = self.source.lookup(&dir.inode.handle, name, detail).await;
        let inode =
            self.unless_silent(found, &origin)?.filter(|inode| !(is_excluded_if_dir && inode.is_dir()));
        Ok(inode.map(|inode| Item { inode, origin, path }))
    }

    pub async fn target_entry(&self, dir: &TargetDir<T>, path: &[u8]) -> Result<Option<InodeOf<T>>> {
        self.report.check_running()?;
        let Some(inode) = dir.inode.as_ref().filter(|_| !dir.is_new) else { return Ok(None) };

        let _flags = self.flags_lock.read().await;
        let found = self.target.lookup(&inode.handle, name_of(path), self.detail).await;
        self.unless_silent(found, &self.shown(path))
    }

    /// What the target has at a path. A symlink on the way leads nowhere.
    pub async fn target_at(&self, path: &[u8]) -> Result<Option<InodeOf<T>>> {
        let mut found = self.top.clone();
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let Some(dir) = found.filter(InodeOf::<T>::is_dir) else { return Ok(None) };
            found = self.target.lookup(&dir.handle, name, Detail::Basic).await.about(self.shown(path))?;
        }

        let Some(found) = found else { return Ok(None) };
        let _flags = self.flags_lock.read().await;
        self.inspect_target(&found.handle, path).await.map(Some)
    }

    pub async fn inspect_target(&self, handle: &T::Handle, path: &[u8]) -> Result<InodeOf<T>> {
        self.unless_silent(self.target.inspect(handle, self.detail).await, &self.shown(path))
    }

    /// Ends the transfer if the masters do not answer, instead of waiting again for each file.
    pub fn unless_silent<V>(&self, result: TreeResult<V>, subject: &str) -> Result<V> {
        match result {
            Err(error) if error.is_cluster_silent() => {
                self.report.give_up(CliError::failed(subject, error));
                Err(CliError::Reported)
            }
            result => result.about(subject),
        }
    }

    pub fn changed(&self, action: TransferAction, path: &[u8]) {
        self.report.changed(action, &self.full_path(path));
    }

    pub fn shown(&self, path: &[u8]) -> String {
        format::name(&self.full_path(path))
    }

    fn full_path(&self, path: &[u8]) -> Vec<u8> {
        if path.is_empty() { self.top_path.clone() } else { below(&self.top_path, path) }
    }
}

pub fn below(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { join(dir, name) }
}

pub fn name_of(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
}

/// Runs one level of a recursion as a task, so that the depth of a tree needs no stack.
pub async fn in_task<V: 'static>(work: futures::future::LocalBoxFuture<'static, V>) -> V {
    tokio::task::spawn_local(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
