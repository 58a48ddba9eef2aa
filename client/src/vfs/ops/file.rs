//! File I/O: open, read, write, append, flush, fsync, release.

use super::attr::{check_end, is_dense};
use crate::data::read::ANY_VERSION;
use crate::data::{DataError, DataResult, Under, WriteBackError};
use crate::leases::LeaseTerm;
use crate::vfs::lease_recall::surrender;
use crate::vfs::open_files::{AfterClose, FileState};
use crate::vfs::{Client, ClientState, OpenFile, OpenFlags, Privileges, attr_of, unexpected};
use bytes::Bytes;
use dfs_proto::attr::{FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::{self, Cred, ErrorCode, answer, hold};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How many times a read restarts because another client changed the file meanwhile.
const READ_ATTEMPTS: u32 = 8;
/// Close does not wait while fewer closed files than this are still being stored.
const BACKGROUND_CLOSES_MAX: usize = 1024;
/// How often the client checks whether a closed file is stored, and the maximum number of checks while the
/// file is still open here. Other writers may continue forever, and their own close waits for their data.
const STORED_POLL: Duration = Duration::from_millis(50);
const STORED_POLLS_MAX: u32 = 8;

/// A file that is being opened. If its last name is removed meanwhile, its data is kept, as for an open file.
struct Opening<'i> {
    inner: &'i ClientState,
    state: Arc<FileState>,
    opened: bool,
}

impl<'i> Opening<'i> {
    fn begin(inner: &'i ClientState, ino: InodeNo) -> Self {
        Self { inner, state: inner.files.opening(ino), opened: false }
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
        self.state.was_opened();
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
        let to_read = OpenFlags { read: true, ..OpenFlags::default() };
        if flags == to_read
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
            beside: flags == to_read && inner.data.reads_on(ino),
        };

        let cached = flags.truncate.then(|| inner.open_to_overwrite(cred, query)).flatten();
        let (opened, ticket) = if cached.is_some() {
            (v1::Opened { attr: cached, ..v1::Opened::default() }, ticket)
        } else {
            let response = inner.session.get(cred, hold::Op::Open(query)).await;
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
            if let Err(error) = self.truncate_opened(cred, ino, cached.is_some()).await {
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
    async fn truncate_opened(&self, cred: &Cred, ino: InodeNo, may_write: bool) -> FsResult<()> {
        let truncate = v1::SetAttr { ino: ino.get(), size: Some(0), ..v1::SetAttr::default() };
        if may_write && self.inner.resize(cred, ino, &v1::mutation::Op::SetAttr(truncate)).await?.is_some() {
            return Ok(());
        }
        self.inner.lease_for_overwrite(cred, ino).await?;
        self.setattr(cred, v1::SetAttr { by_handle: true, ..truncate }).await.map(drop)
    }

    /// Reads; fewer bytes than asked only at the end of the file.
    ///
    /// # Errors
    /// ErrorIo when no replica has the bytes, ErrorStale, ErrorTimedOut, and the session's.
    pub async fn read(&self, file: &OpenFile, offset: u64, len: usize) -> FsResult<Bytes> {
        Ok(self.read_classified(file, offset, len).await?)
    }

    /// As [`Client::read`], but keeps a time-out of write-back apart.
    pub(in crate::vfs) async fn read_classified(
        &self,
        file: &OpenFile,
        offset: u64,
        len: usize,
    ) -> DataResult<Bytes> {
        file.fence().cancel(pin!(self.read_current(file, offset, len))).await
    }

    async fn read_current(&self, file: &OpenFile, offset: u64, len: usize) -> DataResult<Bytes> {
        let inner = &self.inner;
        let leases = self.inner.session.leases();
        let transfer = inner.transfer(file.ino, file.uid);
        for attempt in 0.. {
            inner.settle_lost(file.ino).await?;
            let tenure = leases.tenure(file.ino);
            let mut attr = inner.attr_now(file.ino).await?;
            if leases.lost_at(file.ino).is_some() {
                // The session ended during the wait, and these attributes lack the buffered data.
                continue;
            }
            if offset >= attr.size || len == 0 {
                return Ok(Bytes::new());
            }

            if !file.noatime.load(Ordering::Relaxed) {
                inner.accessed(&attr);
            }

            let left = usize::try_from(attr.size - offset).unwrap_or(usize::MAX);
            if attempt >= READ_ATTEMPTS {
                attr.version = ANY_VERSION;
            }
            match inner.data.read(file.ino, &file.read_state, &attr, offset, len.min(left)).await {
                // The layout was fetched after the file had changed.
                Err(error) if error.code == ErrorCode::ErrorConflict && attempt < READ_ATTEMPTS => {}
                // One part may have come from data cached or buffered here, and another from a later write by
                // another client.
                Ok(_) if tenure.is_some() && leases.tenure(file.ino) != tenure && attempt < READ_ATTEMPTS => {
                }
                result => return Ok(result.inspect(|bytes| transfer.read(bytes.len()))?),
            }
        }

        unreachable!("the last attempt takes any version")
    }

    /// Writes without waiting, if that is possible; `None`: call [`Client::write`] (or [`Client::append`]).
    pub fn try_write(
        &self,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        privileges: &Privileges,
    ) -> Option<FsResult<()>> {
        let inner = &self.inner;
        let waits = file.flags.append || file.flags.sync || inner.was_protected(file.ino);
        let end = offset.saturating_add(data.len() as u64);
        if waits || !file.state.has_credit(end) || inner.loses_privileges(file, privileges) {
            return None;
        }

        if let Err(error) = check_writable(file).and_then(|()| check_end(offset, data.len() as u64)) {
            return Some(Err(error));
        }

        inner.mark_written(file, privileges, false);
        let leases = inner.session.leases();
        let transfer = inner.transfer(file.ino, file.uid);
        let written = leases.writing(file.ino, None, || inner.data.try_write(file.ino, offset, data))??;
        Some(written.map(|()| transfer.wrote(data.len())))
    }

    /// Writes. The bytes are buffered unless the file was opened with `sync`. Waits while too many bytes are
    /// buffered.
    ///
    /// # Errors
    /// ErrorFileTooBig; ErrorNoSpace, ErrorIo, ErrorTimedOut, also of an earlier write in the background.
    pub async fn write(
        &self,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        privileges: &Privileges,
    ) -> FsResult<()> {
        Ok(self.write_classified(file, offset, data, privileges).await?)
    }

    /// As [`Client::write`], but keeps a time-out of write-back apart.
    pub(in crate::vfs) async fn write_classified(
        &self,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        privileges: &Privileges,
    ) -> DataResult<()> {
        let transfer = self.inner.transfer(file.ino, file.uid);
        let write = pin!(self.inner.write_at(file, offset, data, privileges));
        file.fence().cancel(write).await.map(|()| transfer.wrote(data.len()))
    }

    /// Takes what the kernel writes back of a shared mapping, without waiting, if that is possible; `None`:
    /// call [`Client::write_back`].
    pub fn try_write_back(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        if let Err(error) = check_end(offset, data.len() as u64) {
            return Some(Err(error));
        }
        self.inner.mark_modified(ino);
        let leases = self.inner.session.leases();
        let transfer = self.inner.transfer(ino, 0);
        let written = leases.keeping(ino, || self.inner.data.try_write(ino, offset, data))??;
        Some(written.map(|()| transfer.wrote(data.len())))
    }

    /// Buffers what the kernel writes back of a shared mapping. Under any lease, it does not wait for another
    /// client: that client may be waiting for the lease, and the lease for these pages.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn write_back(&self, ino: InodeNo, offset: u64, data: &[u8]) -> FsResult<()> {
        check_end(offset, data.len() as u64)?;
        let leases = self.inner.session.leases();
        self.inner.mark_modified(ino);
        let transfer = self.inner.transfer(ino, 0);
        self.inner.write_under(ino, offset, data, Under::AnyLease(leases)).await?;
        transfer.wrote(data.len());
        Ok(())
    }

    /// The lease under which an inode may be read and cached. Queues for one if there is none. None: no lease
    /// is available now.
    pub async fn read_lease(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.inner.take_read_lease(ino).await
    }

    /// The caller has cached what it read under a lease, so the lease may now be recalled.
    pub fn has_read(&self, ino: InodeNo) {
        self.inner.session.leases().used(ino);
    }

    /// Writes at the current end of the file and returns that offset.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn append(&self, file: &OpenFile, data: &[u8], privileges: &Privileges) -> FsResult<u64> {
        self.append_marked(file, data, privileges, || ()).await.map(|(offset, ())| offset)
    }

    /// As [`Client::append`]. `mark` is called before the file's new end is visible, and its result is
    /// returned to the caller to hold. It must not access the lease table.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn append_marked<M>(
        &self,
        file: &OpenFile,
        data: &[u8],
        privileges: &Privileges,
        mark: impl Fn() -> M,
    ) -> FsResult<(u64, M)> {
        file.fence().cancel(pin!(self.append_at_end(file, data, privileges, mark))).await
    }

    async fn append_at_end<M>(
        &self,
        file: &OpenFile,
        data: &[u8],
        privileges: &Privileges,
        mark: impl Fn() -> M,
    ) -> FsResult<(u64, M)> {
        let transfer = self.inner.transfer(file.ino, file.uid);
        let _one_at_a_time = file.state.append.lock().await;
        let inner = &self.inner;
        let ino = file.ino;
        let leases = inner.session.leases();
        check_writable(file)?;
        inner.check_mutable(ino, u64::MAX).await?;

        let loses = inner.loses_privileges(file, privileges);
        inner.mark_written(file, privileges, loses);
        loop {
            inner.settle_lost(ino).await?;
            // No other client can move the end while this client holds the write lease.
            inner.take_write_lease(ino).await?;
            inner.check_mutable(ino, u64::MAX).await?;

            // Recovery moves the end, so it must be over before the size is read.
            let term = leases.term(ino).filter(|_| leases.lost_at(ino).is_none());
            let offset = inner.attr_now(ino).await?.size;
            check_end(offset, data.len() as u64)?;
            inner.take_credit(ino, offset + data.len() as u64).await?;

            let write = || {
                let marked = mark();
                inner.data.try_append(ino, offset, data).map(|result| result.map(|()| marked))
            };
            match term.and_then(|_| leases.writing(ino, term, write)) {
                Some(Some(result)) => {
                    let marked = result?;
                    let settled = inner.settle_write(file, loses).await;
                    settled.inspect_err(|error| inner.withdraw_append(ino, offset, data, error))?;
                    transfer.wrote(data.len());
                    return Ok((offset, marked));
                }
                Some(None) => inner.data.room().await?,
                // The lease was recalled before it could be used.
                None => {}
            }
        }
    }

    /// Everything written through this client is committed and durable, and an error of a write in the
    /// background is reported.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn flush(&self, file: &OpenFile) -> FsResult<()> {
        if file.flags.write || file.flags.append {
            self.fsync(file.ino).await?;
        }
        file.fence().check()
    }

    /// Implements close(2): reports a write-back error and starts the flush. Waits until the data is durable,
    /// unless it is small, the file has no holes, and all is going well (`data/write/close_policy.rs`). In
    /// that case the flush takes a few more milliseconds, and the next write or sync of the file gets any
    /// error.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn close(&self, file: &OpenFile) -> FsResult<()> {
        let mut outcome = Ok(());
        self.close_for(file, |closed| store_result(&mut outcome, closed)).await;
        outcome
    }

    /// As [`Client::close`], for a program that may stop waiting for the result: see [`Client::fsync_for`].
    pub async fn close_for(&self, file: &OpenFile, report: impl FnOnce(FsResult<()>) -> bool) {
        self.close_classified_for(file, |result| report(result.map_err(FsError::from))).await;
    }

    /// As [`Client::close_for`], but keeps a time-out of write-back apart.
    pub async fn close_classified_for(&self, file: &OpenFile, report: impl FnOnce(DataResult<()>) -> bool) {
        if !file.flags.write && !file.flags.append {
            report(Ok(()));
            return;
        }

        let inner = &self.inner;
        if let Err(error) = self.keep_version(file).await {
            inner.deliver(file.ino, Err(error), report);
            return;
        }

        let may_leave = !inner.config.flush_on_close
            && !file.state.is_near_quota()
            && inner.background.count() < BACKGROUND_CLOSES_MAX;
        if may_leave && inner.session.is_connected() {
            let dirty = inner.data.dirty(file.ino);
            // A program that knows a file's final size may extend the file first and then fill it.
            let is_filled =
                |attr: &v1::Attr| dirty.is_some_and(|dirty| dirty.whole && dirty.end >= attr.size);
            let dense = inner.cache.last_attr(file.ino).filter(|attr| is_dense(attr) || is_filled(attr));
            match inner.data.leave(file.ino, dense.map(|attr| attr.size)) {
                Ok(true) => {
                    report(Ok(()));
                    return;
                }
                Ok(false) => {}
                Err(failure) => {
                    inner.recovery.saves.wait_briefly().await;
                    failure.tell(|error| inner.deliver(file.ino, Err(error), report));
                    return;
                }
            }
        }

        self.fsync_classified_for(file.ino, report).await;
    }

    /// Returns when the data, size and times of an inode are durable: the data on every replica, the commit
    /// on a majority of masters. All earlier asynchronous metadata operations are then durable too.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn fsync(&self, ino: InodeNo) -> FsResult<()> {
        Ok(self.fsync_classified(ino).await?)
    }

    /// As [`Client::fsync`], but keeps a time-out of write-back apart.
    pub async fn fsync_classified(&self, ino: InodeNo) -> DataResult<()> {
        let mut outcome = Ok(());
        self.fsync_classified_for(ino, |synced| store_result(&mut outcome, synced)).await;
        outcome
    }

    /// As [`Client::fsync`], for a program that may stop waiting for the result. `report` returns whether the
    /// program received it. If it did not, and no other caller waited, the next write, sync or close of the
    /// file reports the lost data.
    pub async fn fsync_for(&self, ino: InodeNo, report: impl FnOnce(FsResult<()>) -> bool) {
        self.fsync_classified_for(ino, |result| report(result.map_err(FsError::from))).await;
    }

    /// As [`Client::fsync_for`], but keeps a time-out of write-back apart.
    pub async fn fsync_classified_for(&self, ino: InodeNo, report: impl FnOnce(DataResult<()>) -> bool) {
        let stored = match self.inner.sync(ino).await {
            // Operations that wait for the same data would add a second time-out.
            Err(failure) if failure.has_timed_out() => {
                report(Err(failure.into_reported()));
                return;
            }
            stored => stored,
        };

        let mut caught_up = self.inner.session.caught_up().await;
        if caught_up.is_ok() {
            caught_up = self.inner.check_not_freed(ino).await;
        }
        let refused =
            caught_up.as_ref().ok().and_then(|()| self.inner.session.report_to_sync(Some(ino)).err());
        if stored.is_err() || refused.is_some() {
            self.inner.recovery.saves.wait_briefly().await;
        }

        let received = match stored {
            Ok(()) => self.inner.deliver(ino, caught_up.and(refused.clone().map_or(Ok(()), Err)), report),
            Err(failure) => failure.tell(|error| self.inner.deliver(ino, Err(error), report)),
        };
        if let Some(error) = refused.filter(|_| !received) {
            self.inner.session.defer_error(ino, &error);
        }
    }

    /// How many times fsync had the masters prepare a commit while its data was in flight.
    #[must_use]
    pub fn prepared_commit_count(&self) -> u64 {
        self.inner.data.prepared_commit_count()
    }

    /// Releases an open file without waiting for the master. In the background, the client stores the
    /// remaining data and then closes the file, because the master accepts data and its attribute changes
    /// only for open files. A write lease becomes a read lease, so that other clients can read the file
    /// without a recall.
    ///
    /// # Errors
    /// When the session is broken for good.
    pub async fn release(&self, file: Arc<OpenFile>) -> FsResult<()> {
        // Not every caller closes a file before it releases it.
        if let Err(error) = self.keep_version(&file).await {
            tracing::warn!(ino = %file.ino, %error, "a version of a file was not kept");
        }

        let inner = &self.inner;
        let ino = file.ino;
        let remains = inner.files.closed(ino, || inner.data.keep_priv(ino));
        // A reader has acquired no write lease. Any that exists serves namespace operations in the file's
        // directory.
        if remains == AfterClose::Nothing {
            inner.abandon(ino);
        }

        if inner.data.dirty(ino).is_none() {
            if remains != AfterClose::Open && file.state.written.load(Ordering::Relaxed) {
                inner.recovery.baselines.forget(ino);
            }
            match remains {
                AfterClose::Nothing => surrender(&inner.session, &inner.data, ino),
                AfterClose::Named if !inner.keeps_lease(&file.state) => {
                    inner.session.downgrade_if_clean(ino, || inner.data.dirty(ino).is_none());
                }
                AfterClose::Named | AfterClose::Open => {}
            }
            return inner.session.close(ino).await;
        }

        let data = Arc::clone(&inner.data);
        let session = Arc::clone(&inner.session);
        let files = Arc::clone(&inner.files);
        let baselines = Arc::clone(&inner.recovery.baselines);
        let keeps_lease = remains == AfterClose::Named && inner.keeps_lease(&file.state);

        inner.background.spawn(async move {
            // An error is kept for the next caller, because no caller waits here.
            for poll in 0.. {
                // An unanswered open does not keep the file open at the master, which accepts data only for
                // open files.
                let others_write = poll >= STORED_POLLS_MAX && files.is_opened(ino);
                if data.dirty(ino).is_none() || others_write || session.fatal_error().is_some() {
                    break;
                }
                tokio::time::sleep(STORED_POLL).await;
            }

            if !files.is_open(ino) && data.dirty(ino).is_none() {
                baselines.forget(ino);
            }
            if remains == AfterClose::Nothing {
                surrender(&session, &data, ino);
            } else if remains == AfterClose::Named && !keeps_lease && !files.is_open(ino) {
                session.downgrade_if_clean(ino, || data.dirty(ino).is_none());
            }

            if let Err(error) = session.close(ino).await {
                tracing::warn!(%ino, %error, "a file could not be closed at the master");
            }
        });

        Ok(())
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
        !self.is_squashed(cred) && known.is_some_and(|(attr, _)| self.overlaid(attr).surely_lets_read(cred))
    }

    async fn write_at(
        &self,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        privileges: &Privileges,
    ) -> DataResult<()> {
        check_writable(file)?;
        self.check_mutable(file.ino, offset).await?;
        check_end(offset, data.len() as u64)?;
        let loses = self.loses_privileges(file, privileges);
        self.mark_written(file, privileges, loses);
        let leases = self.session.leases();
        self.write_under(file.ino, offset, data, Under::WriteLease(leases)).await?;
        self.settle_write(file, loses).await
    }

    /// Waits for what was just written, where it must.
    async fn settle_write(&self, file: &OpenFile, loses_privileges: bool) -> DataResult<()> {
        if !loses_privileges && !file.flags.sync {
            return Ok(());
        }
        // The cleared bits must show at once, not when the bytes happen to be committed.
        self.data.writer.settle_write(file.ino, loses_privileges, self.size_for_prepare(file.ino)).await
    }

    /// Reports an inode's result to a program. Returns whether the program received it.
    fn deliver(
        &self,
        ino: InodeNo,
        result: FsResult<()>,
        report: impl FnOnce(DataResult<()>) -> bool,
    ) -> bool {
        let failed = result.is_err();
        let received = report(result.map_err(DataError::Failed));
        if failed && received {
            self.session.mark_reported(ino);
        }
        received
    }

    /// Returns when the bytes of an inode are durable.
    async fn sync(&self, ino: InodeNo) -> Result<(), WriteBackError> {
        self.data.sync(ino, self.size_for_prepare(ino)).await
    }

    /// The inode's size at the masters, if it has no holes and the write lease keeps other clients from
    /// seeing it.
    fn size_for_prepare(&self, ino: InodeNo) -> Option<u64> {
        let may_prepare = self.session.leases().may_write(ino)
            && self.session.may_prepare()
            && !self.files.state(ino).is_some_and(|file| file.is_near_quota());
        // Only the master knows how much of a sparse file is allocated, once it has applied the commit.
        let plain = self.cache.last_attr(ino).filter(|attr| may_prepare && is_dense(attr) && attr.flags == 0);
        plain.map(|attr| attr.size)
    }

    /// Buffers data under write leases, so that it is not visible here before it could be visible to other
    /// clients.
    async fn write_under(&self, ino: InodeNo, offset: u64, data: &[u8], under: Under<'_>) -> DataResult<()> {
        let mut done = 0;
        loop {
            if matches!(under, Under::WriteLease(_)) {
                self.take_credit(ino, offset + data.len() as u64).await?;
            }
            done += self.data.writer.write(ino, offset + done as u64, &data[done..], under).await?;
            if done == data.len() {
                return Ok(());
            }

            if matches!(under, Under::WriteLease(_)) {
                self.lease_for_write(ino, under).await?;
                // Another client may have changed the flags before the lease arrived.
                self.check_mutable(ino, offset).await?;
            } else {
                // The kernel drops a page whose write-back fails.
                self.retry(|| self.lease_for_write(ino, under)).await?;
            }
        }
    }

    async fn lease_for_write(&self, ino: InodeNo, under: Under<'_>) -> DataResult<()> {
        self.settle_lost(ino).await?;
        match under {
            // Only the lost lease was in the way.
            Under::AnyLease(leases) if leases.tenure(ino).is_some() => Ok(()),
            _ => Ok(self.take_write_lease(ino).await?),
        }
    }

    /// Refuses a write to a file that has become immutable since it was opened, or before the end of an
    /// append-only file. The masters would refuse the data later, when no caller waits. Stale flags refuse
    /// nothing, because another client may have cleared them.
    pub async fn check_mutable(&self, ino: InodeNo, offset: u64) -> FsResult<()> {
        if !self.was_protected(ino) {
            return Ok(());
        }
        let attr = self.attr_now(ino).await?;
        let refusal = if attr.flags & FLAG_IMMUTABLE != 0 {
            "the immutable flag is set"
        } else if attr.flags & FLAG_APPEND != 0 && offset < attr.size {
            "the append-only flag is set"
        } else {
            return Ok(());
        };
        Err(FsError::new(ErrorCode::ErrorNotPermitted, refusal))
    }

    /// Whether the last known attributes of an inode have the immutable or the append-only flag.
    fn was_protected(&self, ino: InodeNo) -> bool {
        self.cache.last_attr(ino).is_some_and(|attr| attr.flags & (FLAG_IMMUTABLE | FLAG_APPEND) != 0)
    }

    /// Whether a write through this file must clear set-user-id, set-group-id or a capability.
    fn loses_privileges(&self, file: &OpenFile, privileges: &Privileges) -> bool {
        let known = || self.cache.last_attr(file.ino).map(|attr| self.overlaid(attr));
        self.ends_privileges(privileges) && known().is_some_and(|attr| attr.is_privileged())
    }

    /// Whether a write clears privileges. The kernel assumes that root's write does not, even where the
    /// masters squash root.
    fn ends_privileges(&self, privileges: &Privileges) -> bool {
        *privileges != Privileges::Keep || self.session.squashes_root()
    }

    /// Marks the data of a write that clears privileges. This applies to a write that finds some, and to the
    /// first write through each open, because the cached attributes may be stale.
    fn mark_written(&self, file: &OpenFile, privileges: &Privileges, loses: bool) {
        file.state.modified.store(true, Ordering::Relaxed);
        if self.ends_privileges(privileges)
            && (!file.has_cleared_privileges.swap(true, Ordering::Relaxed) || loses)
        {
            let writer = match privileges {
                Privileges::Keep => Cred::nobody(),
                Privileges::EndedBy(writer) => self.taken_for(writer),
            };
            self.data.kill_priv(file.ino, &writer);
        }
    }
}

/// The `report` callback of a caller that always waits for the result.
fn store_result<T>(outcome: &mut T, result: T) -> bool {
    *outcome = result;
    true
}

fn check_writable(file: &OpenFile) -> FsResult<()> {
    if file.flags.write || file.flags.append {
        return file.fence().check();
    }
    Err(FsError::new(ErrorCode::ErrorAccess, "the file is not open for writing"))
}
