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
    /// reading that is cached under a lease needs no request at all.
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
        let cached = flags.truncate.then(|| inner.open_to_overwrite(cred, query)).flatten();
        let (opened, ticket) = if cached.is_some() {
            (v1::Opened { attr: cached, ..v1::Opened::default() }, ticket)
        } else {
            let more = v1::Compound { write_lease: lacked_lease, ..v1::Compound::default() };
            let response = inner.session.get_with(cred, hold::Op::Open(query), more).await;
            match response.result? {
                answer::Body::Opened(opened) => (opened, ticket.at(response.seen)),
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
                inner.lease_for_next_overwrites(cred, ino).await;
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
        self.inner.lease_for_overwrite(cred, ino).await?;
        let _truncation = Truncation::begin(&file.state).await;
        self.change_attr(cred, v1::SetAttr { by_handle: true, ..truncate }).await.map(drop)
    }
}

impl ClientState {
    /// Opens a fully cached file for reading as a delegated open. None: ask the master.
    fn open_delegated(&self, cred: &Cred, ino: InodeNo) -> Option<Arc<FileState>> {
        // An asynchronous removal of the last name either precedes this or sees that the file is open.
        let _order = self.async_meta.order();
        let opens = self.may_read_from_cache(cred, ino) && self.session.open_delegated(cred, ino);
        opens.then(|| self.files.opened(ino))
    }

    /// Whether a file is fully cached and `cred` may certainly read it.
    fn may_read_from_cache(&self, cred: &Cred, ino: InodeNo) -> bool {
        let known = self.cache.attr(ino).filter(|(attr, _)| attr.nlink > 0 && self.data.knows_layout(attr));
        // The open may be registered before or after a buffered change of permissions is committed.
        let lets_read =
            |attr: v1::Attr| attr.surely_lets_read(cred) && self.overlaid(attr).surely_lets_read(cred);
        !self.is_squashed(cred) && known.is_some_and(|(attr, _)| lets_read(attr))
    }
}
