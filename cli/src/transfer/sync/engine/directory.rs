//! One directory: restricts its copy, removes what does not belong there, copies its entries, and at last
//! sets the attributes that those changes would have disturbed or been hindered by.

use super::settle::initial_mode;
use super::state::{ENTRIES_AT_ONCE, Engine, Item, TargetDir, in_task, name_of};
use crate::Result;
use crate::error::{About, CliError};
use crate::json::TransferAction;
use crate::transfer::sync::attributes::{Attributes, Step, plan};
use crate::transfer::sync::tree::{InodeOf, Shape, Tree};
use dfs_client::bucket_marks::BUCKET_XATTR;
use dfs_client::transfer::is_bucket_default;
use dfs_proto::posix::acl;
use dfs_proto::tree::{S3_ARCHIVE, S3_SETTINGS};
use futures::future::LocalBoxFuture;
use futures::{StreamExt, stream};
use std::rc::Rc;
use std::sync::Arc;
use tokio::task::JoinSet;

impl<S: Tree, T: Tree> Engine<S, T> {
    pub(super) fn directory_task(
        self: &Rc<Self>,
        item: Item<S>,
        parent: &Rc<TargetDir<T>>,
    ) -> LocalBoxFuture<'static, ()> {
        let engine = Rc::clone(self);
        let parent = Rc::clone(parent);
        Box::pin(async move {
            engine.report.record(engine.sync_directory(&item, &parent).await);
        })
    }

    async fn sync_directory(self: &Rc<Self>, item: &Item<S>, parent: &TargetDir<T>) -> Result {
        let listing = self.source.list(&item.inode.handle).await.about(&item.origin);
        let listing = listing.inspect_err(|_| self.listing_has_failed.set(true))?;

        let is_top = item.path.is_empty();
        let existing =
            if is_top { self.target_at(b"").await? } else { self.target_entry(parent, &item.path).await? };
        let item = &self.with_permissions_of_bucket(item, existing.as_ref()).await?;
        let dir = Rc::new(match existing {
            Some(existing) if existing.is_dir() => self.enter_directory(item, existing).await?,
            None if is_top => TargetDir::created(None, b""),
            other => self.create_directory(item, parent, other).await?,
        });
        if !dir.is_new {
            self.report.record(self.remove_extraneous(item, &dir).await);
        }

        let mut subdirectories = JoinSet::new();
        if self.report.record(self.sync_entries(item, listing, &dir, &mut subdirectories).await).is_none() {
            self.listing_has_failed.set(true);
        }
        subdirectories.join_all().await;

        let Some(before) = dir.inode.as_ref().filter(|_| !self.options.dry_run) else { return Ok(()) };
        if self.is_untouchable(before) {
            return Ok(());
        }

        self.report.check_not_given_up()?;
        let mut current = self.inspect_target(&before.handle, &item.path).await?;
        if dir.is_new {
            current.attributes.mtime = None;
        }
        self.settle(&current, self.wanted(item, &before.attributes), &item.path).await
    }

    /// A bucket gets only the source's times, unless the source is itself the archive of such a bucket.
    async fn with_permissions_of_bucket(
        &self,
        item: &Item<S>,
        existing: Option<&InodeOf<T>>,
    ) -> Result<Item<S>> {
        let mut item = item.clone();
        let Some(dir) = existing.filter(|dir| dir.is_dir() && self.options.keeps_modes) else {
            return Ok(item);
        };

        let source = &item.inode.attributes;
        let kept = Attributes { atime: source.atime, mtime: source.mtime, ..dir.attributes.clone() };
        if kept == *source || (self.options.archive && is_marked_bucket(source)) {
            return Ok(item);
        }

        if !self.unless_silent(self.target.is_bucket(&dir.handle).await, &self.shown(&item.path))? {
            return Ok(item);
        }

        // An earlier run may have brought the hidden files.
        let is_copy =
            self.options.archive && !is_marked_bucket(&kept) && self.has_bucket_files(&item).await?;
        if !is_copy {
            item.inode.attributes = kept;
        }
        Ok(item)
    }

    async fn has_bucket_files(&self, item: &Item<S>) -> Result<bool> {
        for name in [S3_SETTINGS, S3_ARCHIVE] {
            if self.source_entry(item, name, self.source_detail).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// If the source has become more private, so must its copy before new files appear in it.
    async fn enter_directory(&self, item: &Item<S>, mut existing: InodeOf<T>) -> Result<TargetDir<T>> {
        let wanted = self.wanted(item, &existing.attributes);
        let steps = plan(&existing.attributes, &wanted);
        if !steps.is_empty()
            && let Err(refusal) = self.check_unprotected(&existing, &item.path)
        {
            // What is below it may still be copied, unless that would open it to more users.
            if steps.iter().any(|step| !matches!(step, Step::Flags(_) | Step::Times { .. })) {
                return Err(refusal);
            }
            self.report.progress.record(Err(refusal));
        } else if !steps.is_empty() {
            self.changed(TransferAction::Attributes, &item.path);
            if !self.options.dry_run {
                let for_now = Attributes { mtime: None, flags: existing.attributes.flags, ..wanted };
                self.settle(&existing, for_now, &item.path).await?;
                existing = self.inspect_target(&existing.handle, &item.path).await?;
            }
        }
        self.open_directory(existing, &item.path).await
    }

    async fn create_directory(
        self: &Rc<Self>,
        item: &Item<S>,
        parent: &TargetDir<T>,
        in_the_way: Option<InodeOf<T>>,
    ) -> Result<TargetDir<T>> {
        let shown = self.shown(&item.path);
        if let Some(old) = in_the_way {
            if self.options.keeps_existing || self.options.previews_plain_copy {
                return Err(CliError::failed(shown, "Not a directory"));
            }
            self.keeps_newer(item, &old)?;
            self.check_replaceable(&old, &item.path).await?;
            self.remove_name(parent, &item.path, &old).await?;
        }

        self.changed(TransferAction::Mkdir, &item.path);
        let Some(parent) = self.writable(parent).await? else {
            self.preview_losses(item);
            return Ok(TargetDir::created(None, &item.path));
        };
        let mode = initial_mode(&item.inode, self.options.keeps_modes);
        let created = self.target.create(parent, name_of(&item.path), &Shape::DIRECTORY, mode).await;
        let created = self.inspect_target(&self.unless_silent(created, &shown)?, &item.path).await?;

        // Otherwise every entry would inherit an ACL, only to lose it again.
        if created.attributes.xattrs.contains_key(acl::DEFAULT) {
            self.target
                .apply(&created.handle, &Step::RemoveXattr(acl::DEFAULT.to_vec()))
                .await
                .about(shown)?;
        }
        Ok(TargetDir::created(Some(created), &item.path))
    }

    /// Fails if the listing does.
    async fn sync_entries(
        self: &Rc<Self>,
        item: &Item<S>,
        mut listing: S::Listing,
        dir: &Rc<TargetDir<T>>,
        tasks: &mut JoinSet<()>,
    ) -> Result {
        while let Some(names) = self.source.next_names(&mut listing).await.about(&item.origin)? {
            self.report.check_running()?;
            let visits = stream::iter(names).map(|name| self.sync_unless_directory(item, name, dir));
            let subdirectories: Vec<_> =
                visits.buffer_unordered(ENTRIES_AT_ONCE).filter_map(std::future::ready).collect().await;

            for name in subdirectories {
                match self.report.record(self.source_entry(item, &name, self.source_detail).await).flatten() {
                    Some(child) if child.inode.is_dir() => self.start_directory(child, dir, tasks).await,
                    Some(child) => self.report.progress.record(self.sync_entry(child, dir).await),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Returns the name if it is a directory's. Its inode would hold a descriptor while it waits.
    async fn sync_unless_directory(
        self: &Rc<Self>,
        parent: &Item<S>,
        name: Vec<u8>,
        dir: &TargetDir<T>,
    ) -> Option<Vec<u8>> {
        let _slot = self.slots.entries.acquire().await;
        let item = self.report.record(self.source_entry(parent, &name, self.source_detail).await)??;
        if item.inode.is_dir() {
            return Some(name);
        }

        self.report.record(Box::pin(self.sync_entry(item, dir)).await);
        None
    }

    /// Without a free slot, the parent waits for the directory. Waiting for a slot could deadlock.
    async fn start_directory(
        self: &Rc<Self>,
        item: Item<S>,
        parent: &Rc<TargetDir<T>>,
        tasks: &mut JoinSet<()>,
    ) {
        let task = self.directory_task(item, parent);
        let Ok(slot) = Arc::clone(&self.slots.directories).try_acquire_owned() else {
            return in_task(task).await;
        };

        tasks.spawn_local(async move {
            task.await;
            drop(slot);
        });
        while let Some(ended) = tasks.try_join_next() {
            ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        }
    }
}

fn is_marked_bucket(dir: &Attributes) -> bool {
    dir.xattrs.contains_key(BUCKET_XATTR)
        || dir.xattrs.get(acl::DEFAULT).is_some_and(|value| is_bucket_default(value))
}
