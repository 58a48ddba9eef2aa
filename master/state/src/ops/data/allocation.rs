//! Predicts what writes add to a file's quotas, for the leader's credit.

use super::slices;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::Inode;
use crate::usage::links::copies;
use crate::usage::{self, counted_data};
use dfs_proto::v1::ByteRange;
use dfs_proto::{ByteOffset, InodeNo};
use std::io;

/// The most slices that one prediction reads. Any others count as holes.
const SLICES_MAX: usize = 8192;

/// What a file's data counts in a quota, and what some writes would add.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocation {
    pub bytes: u64,
    pub growth: u64,
    /// What it shares with marked copies or an original. Any write makes that count too.
    pub shared: u64,
    /// A write below this offset adds nothing.
    pub covered_to: u64,
    /// Below level 8, a file counts by its size.
    pub counts_holes: bool,
}

/// `writes` must not overlap.
///
/// # Errors
/// The store's.
pub fn of(kv: &dyn Kv, ino: InodeNo, writes: &[ByteRange]) -> io::Result<Allocation> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(inode) = tx.find_inode(ino)? else { return Ok(Allocation::default()) };
        let size = inode.attr.size;

        if usage::counts_holes(&tx)? {
            let growth = writes.iter().map(|write| write.end.saturating_sub(size)).max().unwrap_or(0);
            return Ok(Allocation { bytes: size, growth, shared: 0, covered_to: size, counts_holes: true });
        }

        let beyond_end = inode.preallocation.overlap(&(size..u64::MAX));
        let is_dense = inode.allocated().saturating_sub(beyond_end) >= size;
        let dense_to = if is_dense { size } else { 0 };
        let growth = holes(&tx, &inode, dense_to, writes)?;

        let shared = copies::copy_bytes(&inode).max(copies::original_bytes(&inode));
        let covered_to = if shared == 0 { dense_to } else { 0 };
        Ok(Allocation { bytes: counted_data(&inode), growth, shared, covered_to, counts_holes: false })
    })
}

/// The `bytes` of an [`Allocation`].
///
/// # Errors
/// The store's.
pub fn counted_bytes(kv: &dyn Kv, ino: InodeNo) -> io::Result<u64> {
    Ok(of(kv, ino, &[])?.bytes)
}

/// The bytes of the writes, from the offset `from` on, that are neither written nor preallocated yet.
fn holes(tx: &Tx<'_>, inode: &Inode, from: u64, writes: &[ByteRange]) -> io::Result<u64> {
    let mut holes = 0_u64;
    let mut slices_left = SLICES_MAX;
    for write in writes {
        let range = write.start.max(from)..write.end;
        let inside = [range.start, range.end.min(inode.attr.size)].map(ByteOffset);
        let found = slices::overlapping(tx, inode.ino(), inside[0], inside[1], slices_left)?;
        slices_left -= found.len();

        let parts = found
            .iter()
            .map(|(at, slice)| at.get().max(range.start)..(at.get() + slice.length).min(range.end));
        let written: u64 = parts.map(|part| inode.preallocation.outside(&part)).sum();
        holes = holes.saturating_add(inode.preallocation.outside(&range).saturating_sub(written));
    }
    Ok(holes)
}
