//! Reads an open file.

use crate::data::DataResult;
use crate::data::read::ANY_VERSION;
use crate::leases::{LeasePin, LeaseTerm};
use crate::vfs::{Client, OpenFile};
use bytes::Bytes;
use dfs_proto::v1::ErrorCode;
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

    /// The lease under which an inode may be read and cached. Queues for one if there is none. None: no lease
    /// is available now.
    pub async fn read_lease(&self, ino: InodeNo) -> Option<LeaseTerm> {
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
