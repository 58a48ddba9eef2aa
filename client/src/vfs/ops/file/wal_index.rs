//! The index that SQLite's connections in WAL mode share through a mapping of `NAME-shm`.
//!
//! SQLite never syncs it, and assumes that it lasts while any connection does. If one mount fails with changed
//! pages, the connections on other mounts would use an older index, and overwrite commits. So the cluster's copy
//! has no valid header while a kernel can change the pages: the client *withholds* its checksum until it returns
//! the lease. SQLite rebuilds such an index from the log, as after the death of a writer.
//!
//! <https://sqlite.org/walformat.html> has the format.

use crate::data::write::outage::Wait;
use crate::failures::FailureCursor;
use crate::leases::LeaseTerm;
use crate::vfs::{Client, ClientState, OpenFile};
use bytes::Bytes;
use dfs_proto::{FsResult, InodeNo};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::OnceLock;

const VERSION: u32 = 3_007_000;
/// Of the header's first copy, which is the only one that a writer compares with its snapshot.
const CHECKSUM: Range<usize> = 40..48;

type Header = [u8; CHECKSUM.end];

/// The state of an open file, in case it is an index.
#[derive(Default)]
pub(in crate::vfs) struct WalIndex {
    withheld: Mutex<Option<Withheld>>,
    /// Stored in place of the checksum. It is random, because a rollback takes the header as its snapshot unchecked.
    filler: OnceLock<[u8; CHECKSUM.end - CHECKSUM.start]>,
    /// Of the index, its log and its database.
    failures: FailureCursor,
}

/// The header that the programs on this client see, while the cluster has it without its checksum.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Withheld {
    term: LeaseTerm,
    header: Header,
}

impl WalIndex {
    fn without_checksum(&self, mut header: Header) -> Header {
        header[CHECKSUM].copy_from_slice(self.filler.get_or_init(rand::random));
        header
    }
}

/// The header in the data of a read or write at `offset`.
fn header_in(offset: u64, data: &[u8]) -> Option<Header> {
    let is_header = offset == 0 && data.starts_with(&VERSION.to_ne_bytes());
    if is_header { data.first_chunk().copied() } else { None }
}

fn with_header(header: &Header, data: &[u8]) -> Vec<u8> {
    [header, &data[header.len()..]].concat()
}

impl Client {
    /// As [`Client::read`], for the kernel's pages. A mapping may change those while the write lease lasts.
    ///
    /// # Errors
    /// As [`Client::read`] and [`Client::write`].
    pub async fn read_pages(&self, file: &OpenFile, offset: u64, len: usize) -> FsResult<Bytes> {
        loop {
            let term = self.lease_term(file.ino);
            let data = self.read(file, offset, len).await?;
            let Some((header, term)) = header_in(offset, &data).zip(term) else { return Ok(data) };
            if !self.has_write_lease(file.ino) || self.inner.session.files_of_index(file.ino).is_none() {
                return Ok(data);
            }

            let withhold = Box::pin(self.inner.withhold_checksum(file, Withheld { term, header }));
            if file.fence().cancel(withhold).await? {
                return Ok(data);
            }
        }
    }
}

impl ClientState {
    /// Returns when the cluster's copy has no checksum. False: the lease has ended, or the buffer was full.
    async fn withhold_checksum(&self, file: &OpenFile, read: Withheld) -> FsResult<bool> {
        let ino = file.ino;
        let index = &file.state.wal_index;
        let leases = self.session.leases();
        let failures = FailureCursor::default();

        if *index.withheld.lock() != Some(read) {
            let stored = index.without_checksum(read.header);
            let erase = || self.data.try_write(ino, CHECKSUM.start as u64, &stored[CHECKSUM]);
            let Some(attempt) = leases.writing(ino, Some(read.term), erase) else { return Ok(false) };
            let Some(erased) = attempt else {
                self.data.room().await?;
                return Ok(false);
            };
            erased?;
            *index.withheld.lock() = Some(read);
        }

        // Or slow commits would let the lease pass back and forth, and no program get the page.
        leases.lengthen_pins(ino);
        self.data.drain(ino, Wait::Forever).await?;
        failures.advance(|| self.data.last_failure(ino)).map_or(Ok(true), Err)
    }

    /// What to store in place of pages that the kernel writes back. [`Self::record_header`] must follow.
    pub(super) fn pages_without_checksum(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<Vec<u8>> {
        let header = header_in(offset, data)?;
        self.session.files_of_index(ino)?;
        Some(with_header(&self.files.state(ino)?.wal_index.without_checksum(header), data))
    }

    /// The first pages of an index were buffered without their checksum.
    pub(super) fn record_header(&self, ino: InodeNo, data: &[u8]) {
        let withheld = self.session.leases().tenure(ino).zip(header_in(0, data));
        if let Some(state) = self.files.state(ino) {
            *state.wal_index.withheld.lock() = withheld.map(|(term, header)| Withheld { term, header });
        }
    }

    /// Completes the data of a read with a checksum that this client withholds.
    pub(super) fn with_checksum(&self, file: &OpenFile, offset: u64, data: Bytes) -> Bytes {
        let index = &file.state.wal_index;
        let Some(stored) = header_in(offset, &data) else { return data };
        let Some(Withheld { term, header }) = *index.withheld.lock() else { return data };

        let is_current =
            self.session.leases().tenure(file.ino) == Some(term) && stored == index.without_checksum(header);
        if is_current { with_header(&header, &data).into() } else { data }
    }

    /// Buffers a withheld checksum once the cluster has all that it vouches for: the index, the log, and the pages
    /// that a checkpoint has copied to the database. Call it when the write lease of `term` is being returned, after
    /// the kernel has dropped its pages. Any doubt leaves the header invalid.
    pub(in crate::vfs) async fn release_checksum(&self, ino: InodeNo, term: LeaseTerm) {
        let Some(state) = self.files.state(ino) else { return };
        let index = &state.wal_index;
        let Some(Withheld { header, .. }) = index.withheld.lock().filter(|withheld| withheld.term == term)
        else {
            return;
        };
        let Some([database, log]) = self.session.files_of_index(ino) else { return };

        let leases = self.session.leases();
        let is_stored = async |file: InodeNo| {
            let is_lost = || leases.lost_at(file).is_some();
            if !is_lost() {
                self.flush_without_timeout(file).await;
            }
            !is_lost() && index.failures.advance(|| self.data.last_failure(file)).is_none()
        };
        if tokio::join!(is_stored(ino), is_stored(database), is_stored(log)) != (true, true, true) {
            return;
        }

        let size = self.cache.last_attr(ino).map_or(0, |attr| self.overlaid(attr).size);
        let is_unchanged = index.withheld.lock().take_if(|now| *now == Withheld { term, header }).is_some();
        if is_unchanged && size >= CHECKSUM.end as u64 {
            let release = || self.data.try_write(ino, CHECKSUM.start as u64, &header[CHECKSUM]);
            let _or_invalid = leases.returning(ino, term, release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_checksum_of_a_whole_header_is_withheld() {
        let page = [&VERSION.to_ne_bytes()[..], &[7; 96]].concat();
        assert_eq!([header_in(4096, &page), header_in(0, &page[..47]), header_in(0, &page[1..])], [None; 3]);

        let header = header_in(0, &page).expect("a header");
        let index = WalIndex { filler: [1; 8].into(), ..WalIndex::default() };
        let stored = with_header(&index.without_checksum(header), &page);
        assert_eq!(stored, [&page[..40], &[1; 8], &page[48..]].concat());
        assert_eq!(with_header(&header, &stored), page);
    }
}
