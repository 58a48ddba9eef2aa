//! Carries out the plans of `readahead.rs` and `strides.rs`, within what the cache and the link can take.

pub mod small_files;
pub mod strides;

use super::readahead::{BLOCK, Limits, Plan, ReadState, WINDOW};
use super::{Reader, parts};
use crate::ClientConfig;
use crate::data::replacement;
use dfs_proto::v1::Attr;
use dfs_proto::{ChunkId, InodeNo};
use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use strides::Records;

/// Readahead may always have this many bytes in flight.
const IN_FLIGHT_MIN: u64 = 64 << 20;
/// The disks that the usual readahead window keeps busy.
const DISKS_OF_WINDOW: u64 = 3;
/// The least that stays cached behind a sequential reader, whose requests may arrive out of order.
const KEPT_BEHIND: u64 = 4 * BLOCK;
/// A window grows beyond [`WINDOW`] only to what the link carries in this time. More could not arrive sooner.
const WINDOW_SECONDS: u64 = 2;
/// A second of a rate limit is this many windows.
const LIMITED_WINDOWS_PER_SECOND: u64 = 8;
/// How long a read waits for slices that only its readahead needs.
const EXTENSION_WAIT: Duration = Duration::from_millis(250);
/// How often readahead is continued while a read waits.
const REFILL_INTERVAL: Duration = Duration::from_millis(50);

impl Reader {
    /// Whether a file of this size would only displace other data from the cache.
    pub(super) fn exceeds_cache(&self, size: u64) -> bool {
        size / replacement::REACH > self.blocks.size().reach
    }

    /// The readahead limit for one open file. That data must still be in the cache when it is read.
    fn ahead_memory(&self) -> u64 {
        if self.blocks.keeps(BLOCK) { self.blocks.size().capacity / 4 } else { 0 }
    }

    /// The most readahead for one stream.
    fn window_max(&self) -> u64 {
        if self.ahead_max != ClientConfig::READAHEAD_AUTO {
            return self.ahead_max;
        }
        let for_disks = WINDOW * (1 + self.locations.disk_count().saturating_sub(DISKS_OF_WINDOW));
        self.peers().bandwidth.rate().saturating_mul(WINDOW_SECONDS).clamp(WINDOW, for_disks)
    }

    /// Readahead counts towards a limit on all reads, so long windows would use it up for minutes in advance.
    pub(crate) fn follow_rate_limit(&self, rate: Option<u64>) {
        let most = rate.map_or(u64::MAX, |rate| (rate / LIMITED_WINDOWS_PER_SECOND).max(BLOCK));
        if self.limited_ahead_max.load(Relaxed) != most {
            self.limited_ahead_max.store(most, Relaxed);
        }
    }

    pub(super) fn ahead_limits(&self) -> Limits {
        let usual = if self.ahead_max == ClientConfig::READAHEAD_AUTO { WINDOW } else { self.ahead_max };
        let limited = self.limited_ahead_max.load(Relaxed);
        Limits {
            stream: usual.min(limited),
            waiting_stream: self.window_max().min(limited),
            file: self.ahead_memory(),
            fetchable: self.peers().bandwidth.ahead().min(self.room_in_flight()),
        }
    }

    /// How much more readahead may be in flight.
    pub(super) fn room_in_flight(&self) -> u64 {
        let limit = IN_FLIGHT_MIN.max(self.window_max().min(self.ahead_memory()));
        limit.saturating_sub(self.single_flight.bytes_in_flight())
    }

    /// Runs while a sequential read waits. Only reads start fetches otherwise, so one late block would leave
    /// all links and disks idle.
    pub(super) async fn keep_reading_ahead(
        &self,
        ino: InodeNo,
        state: &ReadState,
        attr: &Attr,
        read: &Range<u64>,
    ) -> Infallible {
        loop {
            tokio::time::sleep(REFILL_INTERVAL).await;
            let ahead = state.more_ahead(read, attr.size, self.ahead_limits().fetchable);
            if ahead.is_empty() {
                continue;
            }

            if self.exceeds_cache(attr.size) {
                self.drop_behind(ino, &ahead);
            }
            self.extend_layout(ino, read, &ahead, attr.version).await;
            self.read_ahead(ino, &Plan { sequential: true, fetch: read.clone(), ahead, records: None });
        }
    }

    /// Caches the slices of a readahead range, if those of the read are cached. Readahead skips all others.
    pub(super) async fn extend_layout(
        &self,
        ino: InodeNo,
        read: &Range<u64>,
        ahead: &Range<u64>,
        version: u64,
    ) {
        let knows = |to| self.layouts.knows(ino, read.start, to, 0);
        if knows(read.end) && !knows(ahead.end) {
            let from = if knows(ahead.start) { ahead.start } else { read.end };
            let extension = Box::pin(self.segments(ino, from, ahead.end, version, true));
            let _fails_when_read = tokio::time::timeout(EXTENSION_WAIT, extension).await;
        }
    }

    /// Evicts as much behind a sequential reader as it fetches ahead.
    pub(super) fn drop_behind(&self, ino: InodeNo, ahead: &Range<u64>) {
        let distance = 2 * self.window_max().min(self.ahead_memory()) + KEPT_BEHIND;
        let [from, to] = [ahead.start, ahead.end].map(|at| at.saturating_sub(distance));
        if from >= to {
            return;
        }
        for slice in
            self.layouts.get(ino, from, to, 0).into_iter().flatten().filter_map(|segment| segment.slice)
        {
            parts(ino, &slice, from..to)
                .for_each(|part| self.blocks.evict(part.place.chunk, part.cache_offset()));
        }
    }

    /// Readahead from such a bucket would delay the reads that programs wait for. The daemons keep its link
    /// busy themselves.
    fn is_behind_congested_link(&self, chunk: ChunkId) -> bool {
        self.peers().tier_downloads.is_congested()
            && self.locations.cached(chunk).and_then(|access| access.form).is_some_and(|form| form.tier_only)
    }

    /// Starts fetches for what will be read soon. Errors surface when it is read.
    pub(super) fn read_ahead(&self, ino: InodeNo, plan: &Plan) {
        self.fetch_ahead(ino, plan.ahead.clone(), plan);
        for record in plan.records.into_iter().flat_map(Records::iter) {
            self.fetch_ahead(ino, record, plan);
        }
    }

    fn fetch_ahead(&self, ino: InodeNo, range: Range<u64>, plan: &Plan) {
        if range.is_empty() {
            return;
        }
        let Some(segments) = self.layouts.get(ino, range.start, range.end, 0) else {
            return;
        };

        for segment in segments {
            let Some(slice) = segment.slice else { continue };
            if self.is_behind_congested_link(ChunkId(slice.chunk)) {
                continue;
            }

            for part in parts(ino, &slice, segment.offset..segment.offset + segment.length) {
                if !self.blocks.has(part.place.chunk, part.cache_offset(), part.len) {
                    drop(self.start_planned(&part, plan));
                }
            }
        }
    }
}
