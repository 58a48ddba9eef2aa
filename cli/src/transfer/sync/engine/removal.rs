//! Everything that removes from the target: `--delete`, changes of type, and a killed run's temporary files.

use super::state::{ENTRIES_AT_ONCE, Engine, Item, TargetDir, below, in_task, name_of};
use crate::Result;
use crate::error::{About, CliError};
use crate::json::TransferAction;
use crate::transfer::sync::temporary;
use crate::transfer::sync::tree::{Detail, InodeOf, Tree};
use futures::future::LocalBoxFuture;
use futures::{StreamExt, stream};
use std::rc::Rc;
use tokio::sync::Mutex;

impl<S: Tree, T: Tree> Engine<S, T> {
    pub(super) async fn remove_extraneous(self: &Rc<Self>, item: &Item<S>, dir: &TargetDir<T>) -> Result {
        let is_extraneous = async |name: &[u8]| {
            if temporary::parse(name).is_some() {
                let original = self.source.lookup(&item.inode.handle, name, Detail::Basic).await;
                return Ok(original.about(&item.origin)?.is_none());
            }
            let may_go = self.options.delete && !T::is_reserved(name);
            Ok(may_go && self.source_entry(item, name, Detail::Basic).await?.is_none())
        };
        self.remove_entries(dir, is_extraneous).await.map(drop)
    }

    /// Removes a directory whose name the source uses for something else.
    pub(super) async fn make_way(
        self: &Rc<Self>,
        item: &Item<S>,
        parent: &TargetDir<T>,
        dir: InodeOf<T>,
    ) -> Result {
        // A file that cannot be read replaces nothing.
        if item.inode.is_file() {
            let input = self.source.open(&item.inode.handle).await.about(&item.origin)?;
            self.source.release(input).await.about(&item.origin)?;
        }

        let cause = if self.options.excludes(&item.path, true) {
            "an excluded directory is in the way"
        } else if self.remove_tree(parent, &item.path, dir).await? {
            return Ok(());
        } else if self.options.delete {
            "a directory is in the way, and not all in it may be deleted"
        } else {
            "a directory that is not empty is in the way (--delete replaces it)"
        };
        Err(CliError::failed(self.shown(&item.path), cause))
    }

    /// Removes the selected entries, as far as the options allow. Returns whether the directory is empty.
    pub(super) async fn remove_entries(
        self: &Rc<Self>,
        dir: &TargetDir<T>,
        is_selected: impl AsyncFn(&[u8]) -> Result<bool>,
    ) -> Result<bool> {
        let Some(inode) = &dir.inode else { return Ok(true) };
        let one_subtree = Mutex::new(());
        let remove = async |name: Vec<u8>| {
            let path = below(&dir.path, &name);
            Ok(is_selected(&name).await? && Box::pin(self.remove_entry(dir, &path, &one_subtree)).await?)
        };

        let shown = self.shown(&dir.path);
        let mut listing = self.target.list(&inode.handle).await.about(&shown)?;
        let mut is_empty = true;
        while let Some(names) = self.target.next_names(&mut listing).await.about(&shown)? {
            self.report.check_running()?;
            let mut removals = stream::iter(names).map(&remove).buffer_unordered(ENTRIES_AT_ONCE / 4);
            while let Some(removed) = removals.next().await {
                is_empty &= self.report.record(removed) == Some(true);
            }
        }
        Ok(is_empty)
    }

    /// Returns whether it is gone. `one_subtree` keeps the concurrency from multiplying with each level.
    async fn remove_entry(
        self: &Rc<Self>,
        dir: &TargetDir<T>,
        path: &[u8],
        one_subtree: &Mutex<()>,
    ) -> Result<bool> {
        let Some(old) = self.target_entry(dir, path).await? else { return Ok(true) };
        let is_leftover = !old.is_dir() && temporary::parse(name_of(path)).is_some();
        let may_go = is_leftover || (!self.options.excludes(path, old.is_dir()) && self.may_delete().await);
        if !may_go {
            return Ok(false);
        }

        if old.is_dir() {
            let _turn = one_subtree.lock().await;
            return self.remove_tree(dir, path, old).await;
        }
        self.remove_name(dir, path, &old).await.map(|()| true)
    }

    async fn remove_tree(
        self: &Rc<Self>,
        parent: &TargetDir<T>,
        path: &[u8],
        old: InodeOf<T>,
    ) -> Result<bool> {
        self.check_unprotected(&old, path)?;
        let dir = Rc::new(self.open_directory(old.clone(), path).await?);
        let mut removed = in_task(self.emptying_task(&dir)).await;
        if matches!(removed, Ok(true)) {
            removed = self.remove_name(parent, path, &old).await.map(|()| true);
        }

        let stays_unprotected = !matches!(removed, Ok(true)) && dir.writable.initialized();
        if stays_unprotected {
            self.settle(&self.inspect_target(&old.handle, path).await?, old.attributes, path).await?;
        }
        removed
    }

    fn emptying_task(self: &Rc<Self>, dir: &Rc<TargetDir<T>>) -> LocalBoxFuture<'static, Result<bool>> {
        let engine = Rc::clone(self);
        let dir = Rc::clone(dir);
        Box::pin(async move { engine.remove_entries(&dir, async |_| Ok(true)).await })
    }

    pub(super) async fn remove_name(&self, dir: &TargetDir<T>, path: &[u8], old: &InodeOf<T>) -> Result {
        self.check_unprotected(old, path)?;
        if let Some(dir) = self.writable(dir).await? {
            let remove = self.target.remove(dir, name_of(path), old.is_dir());
            self.unprotected(&[old], remove).await.about(self.shown(path))?;
        }
        self.changed(TransferAction::Delete, path);
        Ok(())
    }
}
