//! Writing one file together with other clients, under range leases (`docs/design/leases.md`).
//!
//! `fsync`, locks and an open for writing recall no range lease. A read, a mapping, `O_APPEND`, a truncation,
//! a change of attributes or names, a snapshot, and `stat` on a mount that has the file open do.
//!
//! Writers take turns with whole leases instead if the file is near a quota or has set-id bits or flags, or
//! if the holder has buffered attributes or appends, has a prepared commit, or has written through a mapping.

use crate::leases::{Coverage, LeaseTerm, Ranges};
use crate::vfs::{Client, ClientState, OpenFile};
use dfs_proto::limits::{LEASE_RANGES_MAX, RANGES_AHEAD_MAX};
use dfs_proto::v1::{self, Attr, ByteRange, RangeAsk};
use dfs_proto::{FeatureLevel, FsResult, InodeNo};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often a paused write checks whether it may go on.
const PAUSE_POLL: Duration = Duration::from_millis(1);
/// With more separate ranges buffered, a client commits them before it asks for others.
const BUFFERED_MAX: usize = LEASE_RANGES_MAX / 4;

impl Client {
    /// How many range leases the leader has granted or extended.
    #[must_use]
    pub fn range_lease_count(&self) -> u64 {
        self.inner.session.leases().range_grants()
    }
}

impl ClientState {
    /// Acquires a lease for a write. It may be recalled before it is used, so the caller must check and retry.
    pub(in crate::vfs) async fn lease_for_range(&self, ino: InodeNo, range: Range<u64>) -> FsResult<()> {
        let leases = self.session.leases();
        match leases.coverage(ino, &range) {
            Coverage::Covered => return Ok(()),
            Coverage::Paused => {
                tokio::time::sleep(PAUSE_POLL).await;
                return Ok(());
            }
            Coverage::Lacking => {}
        }

        let Some(request) = self.range_request(ino, &range) else { return self.lease_for_writing(ino).await };
        self.drop_used_ranges(ino).await?;
        self.request_write_lease(ino, Some(request)).await
    }

    /// Call after a write. Other clients fill the gaps between interleaved records, so those are sent without
    /// waiting for their neighbours.
    pub(in crate::vfs) fn follow_pattern(&self, file: &OpenFile, write: Range<u64>) {
        let mut pattern = file.state.write_pattern.lock();
        pattern.wrote(write);
        let is_strided = pattern.is_strided();
        drop(pattern);

        if is_strided && self.session.leases().has_ranges(file.ino) {
            self.data.writer.send_pieces(file.ino);
        }
    }

    /// Keeps a range lease short: it gives up its committed ranges once they are the majority.
    async fn drop_used_ranges(&self, ino: InodeNo) -> FsResult<()> {
        let held = self.session.leases().range_count(ino);
        if held <= RANGES_AHEAD_MAX as usize {
            return Ok(());
        }

        let buffered = || self.data.writer.buffered_ranges(ino);
        if buffered().len() > BUFFERED_MAX {
            self.flush_if_dirty(ino).await?;
        }
        if held > 2 * buffered().len() {
            self.session.shrink(ino, buffered);
        }
        Ok(())
    }

    /// None: the write needs the whole lease. So does a program that reads between its writes, as a database
    /// does: each read would end the other writers' leases.
    fn range_request(&self, ino: InodeNo, range: &Range<u64>) -> Option<v1::RangeRequest> {
        let file = self.files.state(ino)?;
        let needs_whole = file.was_read.swap(false, Ordering::Relaxed)
            || file.is_near_quota()
            || self.lent_files.contains(ino)
            || self.session.level() < FeatureLevel::V8;
        if needs_whole || range.is_empty() {
            return None;
        }
        file.write_pattern.lock().request(range)
    }

    /// Keeps a range lease in place of a recalled one, if another writer needs none of the buffered bytes. The
    /// caches are invalidated. False: the lease must be returned.
    pub(in crate::vfs) fn split(&self, ino: InodeNo, term: LeaseTerm, needed: ByteRange) -> bool {
        self.data.forget_layout(ino);
        self.is_plain_writer(ino) && self.session.split(ino, term, || self.ranges_to_keep(ino, needed))
    }

    /// Whether [`Self::split`] would succeed now.
    pub(in crate::vfs) fn may_split(&self, ino: InodeNo, needed: ByteRange) -> bool {
        self.is_plain_writer(ino) && self.ranges_to_keep(ino, needed).is_some()
    }

    fn is_plain_writer(&self, ino: InodeNo) -> bool {
        self.files.state(ino).is_some_and(|file| file.has_writer() && !file.is_near_quota())
    }

    fn ranges_to_keep(&self, ino: InodeNo, needed: ByteRange) -> Option<Ranges> {
        let ranges = self.data.writer.plain_ranges(ino)?;
        let is_needed = needed.bytes().is_some_and(|needed| ranges.overlaps(&needed));
        ((1..=BUFFERED_MAX).contains(&ranges.len()) && !is_needed).then_some(ranges)
    }

    /// Tells the leader what is buffered under a range lease.
    pub(in crate::vfs) fn answer_range_callback(&self, callback: v1::Ask) {
        let ino = InodeNo(callback.ino);
        let buffered = || {
            let ranges = self.data.writer.buffered_ranges(ino);
            let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
            let size = ranges.last().map_or(0, |last| last.end);
            let mtime = self.data.dirty(ino).map(|dirty| dirty.mtime);
            Attr { ino: ino.get(), size, blocks: bytes.div_ceil(512), mtime, ..Attr::default() }
        };

        let attr = self.session.leases().pause_writes(ino, callback.ranges() == RangeAsk::Pause, buffered);
        self.session.tell(v1::Told { ask: callback.ask, attr, ..v1::Told::default() });
    }

    /// Keeps a file's buffered data from setting its mtime back before the writes of other holders.
    pub(in crate::vfs) fn adopt_mtime(&self, attr: &Attr) {
        if let Some(mtime) = attr.mtime.filter(|mtime| mtime.key() <= self.master.now().key()) {
            self.data.writer.raise_mtime(InodeNo(attr.ino), mtime);
        }
    }
}
