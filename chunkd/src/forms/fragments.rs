//! Reads from fragments. A degraded read decodes only the range that it needs, from that range of K other
//! fragments.

use super::{Forms, codec, joined};
use crate::read_stream::requested;
use bytes::Bytes;
use dfs_proto::limits::STORED_READ_MAX;
use dfs_proto::storage::ALIGNMENT;
use dfs_proto::v1::{ErrorCode, Locator};
use dfs_proto::{ChunkId, FsError, FsResult};
use futures::future::{Either, select, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

/// How long a holder may take before further ones are asked too.
const HEDGE: Duration = Duration::from_secs(1);
/// The longest range that is still one request after its alignment.
const RANGE_MAX: u64 = STORED_READ_MAX as u64 - 2 * ALIGNMENT;

impl Forms {
    /// A range of a coded chunk.
    pub async fn read_fragments(&self, locator: &Locator, mut range: Range<u64>) -> FsResult<Bytes> {
        if range.end > locator.length {
            return Err(FsError::new(
                ErrorCode::ErrorRange,
                format!("chunk {} ends before {}", locator.chunk, range.end),
            ));
        }

        let fragment_len = locator.fragment_len();
        let mut parts = Vec::new();
        while !range.is_empty() {
            let offset = range.start % fragment_len;
            let length = (range.end - range.start).min(fragment_len - offset).min(RANGE_MAX);
            let index = (range.start / fragment_len) as usize;
            parts.push(self.read_or_decode(locator, index, offset, length as usize));
            range.start += length;
        }

        try_join_all(parts).await.map(joined)
    }

    fn holds(&self, locator: &Locator, index: usize) -> bool {
        self.store
            .found(ChunkId(locator.chunk).fragment(index))
            .is_some_and(|found| found.sealed && !found.damaged)
    }

    fn is_suspect(&self, locator: &Locator, index: usize) -> bool {
        locator.unhealthy & (1 << index) != 0 || self.peers.is_suspect(&locator.fragments[index])
    }

    pub(super) async fn read_stored(
        &self,
        locator: &Locator,
        index: usize,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let fragment = ChunkId(locator.chunk).fragment(index);
        if !self.holds(locator, index) {
            let node = locator.nodes.get(index).copied().unwrap_or(0);
            return self.peers.read(&locator.fragments[index], node, fragment, offset, length).await;
        }
        let piece = self.store.read(fragment, offset, length).await?;
        requested(piece.start, &piece.data, offset, length)
    }

    async fn read_or_decode(
        &self,
        locator: &Locator,
        index: usize,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let stored = Either::Left(self.read_stored(locator, index, offset, length));
        let decoded = Either::Right(self.decode(locator, index, offset, length));
        let is_suspect = self.is_suspect(locator, index);
        let (first, second) = if is_suspect { (decoded, stored) } else { (stored, decoded) };
        let mut first = pin!(first);
        let second = pin!(second);

        let (result, other) = match timeout(HEDGE, &mut first).await {
            Ok(result) => (result, second),
            Err(_) => {
                if !is_suspect {
                    self.peers.suspect(&locator.fragments[index]);
                }
                select(first, second).await.into_inner()
            }
        };

        match result {
            Ok(bytes) => Ok(bytes),
            Err(error) => other.await.map_err(|other| more_recoverable(error, other)),
        }
    }

    /// Reconstructs a range of one fragment.
    pub(super) async fn decode(
        &self,
        locator: &Locator,
        target: usize,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let form = locator.form();
        let start = offset - offset % ALIGNMENT;
        let aligned = ((offset + length as u64).next_multiple_of(ALIGNMENT) - start) as usize;
        let mut order: Vec<_> = (0..form.width()).filter(|index| *index != target).collect();
        order.sort_by_cached_key(|index| (self.is_suspect(locator, *index), !self.holds(locator, *index)));

        let mut unasked = order.into_iter().map(|index| async move {
            let mut read = pin!(self.read_stored(locator, index, start, aligned));
            let range = match timeout(HEDGE, &mut read).await {
                Ok(range) => range,
                Err(_) => {
                    self.peers.suspect(&locator.fragments[index]);
                    read.await
                }
            };
            range.map(|range| (index, range))
        });

        let mut reads: FuturesUnordered<_> = unasked.by_ref().take(form.data as usize).collect();
        let mut sources = Vec::new();
        let mut cause = FsError::from(ErrorCode::ErrorNoChunk);
        while sources.len() < form.data as usize {
            match timeout(HEDGE, reads.next()).await {
                Ok(Some(Ok(source))) => sources.push(source),
                Ok(Some(Err(error))) => {
                    cause = more_recoverable(cause, error);
                    reads.extend(unasked.next());
                }
                Ok(None) => {
                    return Err(cause.during(format!(
                        "chunk {}: only {} of the {} needed fragments can be read",
                        locator.chunk,
                        sources.len(),
                        form.data
                    )));
                }
                Err(_) => reads.extend(unasked.by_ref()),
            }
        }
        drop(reads);

        sources.sort_unstable_by_key(|(index, _)| *index);
        self.store.0.counters.decoded_bytes.add(aligned as u64);

        let decoded = self.env.blocking(move || codec::decode(form, &sources, target)).await?;
        requested(start, &decoded, offset, length)
    }
}

/// The error that leaves the most hope: a holder may return, and a smaller range may avoid corrupt units.
/// Another daemon's disk error becomes `ErrorUnavailable`, so that it is not taken for a fault of this one.
fn more_recoverable(one: FsError, other: FsError) -> FsError {
    let rank = |error: &FsError| {
        [ErrorCode::ErrorCorrupt, ErrorCode::ErrorNoChunk].iter().position(|code| *code == error.code)
    };
    let error = std::cmp::min_by_key(other, one, rank);
    if rank(&error).is_some() { error } else { FsError { code: ErrorCode::ErrorUnavailable, ..error } }
}
