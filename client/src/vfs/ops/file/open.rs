//! Opens a file.

use super::Truncation;
use crate::data::DataResult;
use crate::vfs::open_files::{AfterClose, FileState};
use crate::vfs::{Client, ClientState, OpenFile, OpenFlags, attr_of, unexpected};
use dfs_proto::v1::{self, Cred, answer, hold};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A file that is being opened. If its last name is removed meanwhile, its data is kept, as for an open file.
struct Opening<'i> {
    inner: &'i ClientState,
    state: Arc<FileState>,
    opened: bool,
}

impl<'i> Opening<'i> {
    fn begin(inner: &'i ClientState, ino: InodeNo) -> Self {
        Self { inner, state: inner.files.opened(ino), opened: false }
    }

    /// It is open.
    fn done(mut self) -> Arc<FileState> {
        self.opened = true;
        Arc::clone(&self.state)
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        let inner = self.inner;
        let ino = self.state.ino;
        if !self.opened && inner.files.closed(ino, || inner.data.keep_priv(ino)) == AfterClose::Nothing {
            inner.abandon(ino);
        }
    }
}

impl Client {
    /// Opens a regular file. The master checks permissions and keeps the inode while it is open. The first
    /// slices come with the answer, so reading a small file needs no further request. Opening a file for
    /// reading that is cached under a lease needs no request at all, nor does opening one that was just written.
    ///
    /// # Errors
    /// ErrorAccess, ErrorIsDir, ErrorStale, and the session's.
    pub async fn open(&self, cred: &Cred, ino: InodeNo, flags: OpenFlags) -> FsResult<Arc<OpenFile>> {
        Ok(self.open_classified(cred, ino, flags).await?)
    }

    /// As [`Client::open`], but keeps a time-out of write-back apart, unless it is that of the truncation.
    pub(in crate::vfs) async fn open_classified(
        &self,
        cred: &Cred,
        ino: InodeNo,
        flags: OpenFlags,
    ) -> DataResult<Arc<OpenFile>> {
        let inner = &self.inner;
        if flags.is_plain_read() {
            inner.open_intent.opened();
        }
        if flags.is_plain_read()
            && let Some(state) = inner.open_delegated(cred, ino)
        {
            inner.session.report_open(cred, ino).await;
            return Ok(OpenFile::new(state, flags, cred.uid, &inner.fences));
        }

        if let Some(file) = inner.reopen(cred, ino, flags) {
            return Ok(file);
        }

        let opening = Opening::begin(inner, ino);
        inner.settle_attrs(ino).await?;
        let ticket = inner.cache.ticket();
        let layout_ticket = inner.data.asking();
        let query = v1::Open {
            ino: ino.get(),
            read: flags.read,
            write: flags.write || flags.truncate,
            exec: flags.exec,
            append: flags.append,
            beside: flags.is_plain_read() && inner.data.reads_on(ino),
        };

        let lacked_lease = flags.truncate && !inner.session.leases().may_write(ino);
        let cached = if query.write { inner.open_async(cred, query) } else { None };
        let (opened, ticket) = if cached.is_some() {
            (v1::Opened { attr: cached, ..v1::Opened::default() }, ticket)
        } else {
            let more = v1::Compound { write_lease: lacked_lease, ..v1::Compound::default() };
            let response = inner.session.get_with(cred, hold::Op::Open(query), more).await;
            let ticket = inner.accept(ticket, &response);
            match response.result? {
                answer::Body::Opened(opened) => (opened, ticket),
                other => return Err(unexpected(&other).into()),
            }
        };

        let file = OpenFile::new(opening.done(), flags, cred.uid, &inner.fences);
        let attr = match attr_of(opened.attr) {
            Ok(attr) => attr,
            Err(error) => {
                self.release(file).await?;
                return Err(error.into());
            }
        };

        if cached.is_none() {
            inner.cache.put_attr(&ticket, &attr);
        }
        for layout in &opened.beside {
            if let Some(attr) = &layout.attr {
                inner.cache.put_attr(&ticket, attr);
                inner.data.learn_layout(InodeNo(attr.ino), layout, layout_ticket);
            }
        }

        if flags.write || flags.append {
            inner.follow_policy(&attr);
            file.state.keeps_versions.store(attr.versions > 0, Ordering::Relaxed);
        }
        if flags.truncate {
            file.has_emptied.store(inner.keeps_emptied(attr), Ordering::Relaxed);
            if lacked_lease {
                Box::pin(inner.lease_for_next_overwrites(cred, ino)).await;
            }
            if let Err(error) = self.truncate_opened(cred, &file, cached.is_some()).await {
                self.release(file).await?;
                return Err(error.into());
            }
        } else if let Some(layout) = &opened.layout {
            inner.data.learn_layout(ino, layout, layout_ticket);
        }
        Ok(file)
    }

    /// Implements O_TRUNC. `may_write`: the file's mode allows it, so it need not wait until the master has
    /// the open.
    async fn truncate_opened(&self, cred: &Cred, file: &OpenFile, may_write: bool) -> FsResult<()> {
        let ino = file.ino;
        let truncate = v1::SetAttr { ino: ino.get(), size: Some(0), ..v1::SetAttr::default() };
        if may_write {
            let _truncation = Truncation::begin(&file.state).await;
            if self.inner.resize(cred, ino, &v1::mutation::Op::SetAttr(truncate)).await?.is_some() {
                return Ok(());
            }
        }

        // Without the lock: an ftruncate(2) that waited for it would block the write-back that a recall needs.
        self.inner.lease_for_overwrite(ino).await?;
        let _truncation = Truncation::begin(&file.state).await;
        self.change_attr(cred, v1::SetAttr { by_handle: true, ..truncate }).await.map(drop)
    }
}

impl ClientState {
    /// Opens a fully cached file for reading as a delegated open. None: ask the master.
    fn open_delegated(&self, cred: &Cred, ino: InodeNo) -> Option<Arc<FileState>> {
        // An asynchronous removal of the last name either precedes this or sees that the file is open.
        let mut order = self.async_meta.order();
        let cred = &*self.effective(cred);
        let (attr, _) = self.cache.attr(ino)?;
        let is_cached = attr.nlink > 0 && self.data.knows_layout(&attr);
        if !is_cached
            || !self.always(attr, |file| file.lets_read(cred))
            || self.check_reachable(&mut order, &attr).is_err()
        {
            return None;
        }

        let owner = Some(attr.uid).filter(|owner| *owner == self.overlaid(attr).uid);
        self.session.open_delegated(cred, ino, owner).then(|| self.files.opened(ino))
    }

    /// Opens a file for writing by taking over the open of a close just before. None: ask the master.
    fn reopen(&self, cred: &Cred, ino: InodeNo, flags: OpenFlags) -> Option<Arc<OpenFile>> {
        // The audit log gets these opens from the master.
        if !flags.writes() || flags.truncate || flags.exec || self.session.audits_opens() {
            return None;
        }

        let mut order = self.async_meta.order();
        let user = &*self.effective(cred);
        let attr = self.overlaid(self.write_leased_attr(ino).ok()?);
        let permissions = self.cache.with_acls(attr);
        let is_allowed = permissions.lets_write(user) && (!flags.read || permissions.lets_read(user));
        self.check_reachable(&mut order, &attr).ok()?;
        if !is_allowed || attr.nlink == 0 || !self.lingering.take_over(ino, cred.uid, flags) {
            return None;
        }

        let state = self.files.opened(ino);
        drop(order);
        self.follow_policy(&attr);
        state.keeps_versions.store(attr.versions > 0, Ordering::Relaxed);
        Some(OpenFile::new(state, flags, cred.uid, &self.fences))
    }
}
