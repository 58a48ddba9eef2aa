//! Reads an open file.

use crate::data::DataResult;
use crate::data::read::ANY_VERSION;
use crate::leases::{LeasePin, LeaseTerm};
use crate::vfs::{Client, OpenFile};
use bytes::Bytes;
use dfs_proto::v1::{ErrorCode, Resource};
use dfs_proto::{FsResult, InodeNo};
use std::pin::pin;
use std::sync::atomic::Ordering;

/// How many times a read restarts because another client changed the file meanwhile.
const READ_ATTEMPTS: u32 = 8;

impl Client {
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
        let truncations = || file.state.truncations.load(Ordering::SeqCst);
        let mut conflicts = 0;
        let mut may_queue = file.ino.is_live();
        file.state.was_read.store(true, Ordering::Relaxed);
        transfer.await_rate(Resource::Read).await;

        loop {
            inner.settle_lost(file.ino).await?;
            // Or a busy writer on another client could make each attempt fail.
            let _pin = if conflicts > 0 { Box::pin(self.pin_read_lease(file.ino)).await } else { None };
            let tenure = leases.tenure(file.ino);
            let truncations_before = truncations();

            let mut attr = inner.attr_now(file.ino).await?;
            if leases.lost_at(file.ino).is_some() {
                // The session ended during the wait, and these attributes lack the buffered data.
                continue;
            }
            if offset >= attr.size || len == 0 {
                return Ok(Bytes::new());
            }

            // These attributes may be another client's, whose data needs a recall anyway.
            if tenure.is_none() && std::mem::take(&mut may_queue) {
                Box::pin(inner.lease_for_reading(file.ino)).await?;
                continue;
            }

            let _reading = leases.begin_reading(file.ino);
            inner.note_read(&attr);
            if !file.noatime.load(Ordering::Relaxed) {
                inner.accessed(&attr);
            }

            let is_last_attempt = conflicts >= READ_ATTEMPTS;
            if is_last_attempt {
                attr.version = ANY_VERSION;
            }
            let result = inner.data.read(file.ino, &file.read_state, &attr, offset, len).await;

            let has_conflict = match &result {
                // The layout was fetched after the file had changed.
                Err(error) => error.code == ErrorCode::ErrorConflict,
                // One part may have come from data cached or buffered here, and another from a later write by
                // another client.
                Ok(_) => tenure.is_some() && leases.tenure(file.ino) != tenure,
            };
            if has_conflict && !is_last_attempt {
                conflicts += 1;
            } else if truncations() == truncations_before {
                let bytes = result?;
                transfer.read(bytes.len());
                return Ok(inner.with_checksum(file, offset, bytes));
            }
        }
    }

    /// The first bytes of a file. Unlike a read, this leaves the access time alone.
    ///
    /// # Errors
    /// As [`Client::read`], and ErrorConflict if another client is changing the file.
    pub async fn peek(&self, file: &OpenFile, len: usize) -> FsResult<Bytes> {
        let attr = self.inner.attr_now(file.ino).await?;
        self.inner.data.read(file.ino, &file.read_state, &attr, 0, len).await
    }

    /// Acquires a read lease, and defers its recall. None: no lease is available now.
    pub async fn pin_read_lease(&self, ino: InodeNo) -> Option<LeasePin> {
        self.read_lease(ino).await?;
        let pin = self.pin_lease(ino);
        self.has_read(ino);
        pin
    }

    /// The lease under which an inode may be read and cached. Queues for one if there is none. None: no lease
    /// is available now.
    pub async fn read_lease(&self, ino: InodeNo) -> Option<LeaseTerm> {
        if !self.is_leased(ino) {
            Box::pin(self.inner.visit(ino)).await;
        }
        self.inner.take_read_lease(ino).await
    }

    /// Defers the recall of an inode's lease. None: there is no lease, or its return has begun.
    #[must_use]
    pub fn pin_lease(&self, ino: InodeNo) -> Option<LeasePin> {
        self.inner.session.leases().pin(ino)
    }

    /// The caller has cached what it read under a lease, so the lease may now be recalled.
    pub fn has_read(&self, ino: InodeNo) {
        self.inner.session.leases().used(ino);
    }
}
