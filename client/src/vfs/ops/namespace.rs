//! Namespace operations: create, mkdir, symlink, mknod, unlink, rmdir, rename, link, readlink.

use crate::cache::{Ticket, Touched};
use crate::session::QueuePosition;
use crate::vfs::removals::Removal;
use crate::vfs::{
    Client, ClientState, OpenFile, OpenFlags, attr_of, check_name, entry, own_cred, unexpected,
};
use bytes::Bytes;
use dfs_proto::v1::{self, Attr, Cred, WaitCause, answer, mutation, query};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What [`Client::create`] made or found.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Entry {
    /// Its attributes.
    pub attr: Attr,
    /// False: it was there before.
    pub created: bool,
}

impl Client {
    /// Makes a file, directory, symlink, device, fifo or socket.
    ///
    /// # Errors
    /// ErrorExists, ErrorAccess, ErrorNotDir, ErrorNameTooLong, ErrorNoSpace …, and the session's.
    pub async fn create(&self, cred: &Cred, create: v1::Create) -> FsResult<Entry> {
        if !create.anonymous {
            check_name(&create.name)?;
        }

        let parent = InodeNo(create.parent);
        self.inner.before_adding(parent, &create.name)?;
        self.inner.lease_contended_dir(cred, parent).await;
        self.inner.session.before_change(&[parent], false).await?;

        let mut entry = self.inner.create_async(cred, &create);
        if entry.is_err() && self.inner.learn_names(cred, parent).await {
            entry = self.inner.create_async(cred, &create);
        }
        let _waiting = match entry {
            Ok(attr) => return Ok(Entry { attr: self.inner.overlaid(attr), created: true }),
            Err(cause) => self.inner.session.waiting(cause),
        };

        let began = self.inner.session.leases().now();
        let entry = self.create_sync(cred, create).await;
        self.inner.changed_synchronously(parent, began).await;
        entry
    }

    /// Does what [`Client::create`] does, if that needs no waiting. None: call that method.
    #[must_use]
    pub fn create_at_once(&self, cred: &Cred, create: &v1::Create) -> Option<Attr> {
        check_name(&create.name).ok().filter(|()| self.inner.session.lets_change(InodeNo(create.parent)))?;
        self.inner.before_adding(InodeNo(create.parent), &create.name).ok()?;
        self.inner.create_async(cred, create).ok().map(|attr| self.inner.overlaid(attr))
    }

    pub(in crate::vfs) async fn create_sync(&self, cred: &Cred, create: v1::Create) -> FsResult<Entry> {
        let parent = InodeNo(create.parent);
        let name = create.name.clone();
        let anonymous = create.anonymous;
        let cache = &self.inner.cache;
        let touched = if anonymous { Touched::default() } else { Touched::name(parent, &name) };
        let (change, answer) = self.inner.change(cred, mutation::Op::Create(create), touched).await;
        let ticket = change.ticket;

        let entry = answer.and_then(|body| match body {
            answer::Body::Entry(entry) => {
                let attr = attr_of(entry.attr)?;
                if entry.created && !anonymous {
                    cache.made_name(parent, &name, &attr, entry.dir_version);
                }
                if entry.created && is_dir(&attr) {
                    cache.made_dir(&ticket, &attr);
                }
                Ok(Entry { attr, created: entry.created })
            }
            other => Err(unexpected(&other)),
        });

        match entry {
            Ok(entry) => {
                cache.learn(&ticket, &entry.attr);
                if entry.created && !anonymous {
                    cache.dir_changed(parent, entry.attr.ctime, 1, i32::from(is_dir(&entry.attr)));
                }
                if !anonymous {
                    cache.set_name(&ticket, parent, &name, Some(InodeNo(entry.attr.ino)));
                }
                Ok(Entry { attr: self.inner.overlaid(entry.attr), ..entry })
            }
            Err(error) => {
                cache.forget_name(parent, &name);
                cache.forget_attr(parent);
                Err(error)
            }
        }
    }

    /// Makes a regular file and opens it in one step; without `exclusive` a file that is there is opened.
    ///
    /// # Errors
    /// As [`Client::create`], and as [`Client::open`] for a file that was there.
    pub async fn create_open(
        &self,
        cred: &Cred,
        create: v1::Create,
        flags: OpenFlags,
    ) -> FsResult<(Entry, Arc<OpenFile>)> {
        let home = InodeNo(create.parent);
        let name = create.name.clone();
        let entry = self.create(cred, v1::Create { open: true, ..create }).await?;
        let ino = InodeNo(entry.attr.ino);
        if entry.created {
            let state = self.inner.files.opened(ino);
            state.created_as(home, name);
            state.keeps_versions.store(entry.attr.versions > 0, Ordering::Relaxed);
            if entry.attr.nlink == 0 {
                self.inner.files.unlinked(ino);
                self.inner.session.leases().mark_unshared(ino);
            }

            // A new file has no slices, so its first read needs no query. The exception is a file that
            // another local program has already written to, which the attributes show.
            if entry.attr.size == 0 {
                let layout =
                    v1::Layout { complete_to: u64::MAX, attr: Some(entry.attr), ..v1::Layout::default() };
                self.inner.data.learn_layout(ino, &layout, self.inner.data.asking());
            }

            self.inner.follow_policy(&entry.attr);
            return Ok((entry, OpenFile::new(state, flags, cred.uid, &self.inner.fences)));
        }

        // The file existed, and the create did not check the permission to open it. The open that the create
        // counted is closed only after the checked open is counted or delegated, so that the file cannot
        // vanish in between.
        let opened = self.open(cred, ino, flags).await;
        self.inner.session.close_registered(ino).await?;

        let file = opened?;
        match self.inner.attr_now(ino).await {
            Ok(attr) => Ok((Entry { attr, created: false }, file)),
            Err(error) => self.release(file).await.and(Err(error)),
        }
    }

    /// Removes a name that is not a directory's. A file that is open lives on until it is closed.
    ///
    /// # Errors
    /// ErrorNotFound, ErrorIsDir, ErrorAccess, ErrorNotPermitted (sticky directory), and the session's.
    pub async fn unlink(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> FsResult<()> {
        self.inner.remove(cred, parent, name, false, None).await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// ErrorNotEmpty, and those of [`Client::unlink`].
    pub async fn rmdir(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> FsResult<()> {
        self.inner.remove(cred, parent, name, true, None).await
    }

    /// As [`Client::unlink`], or [`Client::rmdir`] for a `directory`, as part of a removal.
    ///
    /// # Errors
    /// Those of these methods.
    pub async fn remove_in(
        &self,
        removal: Removal,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
    ) -> FsResult<()> {
        self.inner.remove(cred, parent, name, directory, removal.0).await
    }

    /// Does what [`Client::unlink`] does, or [`Client::rmdir`] for a `directory`, if that needs no waiting.
    /// None: call those methods.
    #[must_use]
    pub fn remove_at_once(&self, cred: &Cred, parent: InodeNo, name: &[u8], directory: bool) -> Option<()> {
        self.remove_at_once_in(Removal::default(), cred, parent, name, directory)
    }

    /// As [`Client::remove_at_once`], as part of a removal.
    #[must_use]
    pub fn remove_at_once_in(
        &self,
        removal: Removal,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
    ) -> Option<()> {
        check_name(name).ok().filter(|()| self.inner.session.lets_change(parent))?;
        self.inner.remove_async(cred, parent, name, directory, removal.0).ok()
    }

    /// Renames, replacing any inode that has the new name; with `exchange`, swaps two names. The moved file's
    /// buffered data is committed first, so that no crash shows an empty file under the new name.
    ///
    /// # Errors
    /// As rename(2), and those of the flush.
    #[expect(clippy::too_many_arguments, reason = "they are renameat2's")]
    pub async fn rename(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        new_parent: InodeNo,
        new_name: &[u8],
        no_replace: bool,
        exchange: bool,
    ) -> FsResult<()> {
        check_name(name)?;
        check_name(new_name)?;
        let inner = &self.inner;
        inner.before_adding(new_parent, new_name).and(inner.fences.before_removing(parent, name))?;
        if parent == new_parent {
            inner.lease_contended_dir(cred, parent).await;
        }
        inner.session.before_change(&[parent, new_parent], true).await?;

        let old = (parent, name);
        let new = (new_parent, new_name);
        let try_async = || {
            if exchange { Err(WaitCause::Operation) } else { inner.rename_async(cred, old, new, no_replace) }
        };
        let Err(cause) = try_async() else { return Ok(()) };

        let _waiting = inner.session.waiting(cause);
        let mut has_leases = false;
        for (dir, name) in [old, new] {
            // One recall for a page of files, instead of one for each rename.
            if !exchange && inner.session.leases().may_write(dir) {
                has_leases |= Box::pin(inner.lease_name(cred, dir, name)).await;
            }
        }

        let mut flushed = inner.flush_named(cred, parent, name).await?;
        if exchange {
            flushed |= inner.flush_named(cred, new_parent, new_name).await?;
        }
        if (flushed || has_leases) && try_async().is_ok() {
            return Ok(());
        }
        let renamed =
            self.rename_sync(cred, &v1::Rename { no_replace, exchange, ..rename_of(old, new) }).await;
        renamed.inspect_err(|_| inner.fences.after_failed_removal(parent, name))
    }

    /// Renames, and atomically leaves an overlayfs whiteout (a character device 0:0) under the old name.
    /// Always synchronous.
    ///
    /// # Errors
    /// Those of [`Client::rename`].
    pub async fn rename_with_whiteout(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        new_parent: InodeNo,
        new_name: &[u8],
        no_replace: bool,
    ) -> FsResult<()> {
        check_name(name)?;
        check_name(new_name)?;
        self.inner.session.before_change(&[parent, new_parent], true).await?;
        self.inner.flush_named(cred, parent, name).await?;
        let change = rename_of((parent, name), (new_parent, new_name));
        self.rename_sync(cred, &v1::Rename { no_replace, whiteout: true, ..change }).await
    }

    /// Renames a file within a directory, if the conditions of the change hold.
    pub(crate) async fn rename_if(&self, cred: &Cred, change: &v1::Rename) -> FsResult<()> {
        let dir = InodeNo(change.parent);
        check_name(&change.name)?;
        check_name(&change.new_name)?;
        self.inner.session.before_change(&[dir], true).await?;

        self.inner.flush_named(cred, dir, &change.name).await?;
        for compared in change.expected.iter().chain(&change.original) {
            self.inner.flush_if_dirty(InodeNo(compared.ino)).await?;
        }
        self.rename_sync(cred, change).await
    }

    /// Removes a file's name, if it refers to the expected inode.
    pub(crate) async fn unlink_if(
        &self,
        cred: &Cred,
        dir: InodeNo,
        name: &[u8],
        expected: v1::InodeVersion,
    ) -> FsResult<()> {
        check_name(name)?;
        self.inner.session.before_change(&[dir], true).await?;
        self.inner.flush_if_dirty(InodeNo(expected.ino)).await?;

        let name = Bytes::copy_from_slice(name);
        let change =
            v1::Unlink { parent: dir.get(), name, expected: Some(expected), ..v1::Unlink::default() };
        self.inner.unlink_at_master(cred, change).await
    }

    async fn rename_sync(&self, cred: &Cred, change: &v1::Rename) -> FsResult<()> {
        self.inner.settle_owner(cred, InodeNo(change.new_parent), &change.new_name).await;
        let began = self.inner.session.leases().now();
        let renamed = self.rename_at_master(cred, change).await;
        self.inner.missed_entry();
        self.inner.changed_synchronously(InodeNo(change.parent), began).await;
        self.inner.cache_dir_attr(InodeNo(change.new_parent)).await;

        let renamed = renamed?;
        if renamed.is_adopting {
            Box::pin(self.await_adoption(cred, &renamed)).await;
        }
        Ok(())
    }

    async fn rename_at_master(&self, cred: &Cred, change: &v1::Rename) -> FsResult<v1::Renamed> {
        let [(parent, name), (new_parent, new_name)] = ends_of(change);
        let cache = &self.inner.cache;
        let known = |dir: InodeNo, name: &[u8]| cache.name(dir, name).and_then(|(ino, _)| ino);
        let moved = known(parent, name);
        let replaced = known(new_parent, new_name);
        let touched = Touched::name(parent, name).and_name(new_parent, new_name).and(moved).and(replaced);
        let (finished, answer) = self.inner.change(cred, mutation::Op::Rename(change.clone()), touched).await;

        for dir in [parent, new_parent] {
            cache.forget_attr(dir);
            cache.changed_names(dir);
        }
        match answer {
            Ok(answer::Body::Renamed(renamed)) => {
                self.inner.renamed(&finished.ticket, change, &renamed);
                Ok(renamed)
            }
            Ok(other) => Err(unexpected(&other)),
            Err(error) => {
                cache.forget_name(parent, name);
                cache.forget_name(new_parent, new_name);
                Err(error)
            }
        }
    }

    /// Adds a hard link to an inode. Its buffered data is committed first.
    ///
    /// # Errors
    /// ErrorExists, ErrorNotPermitted (a directory), ErrorTooManyLinks, and those of the flush.
    pub async fn link(
        &self,
        cred: &Cred,
        ino: InodeNo,
        new_parent: InodeNo,
        new_name: &[u8],
    ) -> FsResult<Attr> {
        check_name(new_name)?;
        self.inner.before_adding(new_parent, new_name)?;
        // A nameless file may get its name even if the caller gives up, so its last close must no longer drop
        // its data.
        self.inner.files.linked(ino);
        self.inner.session.before_change(&[new_parent], false).await?;

        let inner = &self.inner;
        let try_async = || inner.link_async(cred, ino, new_parent, new_name).map(|attr| inner.overlaid(attr));
        let _waiting = match try_async() {
            Ok(attr) => return Ok(attr),
            Err(cause) => inner.session.waiting(cause),
        };

        let has_leases =
            inner.session.leases().may_write(new_parent) && Box::pin(inner.lease_siblings(cred, ino)).await;
        if (inner.flush_for_names(ino).await? || has_leases)
            && let Ok(attr) = try_async()
        {
            return Ok(attr);
        }

        let began = inner.session.leases().now();
        let linked = self.link_at_master(cred, ino, new_parent, new_name).await;
        inner.changed_synchronously(new_parent, began).await;
        linked
    }

    async fn link_at_master(
        &self,
        cred: &Cred,
        ino: InodeNo,
        new_parent: InodeNo,
        new_name: &[u8],
    ) -> FsResult<Attr> {
        let change = v1::Link {
            ino: ino.get(),
            new_parent: new_parent.get(),
            new_name: Bytes::copy_from_slice(new_name),
        };

        let cache = &self.inner.cache;
        let touched = Touched::name(new_parent, new_name).and(Some(ino));
        let (finished, answer) = self.inner.change(cred, mutation::Op::Link(change), touched).await;

        match answer.and_then(entry) {
            Ok(attr) => {
                cache.dir_changed(new_parent, attr.ctime, 1, 0);
                cache.linked_name(&finished.ticket, new_parent, new_name, &attr);
                cache.set_name(&finished.ticket, new_parent, new_name, Some(ino));
                cache.learn(&finished.ticket, &attr);
                self.inner.files.linked(ino);
                Ok(self.inner.overlaid(attr))
            }
            Err(error) => {
                cache.forget_name(new_parent, new_name);
                cache.forget_attr(new_parent);
                cache.forget_attr(ino);
                Err(error)
            }
        }
    }

    /// Where a symlink points.
    ///
    /// # Errors
    /// ErrorInvalid when it is no symlink, and the session's.
    pub async fn readlink(&self, ino: InodeNo) -> FsResult<Bytes> {
        let query = query::Op::ReadLink(v1::ReadLink { ino: ino.get() });
        match self.inner.master.query(&own_cred(), query).await? {
            answer::Body::Data(target) => Ok(target),
            other => Err(unexpected(&other)),
        }
    }
}

impl ClientState {
    fn before_adding(&self, dir: InodeNo, name: &[u8]) -> FsResult<()> {
        self.fences.before_adding(dir, name, || self.cache.last_attr(dir))
    }

    async fn remove(
        self: &Arc<Self>,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        removal: Option<v1::Removal>,
    ) -> FsResult<()> {
        check_name(name)?;
        self.fences.before_removing(parent, name)?;
        self.lease_contended_dir(cred, parent).await;
        self.session.before_change(&[parent], true).await?;

        let mut removed = self.remove_async(cred, parent, name, directory, removal);
        if removed.is_err() && Box::pin(self.lease_name(cred, parent, name)).await {
            removed = self.remove_async(cred, parent, name, directory, removal);
        }
        let Err(cause) = removed else { return Ok(()) };

        let _waiting = self.session.waiting(cause);
        let began = self.session.leases().now();
        let removed = self.remove_sync(cred, parent, name, directory, removal).await;
        self.missed_entry();
        self.changed_synchronously(parent, began).await;
        removed.inspect_err(|_| self.fences.after_failed_removal(parent, name))
    }

    /// Commits a buffered chown of a file that is about to lose its name: in a sticky directory, the master
    /// checks the owner.
    async fn settle_owner(&self, cred: &Cred, parent: InodeNo, name: &[u8]) {
        if !self.effective(cred).is_root()
            && !self.data.is_clean()
            && let Some(ino) = self.maybe_dirty(cred, parent, name).await
            && let Err(error) = self.settle_attrs(ino).await
        {
            // A file that cannot be written can still be removed.
            tracing::debug!(%ino, %error, "removing a file whose attributes could not be set");
        }
    }

    pub(super) async fn remove_sync(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        removal: Option<v1::Removal>,
    ) -> FsResult<()> {
        self.settle_owner(cred, parent, name).await;
        let name = Bytes::copy_from_slice(name);
        self.unlink_at_master(
            cred,
            v1::Unlink { parent: parent.get(), name, directory, removal, expected: None },
        )
        .await
    }

    async fn unlink_at_master(&self, cred: &Cred, change: v1::Unlink) -> FsResult<()> {
        let parent = InodeNo(change.parent);
        let name = &change.name.clone();
        let directory = change.directory;
        let known = self.cache.name(parent, name).and_then(|(ino, _)| ino);
        let touched = Touched::name(parent, name).and(known);
        let (finished, answer) = self.change(cred, mutation::Op::Unlink(change), touched).await;
        if answer.is_ok() {
            self.cache.removed_name(&finished.ticket, parent, name);
        }

        match answer {
            Ok(answer::Body::Unlinked(v1::Unlinked { attr })) => {
                self.cache.set_name(&finished.ticket, parent, name, None);
                let time = attr.as_ref().and_then(|attr| attr.ctime);
                self.cache.dir_changed(parent, time, -1, -i32::from(directory));
                if let Some(attr) = attr {
                    self.note_handover(parent, &attr);
                    self.learn_linked(&finished.ticket, &attr);
                }
                Ok(())
            }
            Ok(other) => Err(unexpected(&other)),
            Err(error) => {
                self.cache.forget_name(parent, name);
                self.cache.forget_attr(parent);
                Err(error)
            }
        }
    }

    /// Applies a rename's effect on both names to the cache.
    fn renamed(&self, ticket: &Ticket, change: &v1::Rename, renamed: &v1::Renamed) {
        let [old, new] = ends_of(change);
        let ino = |attr: &Option<Attr>| attr.as_ref().map(|attr| InodeNo(attr.ino));
        let moved = ino(&renamed.moved);
        let replaced = ino(&renamed.replaced);
        if let Some(moved) = moved {
            self.session.leases().renamed(moved);
        }

        // Renaming one link onto another of the same inode leaves both names, and the master answers as if
        // nothing had been replaced. With several links, the client cannot tell the two cases apart.
        let links = |attr: &Attr| !is_dir(attr) && attr.nlink > 1;
        let same = old == new || (replaced.is_none() && renamed.moved.as_ref().is_some_and(links));
        // The answer does not include a whiteout's inode number.
        let unknown = change.whiteout || moved.is_none() || same;

        match (change.exchange, replaced) {
            (true, None) => self.cache.forget_name(old.0, old.1),
            (false, _) if unknown => self.cache.forget_name(old.0, old.1),
            (true, Some(replaced)) => self.cache.set_name(ticket, old.0, old.1, Some(replaced)),
            (false, _) => self.cache.set_name(ticket, old.0, old.1, None),
        }

        match moved {
            Some(moved) => self.cache.set_name(ticket, new.0, new.1, Some(moved)),
            None => self.cache.forget_name(new.0, new.1),
        }
        if let Some(attr) = renamed.moved.filter(|attr| old.0 != new.0 && !is_dir(attr)) {
            self.moved(new.0, InodeNo(attr.ino));
        }

        for attr in [renamed.moved, renamed.replaced].into_iter().flatten() {
            self.note_handover(old.0, &attr);
            self.learn_linked(ticket, &attr);
        }
    }

    /// Caches the attributes of an inode that may have lost its last name.
    fn learn_linked(&self, ticket: &Ticket, attr: &Attr) {
        self.cache.learn(ticket, attr);
        self.lost_name(attr);
    }

    /// The same for a write-leased inode, given its previous attributes. `after_bytes`: see
    /// [`crate::cache::Cache::apply_local_after_data`].
    pub(in crate::vfs) fn apply_local_unlink(
        &self,
        before: &Attr,
        after_bytes: Option<QueuePosition>,
        now: v1::Timestamp,
    ) {
        let attr = self.cache.apply_local_after_data(before, after_bytes, |attr| attr.loses_name(now));
        self.lost_name(&attr);
    }

    fn lost_name(&self, attr: &Attr) {
        self.removed.keep(attr);
        let ino = InodeNo(attr.ino);
        if attr.nlink == 0 {
            self.forget_journaled_data(ino);
        }
        if attr.nlink == 0 && self.session.leases().lost_at(ino).is_some() {
            self.recovery.baselines.unlinked(ino);
        }
        if attr.nlink > 0 || self.files.unlinked(ino) {
            return;
        }

        if attr.kind == v1::Kind::File as i32 {
            self.abandon(ino);
        }

        // Other clients that have the file open wait for this lease until its data is stored.
        if self.data.dirty(ino).is_none() {
            self.session.leases().forget(ino);
        }
    }

    /// Drops the unstored data of a file that has no name and is not open here, unless other clients or the
    /// trash may need it. If there is no space for the data, it is dropped anyway, because removing files is
    /// how users free space.
    pub(in crate::vfs) fn abandon(&self, ino: InodeNo) {
        let is_unneeded = self.session.leases().is_unshared(ino)
            && (!self.session.uses_trash() || self.data.lacks_room(ino));
        if is_unneeded || self.data.dirty(ino).is_none() || self.data.waits_for_space(ino) {
            self.data.abandon(ino);
        } else {
            self.data.forget_layout(ino);
        }
    }

    /// Flushes the buffered data of the inode that a name refers to. Usually no inode has any, and no query
    /// is needed. The next operation reports a missing name. False: there was nothing to flush.
    async fn flush_named(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> FsResult<bool> {
        match self.maybe_dirty(cred, parent, name).await {
            Some(ino) => self.flush_for_names(ino).await,
            None => Ok(false),
        }
    }

    /// The inode that a name refers to, unless this client certainly buffers nothing.
    async fn maybe_dirty(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> Option<InodeNo> {
        if self.files.is_empty() && self.background.is_idle() && self.data.is_clean() {
            return None;
        }
        match self.cache.name(parent, name) {
            Some((ino, _)) => ino,
            None => self.lookup_at_master(cred, parent, name).await.ok().map(|attr| InodeNo(attr.ino)),
        }
    }
}

/// A plain rename.
fn rename_of((parent, name): (InodeNo, &[u8]), (new_parent, new_name): (InodeNo, &[u8])) -> v1::Rename {
    v1::Rename {
        parent: parent.get(),
        name: Bytes::copy_from_slice(name),
        new_parent: new_parent.get(),
        new_name: Bytes::copy_from_slice(new_name),
        ..v1::Rename::default()
    }
}

/// The old name and the new one, each with its directory.
fn ends_of(change: &v1::Rename) -> [(InodeNo, &[u8]); 2] {
    [(InodeNo(change.parent), &change.name[..]), (InodeNo(change.new_parent), &change.new_name[..])]
}

pub(in crate::vfs) fn is_dir(attr: &Attr) -> bool {
    attr.kind == v1::Kind::Dir as i32
}
