//! The read path's use of the disk cache. It lies below decryption, so it holds what the daemons hold, and
//! behind the location cache, so a hit needs the same token as a fetch.

pub(crate) mod warm;

use super::block_cache::Run;
use super::fetch::Fetcher;
use super::short_circuit::Checksums;
use super::{Part, Reader};
use crate::data::disk_cache::DiskCache;
use dfs_proto::FsResult;
use dfs_proto::v1::ChunkAccess;
use std::ops::Range;

impl Part {
    const fn fetch_range(&self) -> Range<u64> {
        self.fetch_from..self.fetch_from + self.fetch_len as u64
    }
}

impl Fetcher {
    pub(super) async fn get_through(
        &self,
        cache: &DiskCache,
        access: &ChunkAccess,
        from: u64,
        len: usize,
    ) -> FsResult<Run> {
        if let Some(bytes) = cache.get(access, from..from + len as u64).await {
            return Ok(Run { start: from, bytes });
        }

        // Verified even for a caller that authenticates: damage must not get sound checksums in the cache.
        let run = self.get_from_cluster(access, from, len, Checksums::Verify).await?;
        cache.offer(access, run.start, &run.bytes).await;
        Ok(run)
    }

    /// Small-file readahead for a part that is on disk: as much of the region as is there too, which may be
    /// nothing. Fetching the rest would make a cached file wait for the network. None: fetch the region.
    pub(super) async fn region_from_disk(&self, part: &Part, region: &Range<u64>) -> Option<Run> {
        let cache = self.disk_cache.get()?;
        let len = super::block_len(region.end - region.start);
        let access = self.locations.get(part.place, region.start, len, false).await.ok()?;
        let stretch = cache.stretch(&access, part.fetch_from.max(region.start), region).await;
        if !cache.lists(&access, &part.fetch_range()) {
            return None;
        }

        let start = stretch.start;
        let bytes = if stretch.is_empty() { None } else { cache.get(&access, stretch).await };
        Some(Run { start, bytes: bytes.unwrap_or_default() })
    }
}

impl Reader {
    pub(crate) fn disk_cache(&self) -> Option<&DiskCache> {
        self.fetcher.disk_cache.get()
    }

    /// False: there is one already.
    pub(crate) fn set_disk_cache(&self, cache: DiskCache) -> bool {
        self.fetcher.disk_cache.set(cache).is_ok()
    }

    /// Drops stored bytes that have failed authentication: they may have come from a changed replica.
    pub(super) fn forget_on_disk(&self, stored: &Part) {
        if let Some((cache, access)) = self.disk_cache().zip(self.locations.cached(stored.place.chunk)) {
            cache.forget(&access, stored.fetch_range());
        }
    }
}
