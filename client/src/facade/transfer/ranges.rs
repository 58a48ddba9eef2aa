//! Sparse file support: finds the data ranges of a file, and copies them in pieces.

use super::STEP;
use crate::{Client, ErrorCode, FsResult, OpenFile, SeekKind};
use bytes::Bytes;
use futures::TryStreamExt;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

/// How long a piece is that one worker moves from its beginning to its end: what a chunk holds by default.
const PIECE: u64 = 64 << 20;
/// How many pieces of one file are moved at a time.
const PIECES_AT_ONCE: usize = 4;

/// The parts of a local file that are not holes. A file system that knows no holes answers one range.
pub fn local_data(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    let mut at = 0;
    while at < size {
        let start = match seek(file, at, libc::SEEK_DATA) {
            Ok(start) => start,
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => break,
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok(whole(size)),
            Err(error) => return Err(error),
        };
        if start >= size {
            break;
        }

        let end = seek(file, start, libc::SEEK_HOLE)?.min(size);
        ranges.push(start..end);
        at = end;
    }

    Ok(ranges)
}

/// The parts of a remote file that are not holes.
pub async fn remote_data(client: &Client, open: &OpenFile, size: u64) -> FsResult<Vec<Range<u64>>> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < size {
        let start = match client.seek(open, at, SeekKind::Data).await {
            Ok(start) => start,
            Err(error) if error.code == ErrorCode::ErrorNoDeviceAddress => break,
            Err(error) => return Err(error),
        };

        let end = client.seek(open, start, SeekKind::Hole).await?.min(size);
        if start >= end {
            break;
        }

        found.push(start..end);
        at = end;
    }

    Ok(found)
}

/// One range over all of a file.
#[must_use]
pub fn whole(size: u64) -> Vec<Range<u64>> {
    (size > 0).then_some(0..size).into_iter().collect()
}

/// Has `copy` move the pieces of a file's data, several at a time.
pub async fn copy_pieces<E, F: Future<Output = Result<(), E>>>(
    data: &[Range<u64>],
    copy: impl Fn(Range<u64>) -> F,
) -> Result<(), E> {
    let pieces = futures::stream::iter(pieces(data, PIECE).into_iter().map(Ok));
    pieces.try_for_each_concurrent(PIECES_AT_ONCE, copy).await
}

/// Whether a piece is read faster through an open file of its own, which reads ahead for it alone.
#[must_use]
pub fn needs_own_readahead(piece: &Range<u64>) -> bool {
    piece.start > 0 && piece.end - piece.start > STEP as u64
}

/// Moves one piece in steps. `read` and `write` take offsets. Returns false if the source ends before it.
pub async fn copy_piece<E, R: Future<Output = Result<Bytes, E>>, W: Future<Output = Result<(), E>>>(
    piece: Range<u64>,
    read: impl Fn(u64, usize) -> R,
    write: impl Fn(u64, Bytes) -> W,
    moved: impl Fn(u64),
) -> Result<bool, E> {
    let mut at = piece.start;
    while at < piece.end {
        let wanted = usize::try_from(piece.end - at).map_or(STEP, |left| left.min(STEP));
        let block = read(at, wanted).await?;
        if block.is_empty() {
            return Ok(false);
        }

        let length = block.len() as u64;
        write(at, block).await?;
        moved(length);
        at += length;
    }
    Ok(true)
}

/// The ranges cut at multiples of `piece` bytes.
fn pieces(ranges: &[Range<u64>], piece: u64) -> Vec<Range<u64>> {
    let mut pieces = Vec::new();
    for range in ranges {
        let mut at = range.start;
        while at < range.end {
            let end = ((at / piece + 1) * piece).min(range.end);
            pieces.push(at..end);
            at = end;
        }
    }
    pieces
}

fn seek(file: &File, offset: u64, whence: libc::c_int) -> io::Result<u64> {
    let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
    // SAFETY: lseek takes no pointers. The file's position is used by nobody: all reads name their offset.
    let found = unsafe { libc::lseek(file.as_raw_fd(), offset, whence) };
    u64::try_from(found).map_err(|_| io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_are_left_out() {
        let file = tempfile::tempfile().expect("temporary file");
        file.write_all_at(b"x", 0).expect("written");
        file.write_all_at(b"y", 10 << 20).expect("written");
        file.set_len(20 << 20).expect("sized");
        let ranges = local_data(&file, 20 << 20).expect("ranges");
        assert_eq!(ranges.first().expect("data").start, 0);
        let data: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        assert!(ranges.len() == 1 || data < 10 << 20, "{ranges:?}");
    }

    proptest! {
        #[test]
        fn pieces_cover_the_ranges_and_nothing_else(
            lengths in proptest::collection::vec((1_u64..1000, 1_u64..1000), 0..20), piece in 1_u64..500
        ) {
            let mut at = 0;
            let mut ranges = Vec::new();
            for (gap, len) in lengths {
                ranges.push(at + gap..at + gap + len);
                at += gap + len;
            }

            let cut = pieces(&ranges, piece);
            prop_assert!(cut.iter().all(|r| r.start < r.end && r.start / piece == (r.end - 1) / piece));
            let mut joined: Vec<Range<u64>> = Vec::new();
            for r in cut {
                match joined.last_mut() {
                    Some(last) if last.end == r.start => last.end = r.end,
                    _ => joined.push(r),
                }
            }
            prop_assert_eq!(joined, ranges);
        }
    }
}
