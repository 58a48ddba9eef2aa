//! Quota credit: a change is acknowledged early only if the leader has reserved its space, through the
//! session's write window or through credit for the file (`docs/design/history.md`).

use super::open_files::FileState;
use super::ops::attr::is_dense;
use super::{ClientState, own_cred, unexpected};
use crate::data::{DataError, DataResult};
use dfs_proto::limits::CREDIT_RANGES_MAX;
use dfs_proto::v1::{self, Attr, ErrorCode, answer, hold};
use dfs_proto::{FeatureLevel, FsResult, InodeNo};
use parking_lot::Mutex;
use rangemap::RangeSet;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A recall may be waiting for the pages of a mapping. After this time they are buffered without credit.
/// It outlasts the leader's waits for promised space, so it ends only if the leader does not answer.
const WRITE_BACK_WAIT: Duration = Duration::from_secs(6);
/// After links, moves and resizes of this many bytes, or a quarter of the window, one is synchronous.
const MOVED_BYTES_MAX: u64 = 32 << 20;

/// Credit for writes anywhere in a file. This client does not know the holes, so it takes each byte for one.
#[derive(Default)]
pub(super) struct RangeCredit {
    budget: Mutex<Budget>,
    /// Each answer replaces the credit, so the requests of one [`Source`] take turns.
    turns: [tokio::sync::Mutex<()>; 2],
}

#[derive(Default)]
struct Budget {
    /// The writes since the last request. They may not be buffered yet.
    paid: RangeSet<u64>,
    spare: u64,
}

impl Budget {
    /// False: too little is left. Paying twice for a range costs nothing more.
    fn pay(&mut self, range: Range<u64>) -> bool {
        let unpaid = self.paid.gaps(&range).map(|gap| gap.end - gap.start).sum();
        let Some(spare) = self.spare.checked_sub(unpaid) else { return false };

        if self.paid.len() >= CREDIT_RANGES_MAX {
            self.paid.clear();
        }
        self.paid.insert(range);
        self.spare = spare;
        true
    }
}

/// Where a write comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Call,
    Mapping,
}

impl FileState {
    /// Gives up its credit, before a change that allocates space without a write.
    pub fn drop_credit(&self) {
        if self.is_near_quota() {
            self.replace_credit(0, Budget::default());
        }
    }

    fn replace_credit(&self, size: u64, budget: Budget) {
        *self.range_credit.budget.lock() = budget;
        self.credit.store(size, Ordering::Relaxed);
    }
}

impl ClientState {
    /// Adopts the credit of a new write lease.
    pub(super) fn reset_credit(&self, ino: InodeNo, credit: Option<u64>) {
        if let Some(file) = self.files.state(ino) {
            file.replace_credit(credit.unwrap_or(u64::MAX), Budget::default());
            file.exempt_from.store(0, Ordering::Relaxed);
        }
    }

    /// Whether a write is covered by the file's credit, or else by the window.
    pub(super) fn fits_quota(&self, file: &FileState, offset: u64, length: usize) -> bool {
        if length == 0 {
            return true;
        }

        let end = offset.saturating_add(length as u64);
        if file.is_near_quota() {
            let from = offset.max(file.credit.load(Ordering::Relaxed));
            return from >= end || file.range_credit.budget.lock().pay(from..end);
        }
        let window = &self.session.leases().window;
        if !window.limits_bytes() || file.exempt_from.load(Ordering::Relaxed) == window.generation() {
            return true;
        }

        let Some(committed) = self.cache.last_attr(file.ino) else { return false };

        // An overwrite uses the window too: preallocation beyond the end hides holes from the block count.
        // Below level 8, a new hole or a second name adds more to a quota than to the buffer.
        let attr = self.overlaid(committed);
        let counts_once = offset <= attr.size && attr.nlink <= 1;
        let fits =
            |most| most == u64::MAX || (counts_once && self.data.writer.buffered() + length as u64 <= most);
        window.bytes_for(attr.uid, attr.gid).is_some_and(fits)
    }

    /// The same for the pages of a mapping. They also come without a write lease, and so without any promise.
    pub(super) fn pages_fit_quota(&self, file: &FileState, offset: u64, length: usize) -> bool {
        let leases = self.session.leases();
        if leases.may_write(file.ino) {
            return self.fits_quota(file, offset, length);
        }

        let end = offset.saturating_add(length as u64);
        let is_far =
            !file.is_near_quota() && file.exempt_from.load(Ordering::Relaxed) == leases.window.generation();
        // Only a sparse file is worth a request.
        let seems_dense = |attr: Attr| end <= attr.size && is_dense(&attr);
        is_far
            || self.session.level() < FeatureLevel::V8
            || self.cache.last_attr(file.ino).is_none_or(seems_dense)
    }

    fn fits(&self, file: &FileState, offset: u64, length: usize, source: Source) -> bool {
        match source {
            Source::Call => self.fits_quota(file, offset, length),
            Source::Mapping => self.pages_fit_quota(file, offset, length),
        }
    }

    /// Returns when a write fits the file's quotas, or fails with `ErrorQuota`.
    pub(super) async fn take_credit(&self, ino: InodeNo, offset: u64, length: usize) -> DataResult<()> {
        let leases = self.session.leases();
        while let Some(file) = self.files.state(ino).filter(|file| !self.fits_quota(file, offset, length)) {
            self.settle_lost(ino).await?;
            // Testing a new lease through `take_write_lease` would count as its use, and hand it to a waiting
            // client.
            if !leases.may_write(ino) {
                self.take_write_lease(ino).await?;
            }
            if Box::pin(self.extend_credit(&file, offset, length, Source::Call)).await? {
                break;
            }
        }

        Ok(())
    }

    /// The same for the pages of a mapping. The kernel drops those that fail, so only a quota refuses them.
    pub(super) async fn take_credit_for_pages(
        &self,
        ino: InodeNo,
        offset: u64,
        length: usize,
    ) -> FsResult<()> {
        let Some(file) = self.files.state(ino) else { return Ok(()) };
        if self.pages_fit_quota(&file, offset, length) {
            return Ok(());
        }

        let request = Box::pin(self.extend_credit(&file, offset, length, Source::Mapping));
        match tokio::time::timeout(WRITE_BACK_WAIT, request).await {
            Ok(Err(DataError::Failed(error))) if error.code == ErrorCode::ErrorQuota => Err(error),
            _ => Ok(()),
        }
    }

    /// Asks the leader, unless the write fits by now. Returns whether it fits.
    async fn extend_credit(
        &self,
        file: &FileState,
        offset: u64,
        length: usize,
        source: Source,
    ) -> DataResult<bool> {
        let _turn = file.range_credit.turns[source as usize].lock().await;
        if self.fits(file, offset, length, source) {
            return Ok(true);
        }

        let write = offset..offset + length as u64;
        match self.request_credit(file, write.clone(), source).await {
            Err(DataError::Failed(error)) if error.code == ErrorCode::ErrorQuota => {
                // The request may have overtaken removals, or counted a commit twice.
                self.session.caught_up().await?;
                self.flush_if_dirty(file.ino).await?;
                self.request_credit(file, write, source).await?;
            }
            requested => requested?,
        }
        Ok(self.fits_quota(file, offset, length))
    }

    /// Replaces a file's credit by one for a write and for all that is uncommitted.
    async fn request_credit(&self, file: &FileState, write: Range<u64>, source: Source) -> DataResult<()> {
        let mut ranges = std::mem::take(&mut *file.range_credit.budget.lock()).paid;
        ranges.extend(self.data.writer.buffered_ranges(file.ino));
        if ranges.len() >= CREDIT_RANGES_MAX {
            self.flush_if_dirty(file.ino).await?;
            ranges.clear();
        }
        ranges.insert(write.clone());

        let generation = self.session.leases().window.generation();
        let take = v1::TakeCredit {
            ino: file.ino.get(),
            size: write.end,
            ranges: ranges.iter().map(|range| v1::ByteRange { start: range.start, end: range.end }).collect(),
            is_mapping: source == Source::Mapping,
        };

        match self.master.hold(&own_cred(), hold::Op::TakeCredit(take)).await? {
            answer::Body::Credit(size) => file.replace_credit(size, Budget::default()),
            answer::Body::RangeCredit(v1::RangeCredit { size, spare }) => {
                file.replace_credit(size, Budget { paid: RangeSet::from_iter([write]), spare });
            }
            other => return Err(unexpected(&other).into()),
        }
        file.exempt_from.store(generation, Ordering::Relaxed);
        Ok(())
    }

    /// Counts bytes that an inode may add to a quota without a write. False: the master must check them.
    pub(super) fn may_charge(&self, attr: &Attr, bytes: u64) -> bool {
        let Some(window) = self.session.leases().window.bytes_for(attr.uid, attr.gid) else { return false };
        let most = MOVED_BYTES_MAX.min(window / 4);
        let bytes = bytes.min(MOVED_BYTES_MAX);
        bytes == 0 || self.async_meta.moved_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes < most
    }

    /// Whether a change of attributes fits the quotas of the user and the group that it gives the inode.
    pub(super) fn may_give_away(&self, attr: &Attr, change: &v1::SetAttr) -> bool {
        let new = Attr { uid: change.uid.unwrap_or(attr.uid), gid: change.gid.unwrap_or(attr.gid), ..*attr };
        if (new.uid, new.gid) == (attr.uid, attr.gid) {
            return true;
        }

        if let Some(file) = self.files.state(InodeNo(attr.ino)) {
            file.exempt_from.store(0, Ordering::Relaxed);
            if file.is_near_quota() {
                // Its credit is from the old owner's quotas.
                file.drop_credit();
                return false;
            }
        }
        !self.session.leases().window.restricts_owners()
            || self.may_charge(&new, most_counted(attr).saturating_mul(attr.nlink.into()))
    }
}

/// The most that a quota counts for a file's data, at any feature level.
pub(super) fn most_counted(attr: &Attr) -> u64 {
    attr.size.max(attr.blocks.saturating_mul(512).saturating_sub(511))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_is_paid_for_once() {
        let mut budget = Budget { spare: 15, ..Budget::default() };
        let outcomes =
            [100..110, 100..110, 105..116, 105..115, 0..1, 102..113].map(|range| budget.pay(range));
        assert_eq!(outcomes, [true, true, false, true, false, true]);
    }
}
