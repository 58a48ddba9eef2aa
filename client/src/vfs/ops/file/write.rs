//! Writes and appends to an open file.

use crate::data::{DataResult, Under};
use crate::vfs::ops::attr::check_end;
use crate::vfs::{Client, ClientState, OpenFile, Privileges};
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::{Cred, ErrorCode, Resource};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Client {
    /// Writes without waiting, if that is possible; `None`: call [`Client::write`] (or [`Client::append`]).
    pub fn try_write(
        &self,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        privileges: &Privileges,
    ) -> Option<FsResult<()>> {
        let inner = &self.inner;
        let transfer = inner.transfer(file.ino, file.uid);
        let waits = file.flags.append || file.flags.sync || inner.was_protected(file.ino);
        if waits
            || transfer.must_wait_to_write()
            || inner.awaits_version(&file.state)
            || !inner.fits_quota(&file.state, offset, data.len())
            || inner.loses_privileges(file, privileges)
        {
            return None;
        }

        if let Err(error) = check_writable(file).and_then(|()| check_end(offset, data.len() as u64)) {
            return Some(Err(error));
        }

        inner.mark_written(file, privileges, false);
        let leases = inner.session.leases();
        let written = leases
            .writing_at(file.ino, offset, data.len(), || inner.data.try_write(file.ino, offset, data))??;
        inner.follow_pattern(file, offset..offset + data.len() as u64);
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
        transfer.await_rate(Resource::Write).await;
        let write = pin!(self.inner.write_at(file, offset, data, privileges));
        file.fence().cancel_change(write).await.map(|()| transfer.wrote(data.len()))
    }

    /// Takes what the kernel writes back of a shared mapping, without waiting, if that is possible; `None`:
    /// call [`Client::write_back`].
    pub fn try_write_back(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        if let Err(error) = self.fence(ino).admit_change().and(check_end(offset, data.len() as u64)) {
            return Some(Err(error));
        }
        if let Some(file) = self.inner.files.state(ino)
            && (self.inner.awaits_version(&file) || !self.inner.pages_fit_quota(&file, offset, data.len()))
        {
            return None;
        }

        let transfer = self.inner.write_back_transfer(ino);
        if transfer.must_wait_to_write() && !self.inner.session.rate_limits().is_recalling(ino) {
            return None;
        }

        self.inner.mark_modified(ino);
        let leases = self.inner.session.leases();
        let index = self.inner.pages_without_checksum(ino, offset, data);
        let stored = index.as_deref().unwrap_or(data);

        let written = leases.keeping(ino, || self.inner.data.try_write(ino, offset, stored))??;
        if written.is_ok() && index.is_some() {
            self.inner.record_header(ino, data);
        }
        Some(written.map(|()| transfer.wrote(data.len())))
    }

    /// Buffers what the kernel writes back of a shared mapping. Under any lease, it does not wait for another
    /// client: that client may be waiting for the lease, and the lease for these pages.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn write_back(&self, ino: InodeNo, offset: u64, data: &[u8]) -> FsResult<()> {
        check_end(offset, data.len() as u64)?;
        if let Some(file) = self.inner.files.state(ino) {
            // The kernel drops a page whose write-back fails, so a time-out ends only the wait.
            let _timed_out = self.inner.await_version(&file).await;
        }

        let transfer = self.inner.write_back_transfer(ino);
        if !self.inner.session.rate_limits().is_recalling(ino) {
            transfer.await_rate(Resource::Write).await;
        }

        let leases = self.inner.session.leases();
        self.inner.mark_modified(ino);
        let index = self.inner.pages_without_checksum(ino, offset, data);
        let stored = index.as_deref().unwrap_or(data);

        let _counted = self.inner.files.state(ino).map(|state| Arc::clone(&state.write_backs));
        self.inner.take_credit_for_pages(ino, offset, data.len()).await?;
        let write = pin!(self.inner.write_under(ino, offset, stored, Under::AnyLease(leases), || ()));
        self.fence(ino).cancel_change(write).await?;
        if index.is_some() {
            self.inner.record_header(ino, data);
        }
        transfer.wrote(data.len());
        Ok(())
    }

    /// Writes at the current end of the file and returns that offset.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn append(&self, file: &OpenFile, data: &[u8], privileges: &Privileges) -> FsResult<u64> {
        file.fence().cancel_change(pin!(self.append_at_end(file, data, privileges))).await
    }

    async fn append_at_end(&self, file: &OpenFile, data: &[u8], privileges: &Privileges) -> FsResult<u64> {
        let transfer = self.inner.transfer(file.ino, file.uid);
        transfer.await_rate(Resource::Write).await;
        let _one_at_a_time = file.state.append.lock().await;
        let inner = &self.inner;
        let ino = file.ino;
        let leases = inner.session.leases();
        check_writable(file)?;
        inner.await_version(&file.state).await?;
        inner.check_mutable(ino, u64::MAX).await?;

        loop {
            inner.settle_lost(ino).await?;
            // No other client can move the end while this client holds the write lease.
            inner.lease_for_writing(ino).await?;
            inner.check_mutable(ino, u64::MAX).await?;
            let loses = inner.loses_privileges(file, privileges);
            inner.mark_written(file, privileges, loses);

            // Recovery moves the end, so it must be over before the size is read.
            let term = leases.term(ino).filter(|_| leases.lost_at(ino).is_none());
            let offset = inner.attr_now(ino).await?.size;
            check_end(offset, data.len() as u64)?;
            inner.take_credit(ino, offset, data.len()).await?;

            let write = || inner.data.try_append(ino, offset, data);
            match term.and_then(|_| leases.writing(ino, term, write)) {
                Some(Some(result)) => {
                    result?;
                    let settled = inner.settle_write(file, loses).await;
                    settled.inspect_err(|error| inner.withdraw_append(ino, offset, data, error))?;
                    transfer.wrote(data.len());
                    return Ok(offset);
                }
                Some(None) => inner.data.room().await?,
                // The lease was recalled before it could be used.
                None => {}
            }
        }
    }
}

impl ClientState {
    async fn write_at(
        &self,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        privileges: &Privileges,
    ) -> DataResult<()> {
        check_writable(file)?;
        self.await_version(&file.state).await?;
        self.check_mutable(file.ino, offset).await?;
        check_end(offset, data.len() as u64)?;

        // Another client may set privileges until the lease arrives.
        let mut loses = false;
        let mark = || {
            loses |= self.loses_privileges(file, privileges);
            self.mark_written(file, privileges, loses);
        };
        self.write_under(file.ino, offset, data, Under::WriteLease(self.session.leases()), mark).await?;
        self.follow_pattern(file, offset..offset + data.len() as u64);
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

    /// Buffers data under write leases, so that it is not visible here before it could be visible to other
    /// clients. `prepare` runs before each attempt.
    async fn write_under(
        &self,
        ino: InodeNo,
        offset: u64,
        data: &[u8],
        under: Under<'_>,
        mut prepare: impl FnMut(),
    ) -> DataResult<()> {
        let mut done = 0;
        loop {
            if matches!(under, Under::WriteLease(_)) {
                self.take_credit(ino, offset, data.len()).await?;
            }
            prepare();
            done += self.data.writer.write(ino, offset + done as u64, &data[done..], under).await?;
            if done == data.len() {
                return Ok(());
            }

            if matches!(under, Under::WriteLease(_)) {
                self.settle_lost(ino).await?;
                Box::pin(self.lease_for_range(ino, offset + done as u64..offset + data.len() as u64)).await?;
                // Another client may have changed the flags before the lease arrived.
                self.check_mutable(ino, offset).await?;
            } else {
                self.record_stale_baseline(ino);
                // The kernel drops a page whose write-back fails.
                self.retry(|| self.lease_for_write_back(ino)).await?;
                if self
                    .retry(|| Box::pin(self.write_back_stale(ino, offset + done as u64, &data[done..])))
                    .await?
                {
                    return Ok(());
                }
            }
        }
    }

    async fn lease_for_write_back(&self, ino: InodeNo) -> DataResult<()> {
        self.settle_lost(ino).await?;
        if self.session.leases().tenure(ino).is_some() {
            // Only the lost lease was in the way.
            return Ok(());
        }
        Ok(self.lease_for_writing(ino).await?)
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

fn check_writable(file: &OpenFile) -> FsResult<()> {
    if file.flags.write || file.flags.append {
        return file.fence().admit_change();
    }
    Err(FsError::new(ErrorCode::ErrorAccess, "the file is not open for writing"))
}
