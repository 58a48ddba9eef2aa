//! Byte range operations: fallocate, lseek for data and holes, copy_file_range.

use super::attr::check_end;
use crate::cache::Touched;
use crate::data::DataResult;
use crate::vfs::{Client, OpenFile, Privileges, entry, own_cred, unexpected};
use dfs_proto::v1::{self, Cred, ErrorCode, answer, mutation, query};
use dfs_proto::{FsError, FsResult, InodeNo, limits};
use std::time::Duration;

/// Ranges up to this size are copied by reading and writing. That is cheaper than a synchronous mutation at
/// the master.
const COPIED_MAX: usize = 64 << 10;

/// Smaller allocations skip the free space check, so only the write reports a lack of space.
const UNCHECKED_ALLOCATION_MAX: u64 = 1 << 20;
/// Within this time, every chunk daemon has reported to the leader, including its space.
const SPACE_REPORT_PERIOD: Duration = Duration::from_millis(limits::NODE_SUSPECT_MS);

/// A block that contains any data counts as data, as on a disk. Programs look up the block size and expect
/// nothing smaller.
const BLOCK: u64 = 4096;
/// How many slices a seek examines first.
const SEEK_SLICES: u32 = 4;

/// What lseek(2) looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekKind {
    /// `SEEK_DATA`.
    Data,
    /// `SEEK_HOLE`.
    Hole,
}

impl Client {
    /// fallocate(2).
    ///
    /// # Errors
    /// ErrorInvalid, ErrorFileTooBig, ErrorNotSupported, ErrorNoSpace (more than the free space), and those
    /// of the flush.
    #[expect(clippy::too_many_arguments, reason = "they are fallocate's, its mode as names")]
    pub async fn fallocate(
        &self,
        cred: &Cred,
        file: &OpenFile,
        offset: u64,
        length: u64,
        keep_size: bool,
        punch_hole: bool,
        zero_range: bool,
    ) -> FsResult<()> {
        file.fence().check()?;
        if length == 0 {
            return Err(FsError::new(ErrorCode::ErrorInvalid, "an empty range"));
        }

        check_end(offset, length)?;
        let inner = &self.inner;
        if !punch_hole && !zero_range {
            self.check_free_space(file.ino, length).await?;
        }
        inner.mark_modified(file.ino);

        let change = v1::Fallocate { ino: file.ino.get(), offset, length, keep_size, punch_hole, zero_range };
        inner.session.before_change(&[], false).await?;
        if inner.resize(cred, file.ino, &mutation::Op::Fallocate(change)).await?.is_some() {
            return Ok(());
        }

        inner.flush_if_dirty(file.ino).await?;
        file.state.drop_credit();
        let touched = Touched::inode(file.ino);
        let (finished, answer) = inner.change(cred, mutation::Op::Fallocate(change), touched).await;
        inner.data.forget_layout(file.ino);

        match answer.and_then(entry) {
            Ok(attr) => {
                inner.cache.learn(&finished.ticket, &attr);
                Ok(())
            }
            Err(error) => {
                inner.cache.forget_attr(file.ino);
                Err(error)
            }
        }
    }

    /// Refuses an allocation that certainly exceeds the free space. Nothing is reserved, but a program that
    /// allocates first gets the error early.
    async fn check_free_space(&self, ino: InodeNo, length: u64) -> FsResult<()> {
        if length < UNCHECKED_ALLOCATION_MAX {
            return Ok(());
        }

        let attr = self.inner.attr_now(ino).await?;
        let missing = length.saturating_sub(attr.blocks.saturating_mul(512));
        // Free space is reported for files with the cluster's default replication factor.
        let usual = u64::from(self.inner.master.defaults().replicas.max(1));
        let replicas = if attr.replicas == 0 { usual } else { usual.min(attr.replicas.into()) };
        let needed = missing.saturating_mul(replicas) / usual;

        for first in [true, false] {
            let stats = self.statfs().await?;
            // The free space may include the garbage already.
            let kept = stats.live_bytes.saturating_sub(stats.trash_bytes).saturating_sub(stats.saved_bytes);
            let garbage = stats.given_up_bytes.min(stats.used_bytes.saturating_sub(kept));

            // Free space fluctuates, so allow a margin.
            let available = stats.free_bytes.saturating_add(stats.free_bytes / 16).saturating_add(garbage);
            if needed <= available {
                return Ok(());
            }
            if first {
                tokio::time::sleep(SPACE_REPORT_PERIOD).await;
            }
        }

        Err(FsError::new(ErrorCode::ErrorNoSpace, format!("no free space for {missing} bytes")))
    }

    /// The next byte of data, or of a hole, at `offset` or after it. The end of the file counts as a hole.
    ///
    /// # Errors
    /// ErrorNoDeviceAddress (ENXIO) at or past the end of the file, or when no data follows; those of the
    /// flush.
    pub async fn seek(&self, file: &OpenFile, offset: u64, kind: SeekKind) -> FsResult<u64> {
        let inner = &self.inner;
        inner.flush_if_dirty(file.ino).await?;
        let v1::Attr { size, version, .. } = inner.attr_now(file.ino).await?;
        let past_the_end = || FsError::new(ErrorCode::ErrorNoDeviceAddress, "no data there");
        if offset >= size {
            return Err(past_the_end());
        }

        let mut at = offset;
        let mut batch = SEEK_SLICES;
        while at < size {
            let from = at - at % BLOCK;
            let (slices, complete_to) =
                inner.data.slices_from(file.ino, version, from..size.min(from + BLOCK), batch).await?;
            if let Some(found) = scan(&slices, &mut at, size, kind) {
                return Ok(found);
            }

            let scanned = if complete_to < size { complete_to - complete_to % BLOCK } else { size };
            if kind == SeekKind::Hole && scanned > at {
                return Ok(at);
            }
            if scanned <= at && slices.is_empty() {
                break;
            }
            at = at.max(scanned);
            batch = (batch * 4).min(limits::LAYOUT_SLICES_MAX);
        }

        match kind {
            SeekKind::Data => Err(past_the_end()),
            SeekKind::Hole => Ok(size),
        }
    }

    /// Copies a range. A long one is copied by reference, without moving data; both files are flushed first,
    /// so that the master's committed map matches what the program wrote. Returns how many bytes were copied.
    ///
    /// # Errors
    /// ErrorInvalid (overlapping ranges of one file), ErrorFileTooBig, and those of the flush.
    pub async fn copy_range(
        &self,
        cred: &Cred,
        from: &OpenFile,
        from_offset: u64,
        to: &OpenFile,
        to_offset: u64,
        length: u64,
    ) -> FsResult<u64> {
        Ok(self.copy_range_classified(cred, from, from_offset, to, to_offset, length).await?)
    }

    /// As [`Client::copy_range`], but keeps a time-out of write-back apart.
    pub(in crate::vfs) async fn copy_range_classified(
        &self,
        cred: &Cred,
        from: &OpenFile,
        from_offset: u64,
        to: &OpenFile,
        to_offset: u64,
        length: u64,
    ) -> DataResult<u64> {
        from.fence().check().and(to.fence().check())?;
        check_end(to_offset, length)?;
        let inner = &self.inner;
        inner.settle_lost(from.ino).await?;

        let left = inner.attr_now(from.ino).await?.size.saturating_sub(from_offset);
        if left == 0 {
            return Ok(0);
        }

        if let Ok(few) = usize::try_from(length.min(left))
            && few <= COPIED_MAX
            && from.ino != to.ino
        {
            let bytes = self.read_classified(from, from_offset, few).await?;
            self.write_classified(to, to_offset, &bytes, &Privileges::of_writer(cred)).await?;
            return Ok(bytes.len() as u64);
        }

        inner.mark_modified(to.ino);
        self.clone_range(cred, from, from_offset, to, to_offset, length).await
    }

    /// Copies a range of any length by reference. Returns how many bytes were copied.
    #[doc(hidden)]
    pub async fn clone_range(
        &self,
        cred: &Cred,
        from: &OpenFile,
        from_offset: u64,
        to: &OpenFile,
        to_offset: u64,
        length: u64,
    ) -> DataResult<u64> {
        let inner = &self.inner;
        inner.flush_if_dirty(from.ino).await?;
        inner.flush_if_dirty(to.ino).await?;
        to.state.drop_credit();

        let change = v1::CopyRange {
            from: from.ino.get(),
            from_offset,
            to: to.ino.get(),
            to_offset,
            length,
            kill_priv: !inner.taken_for(cred).is_root(),
        };

        let touched = Touched::inode(to.ino);
        let (finished, answer) = inner.change(cred, mutation::Op::CopyRange(change), touched).await;
        inner.data.forget_layout(to.ino);

        match answer {
            Ok(answer::Body::Copied(copied)) => {
                match &copied.attr {
                    Some(attr) => inner.cache.learn(&finished.ticket, attr),
                    None => inner.cache.forget_attr(to.ino),
                }
                Ok(copied.length)
            }
            Ok(other) => Err(unexpected(&other).into()),
            Err(error) => {
                inner.cache.forget_attr(to.ino);
                Err(error.into())
            }
        }
    }

    pub(crate) async fn layout(&self, ino: InodeNo, offset: u64, length: u64) -> FsResult<v1::Layout> {
        let max_slices = limits::LAYOUT_SLICES_MAX;
        let query = query::Op::GetSlices(v1::GetSlices { ino: ino.get(), offset, length, max_slices });
        match self.inner.master.query(&own_cred(), query).await? {
            answer::Body::Layout(layout) => Ok(layout),
            other => Err(unexpected(&other)),
        }
    }
}

/// Scans slices in file order and advances `at` past them. Returns the position if it was found.
fn scan(slices: &[v1::Slice], at: &mut u64, size: u64, kind: SeekKind) -> Option<u64> {
    for slice in slices {
        let start = slice.file_offset - slice.file_offset % BLOCK;
        let end = (slice.file_offset + slice.length).next_multiple_of(BLOCK);
        if end <= *at {
            continue;
        }
        match kind {
            SeekKind::Data => return Some(start.max(*at)).filter(|found| *found < size),
            SeekKind::Hole if start > *at => return Some(*at),
            SeekKind::Hole => *at = end.min(size),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(file_offset: u64, length: u64) -> v1::Slice {
        v1::Slice { file_offset, length, ..v1::Slice::default() }
    }

    #[test]
    fn data_and_holes_are_found_between_slices() {
        let slices =
            [slice(10 * BLOCK, 5 * BLOCK), slice(15 * BLOCK, 5 * BLOCK), slice(30 * BLOCK, 5 * BLOCK)];
        let find = |block: u64, kind| {
            let mut at = block * BLOCK;
            scan(&slices, &mut at, 40 * BLOCK, kind).map(|found| found / BLOCK).ok_or(at / BLOCK)
        };
        assert_eq!(find(0, SeekKind::Data), Ok(10));
        assert_eq!(find(12, SeekKind::Data), Ok(12));
        assert_eq!(find(20, SeekKind::Data), Ok(30));
        assert_eq!(find(35, SeekKind::Data), Err(35));
        assert_eq!(find(0, SeekKind::Hole), Ok(0));
        assert_eq!(find(10, SeekKind::Hole), Ok(20));
        assert_eq!(find(32, SeekKind::Hole), Err(35));
    }

    #[test]
    fn a_byte_of_data_makes_its_block_data() {
        let slices = [slice(100, 1), slice(2 * BLOCK + 7, 1)];
        let size = 2 * BLOCK + 9;
        let find = |mut at: u64, kind| scan(&slices, &mut at, size, kind).ok_or(at);
        assert_eq!([0, 50, 200, BLOCK].map(|at| find(at, SeekKind::Data)), [0, 50, 200, 2 * BLOCK].map(Ok));
        assert_eq!([0, 200, BLOCK + 1].map(|at| find(at, SeekKind::Hole)), [BLOCK, BLOCK, BLOCK + 1].map(Ok));
        assert_eq!(find(2 * BLOCK, SeekKind::Hole), Err(size));
    }
}
