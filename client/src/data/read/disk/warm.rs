//! Warming: copies a file's stored bytes to the disk cache, past the caches in memory and without decrypting.

use crate::data::disk_cache::{CacheError, DiskCache};
use crate::data::read::fetch::Source;
use crate::data::read::{Part, Reader, block_len, parts};
use crate::mount_ioctl::{CacheAction, CacheReply};
use dfs_proto::v1::Attr;
use dfs_proto::{FsError, InodeNo};
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A step starts no further part beyond these, so that its request neither times out nor delays a takeover.
const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_PARTS: u32 = 256;
const PARTS_AT_ONCE: usize = 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum WarmError {
    #[error(transparent)]
    Read(#[from] FsError),
    #[error("the mount has no disk cache: mount it with -o cache_dir=DIR,cache_size=SIZE")]
    NoCache,
    #[error("cannot use the disk cache: {0}")]
    Cache(#[from] Arc<CacheError>),
}

impl Reader {
    /// Applies an action to some of a file's data from `offset` on.
    pub(crate) async fn warm(
        &self,
        cache: &DiskCache,
        attr: &Attr,
        offset: u64,
        action: CacheAction,
    ) -> Result<CacheReply, WarmError> {
        let ino = InodeNo(attr.ino);
        let rest = offset..attr.size;

        // A rewrite by the cluster recalls no lease. The cached layout may name chunks that are still
        // readable, but that the next mount will not ask for.
        let (slices, complete_to) = self.fetch_slices(ino, offset, STEP_PARTS).await?;
        let all = slices.iter().flat_map(|slice| parts(ino, slice, rest.clone()));
        let planned: Vec<Part> = all.take(STEP_PARTS as usize + 1).collect();

        let deadline = Instant::now() + STEP_TIME;
        let in_step = (0..planned.len().min(STEP_PARTS as usize))
            .take_while(|at| *at == 0 || Instant::now() < deadline);
        let mut results = futures::stream::iter(in_step)
            .map(|at| self.warm_part(cache, planned[at], action))
            .buffered(PARTS_AT_ONCE);

        let mut reply = CacheReply::default();
        let mut done = 0;
        while let Some(was_cached) = results.next().await {
            let len = planned[done].len as u64;
            reply.bytes += len;
            reply.missing_bytes += if was_cached? { 0 } else { len };
            done += 1;
        }

        let next = planned.get(done).map_or(complete_to, |part| part.place.offset);
        reply.next_offset = (offset < next && next < attr.size).then_some(next);
        Ok(reply)
    }

    /// Returns whether the part was cached before.
    async fn warm_part(&self, cache: &DiskCache, part: Part, action: CacheAction) -> Result<bool, WarmError> {
        let range = part.units().map_or(part, |units| units.stored()).fetch_range();
        let len = block_len(range.end - range.start);
        let mut access = self.locations.get(part.place, range.start, len, false).await?;
        if access.length < range.end {
            access = self.locations.get(part.place, range.start, len, true).await?;
        }

        if action != CacheAction::Load {
            let was_cached = cache.lists(&access, &range);
            if action == CacheAction::Forget {
                cache.forget(&access, range);
            }
            return Ok(was_cached);
        }
        if cache.verify(&access, range.clone()).await? {
            return Ok(true);
        }

        let run = self.fetcher.fetch_from(Source::Cluster, part.place, range.start, len).await?;
        let bytes = run.part(range.start, len).ok_or_else(crate::data::read::wrong_range)?;
        cache.put(&access, range.start, &bytes).await.map_err(Arc::new)?;
        Ok(false)
    }
}
