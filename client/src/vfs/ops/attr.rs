//! Attribute operations: lookup, getattr, setattr, access.

use super::file::Truncation;
use crate::cache::Touched;
use crate::data::AttrSet;
use crate::leases::{Kind, LeaseTerm, Seen};
use crate::vfs::{Client, ClientState, attr_of, check_name, entry};
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Timestamp, mutation, query};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::future::OptionFuture;
use std::time::Duration;

impl Client {
    /// Looks up a name in a directory. `..` is the parent.
    ///
    /// # Errors
    /// ErrorNotFound, ErrorNotDir, ErrorAccess (no right to search the directory), and the session's.
    pub async fn lookup(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> FsResult<Attr> {
        check_name(name)?;
        if self.inner.config.caches_only_open_files {
            return self.inner.lookup_at_master(cred, parent, name).await;
        }

        // The kernel looks a name up before it changes it.
        self.inner.lease_contended_dir(cred, parent).await;

        // The client fills its cache on its own behalf, so the masters decide for a caller who may be refused.
        let inner = &self.inner;
        let user = inner.effective(cred);
        let lets_search = |dir: Attr| inner.cache.with_acls(dir).lets_search(&user);
        let may_search = || inner.cache.last_attr(parent).is_some_and(lets_search);
        let mut cached = self.cached_lookup(parent, name);
        if cached.is_none() && may_search() {
            if let Some((ino, _)) = self.cached_name(parent, name) {
                Box::pin(inner.visit(ino)).await;
            }
            Box::pin(inner.prepare_lookup(parent, name)).await?;
            if self.cached_lookup(parent, name).is_none() {
                Box::pin(inner.fetch_for_scan(cred, parent)).await;
            }
            cached = self.cached_lookup(parent, name).filter(|_| may_search());
        }

        // A user may lack the permission to learn that a name is absent.
        let may_learn =
            || user.is_root() || inner.cached_permissions(parent).is_some_and(|dir| dir.lets_search(&user));
        if cached.is_none() && may_learn() && inner.learn_names(cred, parent).await {
            cached = self.cached_lookup(parent, name).filter(|_| may_learn());
        }

        match cached {
            Some(Ok((attr, _))) => Ok(attr),
            Some(Err(error)) if may_learn() => Err(error),
            _ => inner.lookup_at_master(cred, parent, name).await.inspect(|_| inner.count_lookup(parent)),
        }
    }

    /// As [`Client::lookup`], but a directory's size, links, times and version may lack this client's changes
    /// of its entries. The caller has checked the permission to search `parent`.
    pub(crate) async fn lookup_for_change(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
    ) -> FsResult<Attr> {
        let cache = &self.inner.cache;
        let Some((ino, _)) = self.cached_name(parent, name) else {
            return self.lookup(cred, parent, name).await;
        };
        if let Some(attr) = cache.permissions(ino) {
            return Ok(attr);
        }

        let edition = cache.permissions_edition(ino);
        let attr = self.lookup(cred, parent, name).await?;
        if let Some(edition) = edition.filter(|_| attr.ino == ino.get() && attr.kind() == v1::Kind::Dir) {
            cache.put_permissions(attr, edition);
        }
        Ok(attr)
    }

    /// What [`Client::getattr`] returns if it need not wait or settle anything first, and how long that stays
    /// valid.
    #[must_use]
    pub fn attr_at_once(&self, ino: InodeNo) -> Option<(Attr, Duration)> {
        if self.inner.session.leases().lost_at(ino).is_some() {
            return None;
        }
        self.cached_attr(ino)
    }

    /// The cached attributes of an inode: what [`Client::getattr`] would return, without waiting. The
    /// duration is how long they stay valid.
    #[must_use]
    pub fn cached_attr(&self, ino: InodeNo) -> Option<(Attr, Duration)> {
        // The attributes depend on what becomes of the data buffered under the lost lease.
        if self.inner.session.leases().lost_at(ino).is_some() && self.inner.data.dirty(ino).is_some() {
            return None;
        }
        let (attr, left) = self.inner.cache.attr(ino)?;
        Some((self.inner.overlaid(attr), left))
    }

    /// What [`Client::lookup`] would answer, if that is known. A name that is known to be absent is
    /// ErrorNotFound.
    #[must_use]
    pub fn cached_lookup(&self, parent: InodeNo, name: &[u8]) -> Option<FsResult<(Attr, Duration)>> {
        let (attr, left) = self.looked_up(parent, name)?;
        Some(attr.map(|attr| (attr, left)).ok_or_else(|| ErrorCode::ErrorNotFound.into()))
    }

    /// The cached attributes for a name (`None`: the name is absent), and how long they stay valid.
    #[must_use]
    pub fn looked_up(&self, parent: InodeNo, name: &[u8]) -> Option<(Option<Attr>, Duration)> {
        let (ino, left) = self.inner.cache.name(parent, name)?;
        let Some(ino) = ino else { return Some((None, left)) };
        self.cached_attr(ino).map(|(attr, attr_left)| (Some(attr), left.min(attr_left)))
    }

    /// The inode that a cached name refers to, and how long that stays valid.
    #[must_use]
    pub fn cached_name(&self, parent: InodeNo, name: &[u8]) -> Option<(InodeNo, Duration)> {
        let (ino, left) = self.inner.cache.name(parent, name)?;
        Some((ino?, left))
    }

    /// Whether a cached name still refers to `attr`'s inode, whose lease still has this term, and no other
    /// client has changed the owner.
    #[must_use]
    pub fn is_name_of(&self, parent: InodeNo, name: &[u8], attr: &Attr, term: LeaseTerm) -> bool {
        let ino = InodeNo(attr.ino);
        let has_owner = |known: Attr| known.uid == attr.uid || self.inner.overlaid(known).uid == attr.uid;
        self.cached_name(parent, name).is_some_and(|(named, _)| named == ino)
            && self.inner.session.leases().lost_at(ino).is_none()
            && self.inner.cache.attr_in(ino, term).is_some_and(has_owner)
    }

    /// The last known attributes of the inode that a cached name refers to. They may be stale, so this is
    /// only for root, to whom owner and mode do not matter.
    #[must_use]
    pub fn known_name(&self, parent: InodeNo, name: &[u8]) -> Option<Attr> {
        let (ino, _) = self.inner.cache.name(parent, name)?;
        let attr = self.inner.cache.last_attr(ino?).filter(|_| !self.inner.session.squashes_root())?;
        Some(self.inner.overlaid(attr))
    }

    /// Whether the block count in a file's attributes is an estimate. Only the master knows how much of a
    /// sparse file is allocated, once it has applied the commit.
    #[must_use]
    pub fn guesses_blocks(&self, ino: InodeNo) -> bool {
        let dense = self.inner.cache.last_attr(ino).filter(is_dense);
        self.inner.data.moves_holes(ino, dense.map(|attr| attr.size))
    }

    /// Attributes from a directory page, overlaid with this client's newer state.
    #[must_use]
    pub fn listed(&self, attr: Attr) -> Attr {
        self.inner.overlaid(attr)
    }

    /// How long the cached entry for a name, positive or negative, stays valid. Zero: it is not valid.
    #[must_use]
    pub fn name_left(&self, parent: InodeNo, name: &[u8]) -> Duration {
        self.inner.cache.name(parent, name).map_or(Duration::ZERO, |(_, left)| left)
    }

    /// The term of the inode's lease, if there is one. Data read in a term stays valid as long as the term
    /// lasts.
    #[must_use]
    pub fn lease_term(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.inner.session.leases().term(ino)
    }

    /// Whether there is a lease on the inode, even one that is being returned.
    #[must_use]
    pub fn is_leased(&self, ino: InodeNo) -> bool {
        self.inner.session.leases().tenure(ino).is_some()
    }

    /// The attributes of an inode, with the size and the times that this client's own writes gave it.
    ///
    /// # Errors
    /// ErrorStale when the inode is gone, and the session's.
    pub async fn getattr(&self, ino: InodeNo) -> FsResult<Attr> {
        self.inner.settle_lost_soon(ino).await;
        // A mount polls the sizes of its open files, which is no walk.
        if !self.is_leased(ino) && !self.is_open(ino) {
            Box::pin(self.inner.visit(ino)).await;
        }

        match self.cached_attr(ino) {
            Some((attr, _)) => Ok(attr),
            None => match self.inner.fetch_attr(ino).await {
                Err(error) if error.code == ErrorCode::ErrorStale => {
                    self.inner.removed_attr(ino).ok_or(error)
                }
                result => result,
            },
        }
    }

    /// Whether a program here has an inode open, or has closed it just now.
    #[must_use]
    pub fn is_open(&self, ino: InodeNo) -> bool {
        self.inner.files.is_open(ino)
    }

    /// The attributes of an inode for a caller that kept a file handle (`open_by_handle_at`, NFS).
    ///
    /// # Errors
    /// ErrorStale when the inode is gone, or has no name and no program here has it open; and the session's.
    pub async fn getattr_by_handle(&self, ino: InodeNo) -> FsResult<Attr> {
        let attr = self.getattr(ino).await?;
        // For the master, a closed file stays open until its data is stored. For any other inode that a
        // program still holds, the kernel has the inode and does not ask.
        let is_removed = attr.nlink == 0 && !self.inner.files.is_open(ino);
        if is_removed { Err(ErrorCode::ErrorStale.into()) } else { Ok(attr) }
    }

    /// Changes attributes; a size cuts or extends the file. Mode, owner and times of a file with bytes that
    /// are not committed go to the master together with the bytes; any other change but growth flushes them
    /// first. An open file that is given the size that it has only gets other times.
    ///
    /// Clearing set-user-id, set-group-id and capabilities, as an unprivileged truncate does, is decided
    /// here.
    ///
    /// # Errors
    /// ErrorNotPermitted, ErrorAccess, ErrorFileTooBig, ErrorInvalid, and those of a flush.
    pub async fn setattr(&self, cred: &Cred, change: v1::SetAttr) -> FsResult<Attr> {
        let inner = &self.inner;
        let ino = InodeNo(change.ino);
        let keeps_emptied = || inner.cache.last_attr(ino).is_some_and(|attr| inner.keeps_emptied(attr));
        if change.size.is_some_and(|size| size > 0 || keeps_emptied()) {
            inner.mark_modified(ino);
        }

        let resized = change.size.and_then(|_| inner.files.state(ino));
        let _truncation = OptionFuture::from(resized.as_deref().map(Truncation::begin)).await;
        self.change_attr(cred, change).await
    }

    /// Does what [`Client::setattr`] does, if that needs no waiting and the inode has no buffered data. None:
    /// call that method.
    #[must_use]
    pub fn setattr_at_once(&self, cred: &Cred, change: &v1::SetAttr) -> Option<Attr> {
        if !self.inner.session.lets_change(InodeNo(change.ino)) {
            return None;
        }
        self.inner.set_async(cred, change).ok().map(|attr| self.inner.overlaid(attr))
    }

    /// As [`Client::setattr`], but the next close keeps no version for it.
    pub(super) async fn change_attr(&self, cred: &Cred, mut change: v1::SetAttr) -> FsResult<Attr> {
        let ino = InodeNo(change.ino);
        if change.size.is_some() && change.by_handle {
            // The masters let any caller that has the file open for writing truncate it.
            self.inner.attr_now(ino).await?;
            self.inner.check_mutable(ino, 0).await?;
        }

        let reduced = self.inner.without_size(&change).unwrap_or(change);
        if let Some(attr) = self.inner.set_with_data(cred, &reduced) {
            return Ok(attr);
        }

        self.inner.session.before_change(&[], change.size.is_some()).await?;
        let mut result = self.inner.set_async(cred, &reduced);
        let may_be_async = || AttrSet::of(&change, self.inner.master.now()).is_some();
        if result.is_err() && may_be_async() && self.inner.lease_siblings(cred, ino).await {
            result = self.inner.set_async(cred, &change);
        }
        let cause = match result {
            Ok(attr) => return Ok(self.inner.overlaid(attr)),
            Err(cause) => cause,
        };
        if change.by_handle
            && let Some(attr) = self.inner.resize(cred, ino, &mutation::Op::SetAttr(change)).await?
        {
            return Ok(attr);
        }

        let _waiting = self.inner.session.waiting(cause);
        // A commit that came later would bring back the old size, or the time of the write.
        self.inner.flush_if_dirty(ino).await?;
        if change.atime.is_some() || change.atime_now {
            self.inner.atimes.forget(ino);
        }
        if change.size.is_some() && cred.uid != 0 {
            change.kill_priv = true;
        }

        let resized = change.size.is_some();
        let policy = change.sets_policy();
        let (finished, answer) =
            self.inner.change(cred, mutation::Op::SetAttr(change), Touched::inode(ino)).await;
        if resized {
            self.inner.data.forget_layout(ino);
        }

        match answer.and_then(entry) {
            Ok(attr) => {
                self.inner.cache.learn(&finished.ticket, &attr);
                // If the inode is removed but not freed yet, these are its last attributes.
                self.inner.removed.keep(&attr);
                if policy {
                    self.inner.follow_policy(&attr);
                }
                Ok(self.inner.overlaid(attr))
            }
            Err(error) => {
                self.inner.cache.forget_attr(ino);
                let is_removed =
                    error.code == ErrorCode::ErrorStale && self.inner.removed_attr(ino).is_some();
                let changed = if is_removed {
                    self.inner.removed.change(cred, &change, self.inner.master.now())
                } else {
                    None
                };
                changed.ok_or(error)
            }
        }
    }

    /// Whether `cred` may read (4), write (2), execute or search (1) an inode.
    ///
    /// # Errors
    /// ErrorAccess when not, and the session's.
    pub async fn access(&self, cred: &Cred, ino: InodeNo, mask: u32) -> FsResult<()> {
        self.inner.settle_attrs(ino).await?;
        let ticket = self.inner.cache.ticket();
        let query = query::Op::Access(v1::Access { ino: ino.get(), mask });
        let response = self.inner.session.ask(cred, query).await;
        let ticket = self.inner.accept(ticket, &response);
        let attr = response.result.and_then(entry)?;
        self.inner.cache.put_attr(&ticket, &attr);
        Ok(())
    }
}

impl ClientState {
    /// Reduces a truncate of an open file to its current size to an update of its times. `rsync --inplace`
    /// truncates every file after the last byte that it wrote. None: the size differs or is uncertain, or
    /// there are privileges to clear or preallocated blocks to release.
    fn without_size(&self, change: &v1::SetAttr) -> Option<v1::SetAttr> {
        let ino = InodeNo(change.ino);
        // A caller that does not have the file open needs write permission, which the master checks.
        let size = change.size.filter(|_| change.by_handle && self.session.leases().may_write(ino))?;
        let (known, _) = self.cache.attr(ino)?;
        let attr = self.overlaid(known);
        let keeps = attr.size == size && attr.mode & PRIVILEGED == 0 && known.blocks <= size.div_ceil(512);
        let mtime_now = change.mtime.is_none();
        keeps.then_some(v1::SetAttr { size: None, by_handle: false, mtime_now, ..*change })
    }

    /// Attributes as this client's programs see them, including uncommitted changes.
    pub fn overlaid(&self, mut attr: Attr) -> Attr {
        let ino = InodeNo(attr.ino);
        if attr.kind != v1::Kind::File as i32 || attr.is_merged {
            return self.with_atime(attr);
        }

        // The cache gets a commit's answer before the data leaves memory. Read in the other order, the
        // attributes could predate the commit while the data is gone, and the file would seem shorter than it
        // was.
        let lost = self.session.leases().lost_at(ino).is_some();
        let dirty = self.data.dirty(ino).filter(|_| !lost);
        if let Some(known) = self.cache.last_attr(ino).filter(|known| known.version > attr.version) {
            attr = known;
        }

        if let Some(dirty) = dirty {
            let committed_blocks = attr.blocks;
            if dirty.end > attr.size {
                // Roughly: a hole before the written bytes would be counted, but never more than fits in
                // memory.
                let grown = (dirty.end - attr.size).min(self.config.write_memory);
                attr.blocks = if is_dense(&attr) {
                    attr.blocks.max((attr.size + grown).div_ceil(512))
                } else {
                    attr.blocks + grown.div_ceil(512)
                };
                attr.size = dirty.end;
            }

            if dirty.whole && dirty.end == attr.size {
                // All its holes are filled, as in a file that was first extended to its size and then
                // written.
                attr.blocks = committed_blocks.max(attr.size.div_ceil(512));
            }

            let mut changed = |seen: Timestamp| {
                if attr.ctime.is_none_or(|time| time.key() < seen.key()) {
                    attr.ctime = Some(seen);
                }
            };

            if dirty.end > 0 {
                changed(dirty.mtime);
                // Even if a program had set a time in the future.
                attr.mtime = Some(dirty.mtime);
                // A program that copies sparse files treats a file without blocks as one hole.
                attr.blocks = attr.blocks.max(1);
            }

            if let Some((set, ctime)) = dirty.set {
                changed(ctime);
                set.show(&mut attr);
            }
        }

        self.with_atime(attr)
    }

    fn with_atime(&self, mut attr: Attr) -> Attr {
        if let Some(read) = self.atimes.pending(InodeNo(attr.ino)) {
            attr.was_read(&read);
        }
        attr
    }

    pub async fn lookup_at_master(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> FsResult<Attr> {
        let ticket = self.cache.ticket();
        let query = v1::Lookup { parent: parent.get(), name: bytes::Bytes::copy_from_slice(name) };
        let layout_ticket = self.data.asking();
        let layout = self.open_intent.is_likely() && !self.config.caches_only_open_files;
        let more = v1::Compound { layout, ..v1::Compound::default() };
        let response = self.session.ask_with(cred, query::Op::Lookup(query), more).await;

        let ticket = self.accept(ticket, &response);
        let found = response.result.and_then(|body| match body {
            v1::answer::Body::Layout(layout) => attr_of(layout.attr).inspect(|attr| {
                self.open_intent.got_layout();
                if self.may_cache_layout(attr, response.seen) {
                    self.data.learn_layout(InodeNo(attr.ino), &layout, layout_ticket);
                }
            }),
            other => entry(other),
        });
        match found {
            Ok(attr) => {
                self.cache.put_attr(&ticket, &attr);
                if name != b".." && name != b"." {
                    self.cache.put_name(&ticket, parent, name, Some(InodeNo(attr.ino)));
                    self.found_in(parent, InodeNo(attr.ino));
                }
                Ok(self.overlaid(attr))
            }
            Err(error) => {
                if error.code == ErrorCode::ErrorNotFound {
                    self.cache.put_name(&ticket, parent, name, None);
                }
                Err(error)
            }
        }
    }

    /// Whether to cache the layout from a request that does not wait for this client's own changes of the file.
    pub(in crate::vfs) fn may_cache_layout(&self, attr: &Attr, seen: Option<Seen>) -> bool {
        let ino = InodeNo(attr.ino);
        let leases = self.session.leases();
        let is_leased = seen.is_some_and(|seen| leases.term_at(ino, seen).is_some());
        is_leased && leases.kind(ino) == Some(Kind::Read) && !leases.predates_resize(ino, attr.version)
    }

    /// The last attributes of a removed directory, FIFO, socket or device, which a program may still hold. If
    /// another client removed it, these are the attributes last cached here.
    fn removed_attr(&self, ino: InodeNo) -> Option<Attr> {
        self.removed.attr(ino).or_else(|| {
            let last = Attr { nlink: 0, ..self.cache.last_attr(ino)? };
            self.removed.keep(&last);
            self.removed.attr(ino)
        })
    }

    pub async fn fetch_attr(&self, ino: InodeNo) -> FsResult<Attr> {
        match self.update_listing(ino, self.cache.update_for_getattr(ino)).await? {
            Some(attr) => Ok(attr),
            None => self.query_attr(ino, None).await,
        }
    }

    /// The attributes, from the master only if they are not cached.
    pub async fn attr_now(&self, ino: InodeNo) -> FsResult<Attr> {
        match self.cache.attr(ino) {
            Some((attr, _)) => Ok(self.overlaid(attr)),
            None => self.fetch_attr(ino).await,
        }
    }
}

/// Whether every byte of a file is allocated, judging by its block count.
pub(in crate::vfs) fn is_dense(attr: &Attr) -> bool {
    attr.blocks.saturating_mul(512) >= attr.size
}

/// The end of a range. Fails if it exceeds the maximum file size.
pub(in crate::vfs) fn check_end(offset: u64, len: u64) -> FsResult<u64> {
    match offset.checked_add(len) {
        Some(end) if end <= dfs_proto::limits::FILE_SIZE_MAX => Ok(end),
        _ => Err(FsError::new(ErrorCode::ErrorFileTooBig, format!("{len} bytes at offset {offset}"))),
    }
}
