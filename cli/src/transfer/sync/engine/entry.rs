//! One name that is not a directory's: keeps its copy, or builds a new one and renames it into place.

use super::settle::initial_mode;
use super::state::{Engine, Item, TargetDir, name_of};
use crate::error::{About, CliError};
use crate::json::{NotKept, TransferAction};
use crate::transfer::sync::attributes::{Attributes, PROTECTING_FLAGS, Step, plan};
use crate::transfer::sync::temporary;
use crate::transfer::sync::tree::{Detail, InodeId, InodeOf, Tree, TreeResult};
use crate::{Result, format};
use dfs_client::transfer::{Access, Observer};
use dfs_client::v1::Kind;
use dfs_proto::posix::acl;
use std::rc::Rc;

/// Where a new inode is built, and what it will replace.
pub struct Draft<'d, T: Tree> {
    pub dir: &'d T::Handle,
    pub name: Vec<u8>,
    pub old: Option<&'d InodeOf<T>>,
}

impl<'d, T: Tree> Draft<'d, T> {
    pub fn new(dir: &'d T::Handle, path: &[u8], old: Option<&'d InodeOf<T>>) -> Self {
        Self { dir, name: temporary::name_for(name_of(path), rand::random()), old }
    }
}

impl<S: Tree, T: Tree> Engine<S, T> {
    pub(super) async fn sync_entry(self: &Rc<Self>, item: Item<S>, dir: &TargetDir<T>) -> Result {
        let kind = item.inode.shape.kind;
        if !self.options.archive && !matches!(kind, Kind::File | Kind::Symlink) {
            let cause = format!("is a {}, which only --archive copies", format::kind(kind));
            return Err(CliError::failed(&item.origin, cause));
        }
        if matches!(kind, Kind::Char | Kind::Block) && !self.target.user().is_root() {
            self.report.not_kept(NotKept::SpecialFiles, "only root can create devices", &item.origin);
            return Ok(());
        }

        let mut old = self.target_entry(dir, &item.path).await?;
        if old.is_some() && self.options.keeps_existing {
            self.report.unchanged();
            return Ok(());
        }
        if let Some(other) =
            old.as_ref().filter(|old| self.options.previews_plain_copy && old.shape.kind != kind)
        {
            let cause = format!("is a {}, not a {}", format::kind(other.shape.kind), format::kind(kind));
            return Err(CliError::failed(self.shown(&item.path), cause));
        }
        if let Some(old) = &mut old
            && self.is_newer_only_by_time(&item, old).await?
        {
            // It counts as current from here on. Its attributes still have the time that must be corrected.
            old.stamp.mtime = item.inode.stamp.mtime;
        }
        if let Some(old) = &old
            && self.keeps_newer(&item, old)?
        {
            return Ok(());
        }
        if let Some(in_the_way) = old.take_if(|old| old.is_dir()) {
            Box::pin(self.make_way(&item, dir, in_the_way)).await?;
        }

        if self.options.archive && item.inode.has_other_names() {
            return Box::pin(self.sync_linked(&item, dir, old.as_ref())).await;
        }
        if let Some(old) = &old
            && self.keep_if_current(&item, old).await?
        {
            return Ok(());
        }
        Box::pin(self.copy(&item, dir, old.as_ref())).await.map(drop)
    }

    /// Whether a file that would fail the run as newer has the item's data, as after a plain copy.
    async fn is_newer_only_by_time(&self, item: &Item<S>, old: &InodeOf<T>) -> Result<bool> {
        let fails_if_newer = self.options.keeps_newer && (self.options.archive || self.options.delete);
        let may_be_equal = item.inode.is_file() && old.stamp.size == item.inode.stamp.size;
        if !fails_if_newer || !may_be_equal || !old.is_newer_file_than(&item.inode) {
            return Ok(false);
        }
        Box::pin(self.has_same_data(item, old)).await
    }

    /// Whether `--update` leaves a file that is newer than the item. That fails a run that was to make the
    /// trees equal.
    pub(super) fn keeps_newer(&self, item: &Item<S>, old: &InodeOf<T>) -> Result<bool> {
        if !self.options.keeps_newer || !old.is_newer_file_than(&item.inode) {
            return Ok(false);
        }

        self.report.newer();
        if self.options.archive || self.options.delete || !item.inode.is_file() {
            let cause = "is newer than its source, and stays (--replace-newer replaces it)";
            return Err(CliError::failed(self.shown(&item.path), cause));
        }
        Ok(true)
    }

    /// Gives an earlier copy the item's attributes. False: it cannot serve as the copy.
    pub(super) async fn keep_if_current(&self, item: &Item<S>, old: &InodeOf<T>) -> Result<bool> {
        if !self.options.update || !old.has_contents_of(&item.inode) {
            return Ok(false);
        }

        let mut wanted = self.wanted(item, &old.attributes);
        self.limit_mode(item, old, &mut wanted).await?;

        let steps = plan(&old.attributes, &wanted);
        let would_change_other_files = !steps.is_empty() && old.links > item.inode.links;
        let is_shared = self.options.archive && old.has_other_names();
        if would_change_other_files || (is_shared && !self.links.claim(old.id)?) {
            return Ok(false);
        }
        if steps.is_empty() {
            self.report.unchanged();
            return Ok(true);
        }

        self.check_unprotected(old, &item.path)?;
        if !self.options.dry_run {
            let changes_flags = steps.iter().any(|step| matches!(step, Step::Flags(_)));
            let _flags = if changes_flags { Some(self.flags_lock.write().await) } else { None };
            self.settle(old, wanted, &item.path).await?;
        }
        self.changed(TransferAction::Attributes, &item.path);
        Ok(true)
    }

    /// Returns the new inode, except in a dry run.
    pub(super) async fn copy(
        &self,
        item: &Item<S>,
        dir: &TargetDir<T>,
        old: Option<&InodeOf<T>>,
    ) -> Result<Option<InodeId>> {
        if let Some(old) = old {
            self.check_replaceable(old, &item.path).await?;
        }

        let created = match self.writable(dir).await?.map(|dir| Draft::new(dir, &item.path, old)) {
            Some(draft) if item.inode.is_file() => Some(self.copy_file(item.clone(), &draft).await?),
            Some(draft) => Some(self.copy_special(item, &draft).await?),
            None => {
                self.preview_losses(item);
                self.report.progress.add_bytes(if item.inode.is_file() { item.inode.stamp.size } else { 0 });
                None
            }
        };
        self.changed(TransferAction::Copy, &item.path);
        Ok(created)
    }

    /// A symlink, a device, a FIFO or a socket.
    async fn copy_special(&self, item: &Item<S>, draft: &Draft<'_, T>) -> Result<InodeId> {
        let shown = self.shown(&item.path);
        let shape = &item.inode.shape;
        let handle =
            match self.target.create(draft.dir, &draft.name, shape, initial_mode(&item.inode, true)).await {
                Err(error) if error.is_refusal() => {
                    let loss =
                        if shape.kind == Kind::Symlink { NotKept::Symlinks } else { NotKept::SpecialFiles };
                    self.report.refused(loss, error, &shown);
                    return Err(CliError::Reported);
                }
                created => self.unless_silent(created, &shown)?,
            };

        let published = self.publish(item, draft, &handle, async { Ok(()) }).await;
        if published.is_err() {
            self.discard(draft).await;
        }
        published
    }

    /// Gives a new inode its attributes and, after `flush`, its name.
    pub(super) async fn publish(
        &self,
        item: &Item<S>,
        draft: &Draft<'_, T>,
        handle: &T::Handle,
        flush: impl Future<Output = Result>,
    ) -> Result<InodeId> {
        let replaced = draft.old.filter(|old| !self.options.archive && old.is_file() && item.inode.is_file());
        if let Some(old) = replaced {
            self.take_over(handle, old).await.about(self.shown(&item.path))?;
        }

        let mut new = self.inspect_target(handle, &item.path).await?;
        new.attributes.mtime = None;
        let mut wanted = self.wanted(item, &new.attributes);
        if replaced.is_some() {
            self.limit_mode(item, &new, &mut wanted).await?;
        }

        let flags = wanted.flags;
        self.settle(&new, Attributes { flags: flags & !PROTECTING_FLAGS, ..wanted }, &item.path).await?;
        flush.await?;

        let rename = self.target.rename(draft.dir, &draft.name, name_of(&item.path));
        self.unprotected(draft.old.as_slice(), rename).await.about(self.shown(&item.path))?;

        if flags & PROTECTING_FLAGS != 0 {
            let named = self.inspect_target(handle, &item.path).await?;
            self.settle(&named, Attributes { flags, ..named.attributes.clone() }, &item.path).await?;
        }
        Ok(new.id)
    }

    /// Without `--archive`, a file that is replaced leaves its group, its permissions and, for root, its owner
    /// to the new one.
    async fn take_over(&self, new: &T::Handle, old: &InodeOf<T>) -> TreeResult {
        let old = self.target.inspect(&old.handle, Detail::Access).await?.attributes;
        let mut current = self.target.inspect(new, Detail::Access).await?.attributes;

        let uid = if self.target.user().is_root() { old.uid } else { current.uid };
        if (uid, old.gid) != (current.uid, current.gid) {
            match self.target.apply(new, &Step::Owner { uid, gid: old.gid }).await {
                Ok(()) => (current.uid, current.gid) = (uid, old.gid),
                Err(error) if error.is_refusal() => {}
                Err(error) => return Err(error),
            }
        }

        let Access { mode, acl, .. } = old.access().handed_to(current.uid, current.gid)?;
        let xattrs = acl.into_iter().map(|value| (acl::ACCESS.to_vec(), value)).collect();
        for step in plan(&current, &Attributes { mode: Some(mode), xattrs, ..current.clone() }) {
            self.target.apply(new, &step).await?;
        }
        Ok(())
    }

    /// Without `--archive` a file keeps its group and its ACL, for which the source's mode was not meant.
    async fn limit_mode(&self, item: &Item<S>, file: &InodeOf<T>, wanted: &mut Attributes) -> Result {
        if self.options.archive || wanted.mode == file.attributes.mode {
            return Ok(());
        }

        let file = self.target.inspect(&file.handle, Detail::Access).await.about(self.shown(&item.path))?;
        let access = file.attributes.access();
        wanted.mode = wanted.mode.map(|mode| access.preserved_mode(mode, item.inode.attributes.gid));
        Ok(())
    }

    /// Returns whether the temporary name is removed. Otherwise the next run does that.
    pub(super) async fn discard(&self, draft: &Draft<'_, T>) -> bool {
        let removed = self.target.remove(draft.dir, &draft.name, false).await;
        removed.inspect_err(|error| tracing::warn!(%error, "cannot remove a temporary file")).is_ok()
    }
}
