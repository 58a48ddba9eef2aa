//! Leases for shared mappings. A kernel writes a mapped page back whole, so it may change one only while no
//! other client can change the file.

use crate::leases::LeasePin;
use crate::vfs::Client;
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::sync::Arc;

impl Client {
    /// Whether this client holds a file's write lease, and its return has not begun.
    #[must_use]
    pub fn has_write_lease(&self, ino: InodeNo) -> bool {
        self.inner.session.leases().may_write(ino)
    }

    /// Whether the kernel may still have pages of a file from a lease that has been lost.
    #[must_use]
    pub fn has_stale_pages(&self, ino: InodeNo) -> bool {
        self.inner.session.leases().stale_version(ino).is_some()
    }

    /// Waits until [`crate::Kernel::forget`] has dropped those pages.
    pub async fn until_no_stale_pages(&self, ino: InodeNo) {
        self.inner.session.leases().until_no_stale_pages(ino).await;
    }

    /// Acquires the write lease of a file that is open for writing, and defers its recall.
    ///
    /// # Errors
    /// ErrorAccess if the file is not open for writing, and the session's.
    pub async fn pin_write_lease(&self, ino: InodeNo) -> FsResult<LeasePin> {
        loop {
            self.inner.settle_lost(ino).await?;

            // The lease may come for another caller first, and this request be queued behind a client that
            // waits for that caller. Its response must be processed all the same.
            if !self.has_write_lease(ino) {
                let inner = Arc::clone(&self.inner);
                let request = tokio::spawn(async move { inner.take_write_lease(ino).await });
                tokio::select! {
                    biased;
                    taken = request => taken.map_err(|_| FsError::from(ErrorCode::ErrorIo))??,
                    () = self.inner.session.leases().until_writable(ino) => {}
                }
            }

            let pin = self.pin_lease(ino);
            self.has_read(ino);
            if let Some(pin) = pin
                && self.has_write_lease(ino)
            {
                return Ok(pin);
            }
        }
    }

    /// The last known attributes of a leased file, even while the lease is being returned or a commit is in
    /// flight. They are at least as new as any read or write.
    #[must_use]
    pub fn leased_attr(&self, ino: InodeNo) -> Option<Attr> {
        self.inner.session.leases().tenure(ino)?;
        self.inner.cache.last_attr(ino).map(|attr| self.inner.overlaid(attr))
    }

    /// The size in [`Client::leased_attr`].
    #[must_use]
    pub fn leased_size(&self, ino: InodeNo) -> Option<u64> {
        self.leased_attr(ino).map(|attr| attr.size)
    }
}
