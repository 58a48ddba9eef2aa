//! Sets attributes in the target, and lifts for a moment the flags and modes that forbid a change.
//!
//! A run that is killed may leave a flag lifted on a new file or, with `--unprotect`, on an old one. The next
//! run restores it on all that the source has.

use super::state::{Engine, Item, TargetDir};
use crate::Result;
use crate::error::{About, CliError};
use crate::json::NotKept;
use crate::transfer::sync::attributes::{Attributes, STORED_FLAGS, Step, plan};
use crate::transfer::sync::tree::{Inode, InodeOf, Tree, TreeError, TreeResult};
use dfs_proto::posix::attr::FLAG_NOATIME;

/// The mode with which a copy is created. One that gets its mode later is private until then.
pub fn initial_mode<H>(source: &Inode<H>, gets_mode_later: bool) -> u32 {
    let mode =
        if gets_mode_later { 0o600 } else { source.attributes.mode_without_acl().unwrap_or(0) & 0o777 };
    if source.is_dir() { mode | 0o700 } else { mode }
}

impl<S: Tree, T: Tree> Engine<S, T> {
    /// The attributes for the item's copy, which has `current`. Warns of what is known to be impossible.
    pub(super) fn wanted(&self, item: &Item<S>, current: &Attributes) -> Attributes {
        let source = &item.inode.attributes;
        if !self.options.archive {
            let keeps_modes = self.options.keeps_modes;
            return Attributes {
                mode: if keeps_modes {
                    source.mode_without_acl().map(|mode| mode & 0o1777)
                } else {
                    current.mode
                },
                atime: source.atime,
                mtime: source.mtime.filter(|_| keeps_modes || self.options.update),
                ..current.clone()
            };
        }

        let warn = |loss, cause| self.report.not_kept(loss, cause, &item.origin);
        let mut wanted = source.clone();
        if wanted.flags & !STORED_FLAGS != 0 {
            warn(NotKept::Flags, "the cluster stores only i, a and A");
        }

        wanted.xattrs.retain(|name, _| T::stores_xattr(name));
        if wanted.xattrs.len() < source.xattrs.len() {
            let cause =
                "the cluster stores only POSIX ACLs, user.*, trusted.* and security.*, not user.dfs.*";
            warn(NotKept::Xattrs, cause);
        }
        // The absence of an xattr that the source cannot have, such as an NFSv4 ACL, means nothing.
        wanted.xattrs.extend(current.xattrs.clone().into_iter().filter(|(name, _)| !S::stores_xattr(name)));

        if !self.target.user().is_root() {
            for loss in wanted.limit_to_user(self.target.user(), current) {
                warn(loss, "that needs root");
            }
        }
        wanted
    }

    /// Gives a dry run the warnings for a new copy.
    pub(super) fn preview_losses(&self, item: &Item<S>) {
        let user = self.target.user();
        self.wanted(item, &Attributes { uid: user.uid, gid: user.gid, ..Attributes::default() });
    }

    /// Sets the attributes. After a refusal it plans again, because the later steps relied on that one.
    pub(super) async fn settle(&self, inode: &InodeOf<T>, mut wanted: Attributes, path: &[u8]) -> Result {
        let mut steps = plan(&inode.attributes, &wanted).into_iter();
        let mut refused = Vec::new();
        while let Some(step) = steps.next() {
            let Err(error) = self.target.apply(&inode.handle, &step).await else { continue };
            let shown = self.shown(path);
            if matches!(error, TreeError::RoundedTime) {
                self.report.not_kept(NotKept::Times, error, &shown);
                continue;
            }

            // ext4 has one block for all xattrs of an inode.
            let is_too_large = matches!(step, Step::SetXattr(..)) && error.errno() == libc::ENOSPC;
            let can_do_without = (error.is_refusal() || is_too_large) && !refused.contains(&step);
            if !can_do_without {
                return Err(CliError::failed(shown, error));
            }

            let current = self.inspect_target(&inode.handle, path).await?.attributes;
            let losses = wanted.give_up(&step, &current);
            if losses.is_empty() {
                return Err(CliError::failed(shown, error));
            }
            for loss in losses {
                self.report.refused(loss, &error, &shown);
            }
            refused.push(step);
            steps = plan(&current, &wanted).into_iter();
        }
        Ok(())
    }

    /// Prepares an existing directory for listing.
    pub(super) async fn open_directory(&self, inode: InodeOf<T>, path: &[u8]) -> Result<TargetDir<T>> {
        let is_closed = self.lacks_as_owner(&inode, 0o500);
        let dir = TargetDir::existing(inode, path);
        if is_closed {
            self.writable(&dir).await?;
        }
        Ok(dir)
    }

    /// The handle through which a directory's entries are changed. A dry run gets none.
    pub(super) async fn writable<'d>(&self, dir: &'d TargetDir<T>) -> Result<Option<&'d T::Handle>> {
        let Some(inode) = &dir.inode else { return Ok(None) };
        self.check_unprotected(inode, &dir.path)?;
        if self.options.dry_run {
            return Ok(None);
        }

        let prepare = async || {
            if inode.attributes.is_protected() {
                self.lift_flags(inode).await.about(self.shown(&dir.path))?;
            }
            if let Some(mode) = inode.attributes.mode.filter(|_| self.lacks_as_owner(inode, 0o700)) {
                let step = Step::Mode(mode | 0o700);
                self.target.apply(&inode.handle, &step).await.about(self.shown(&dir.path))?;
            }
            Ok::<_, CliError>(())
        };
        dir.writable.get_or_try_init(prepare).await?;
        Ok(Some(&inode.handle))
    }

    pub(super) fn is_untouchable(&self, inode: &InodeOf<T>) -> bool {
        inode.attributes.is_protected() && !self.options.unprotects
    }

    /// Must precede each change of what the target had before this run.
    pub(super) fn check_unprotected(&self, inode: &InodeOf<T>, path: &[u8]) -> Result {
        if self.is_untouchable(inode) {
            let cause = "is immutable or append-only, and stays as it is (--unprotect changes it)";
            return Err(CliError::failed(self.shown(path), cause));
        }
        Ok(())
    }

    /// As with rsync, a user may replace a read-only file of their own. A plain copy may not.
    pub(super) async fn check_replaceable(&self, old: &InodeOf<T>, path: &[u8]) -> Result {
        self.check_unprotected(old, path)?;

        let user = self.target.user();
        let is_exempt = user.uid == old.attributes.uid && !self.options.previews_plain_copy;
        if user.is_root() || is_exempt || !old.is_file() {
            return Ok(());
        }
        self.unless_silent(self.target.check_writable(&old.handle).await, &self.shown(path))
    }

    fn lacks_as_owner(&self, inode: &InodeOf<T>, rights: u32) -> bool {
        let user = self.target.user();
        let lacks_rights = inode.attributes.mode.is_some_and(|mode| mode & rights != rights);
        lacks_rights && !user.is_root() && user.uid == inode.attributes.uid
    }

    /// Runs a change of the inodes' names while none is immutable or append-only.
    pub(super) async fn unprotected(
        &self,
        inodes: &[&InodeOf<T>],
        change: impl Future<Output = TreeResult>,
    ) -> TreeResult {
        let shared = self.flags_lock.read().await;
        if self.protected_among(inodes).await?.is_empty() {
            return change.await;
        }
        drop(shared);

        let _exclusive = self.flags_lock.write().await;
        let protected = self.protected_among(inodes).await?;
        let lift_and_change = async {
            for inode in &protected {
                self.lift_flags(inode).await?;
            }
            change.await
        };

        let mut result = lift_and_change.await;
        for inode in &protected {
            result = result.and(self.restore_flags(inode).await);
        }
        result
    }

    async fn protected_among(&self, inodes: &[&InodeOf<T>]) -> TreeResult<Vec<InodeOf<T>>> {
        let mut protected = Vec::new();
        for inode in inodes.iter().filter(|inode| inode.attributes.is_protected() || inode.has_other_names())
        {
            let current = self.target.inspect(&inode.handle, self.detail).await?;
            protected.extend(current.attributes.is_protected().then_some(current));
        }
        Ok(protected)
    }

    async fn lift_flags(&self, inode: &InodeOf<T>) -> TreeResult {
        self.target.apply(&inode.handle, &Step::Flags(inode.attributes.flags & FLAG_NOATIME)).await
    }

    /// Does nothing if the inode has lost its last name.
    async fn restore_flags(&self, inode: &InodeOf<T>) -> TreeResult {
        let links = match self.target.inspect(&inode.handle, self.detail).await {
            Err(error) if matches!(error.errno(), libc::ESTALE | libc::ENOENT) => 0,
            found => found?.links,
        };
        if links == 0 {
            return Ok(());
        }
        self.target.apply(&inode.handle, &Step::Flags(inode.attributes.flags & STORED_FLAGS)).await
    }
}
