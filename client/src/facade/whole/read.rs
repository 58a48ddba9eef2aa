//! Reads into memory, with few requests for a small file and few copies for a large one.

use crate::OpenFlags;
use crate::facade::path::{self, at};
use crate::facade::transfer::STEP;
use crate::facade::{File, FileSystem, OpenOptions};
use bytes::Bytes;
use dfs_proto::FsResult;
use dfs_proto::v1::resolve_path::Follow;
use std::ops::Range;

/// A longer range is read from an open file, with readahead.
const SMALL_MAX: u64 = 4 << 20;

/// A part of a file. A negative offset counts from the end, and the default is the whole file.
#[derive(Clone, Copy, Debug, Default)]
pub struct Span {
    /// The first byte.
    pub start: Option<i64>,
    /// The byte after the last.
    pub end: Option<i64>,
}

impl Span {
    fn within(self, size: u64) -> Range<u64> {
        let place = |offset: i64| match u64::try_from(offset) {
            Ok(offset) => offset.min(size),
            Err(_) => size.saturating_add_signed(offset),
        };
        let start = self.start.map_or(0, place);
        start..self.end.map_or(size, place).max(start)
    }
}

/// The result of [`FileSystem::read_span`].
pub enum Contents {
    /// The bytes of a span of up to 4 MiB.
    Small(Bytes),
    /// The open file and the range of a longer span, for [`File::read_into`] and a buffer of the caller's.
    Large(File, Range<u64>),
}

impl FileSystem {
    /// Reads a part of a file. A small one usually takes one query and one read from a chunk daemon.
    ///
    /// # Errors
    /// Those of [`open`](Self::open) and [`File::read_at`].
    pub async fn read_span(&self, path: impl AsRef<[u8]>, span: Span) -> FsResult<Contents> {
        let path = path.as_ref();
        if let Some(bytes) = self.read_unopened(path, span).await.map_err(at(path))? {
            return Ok(Contents::Small(bytes));
        }

        let file = self.open(path, OpenOptions::new().read(true)).await?;
        let range = span.within(file.stat().await?.size);
        let length = range.end - range.start;
        file.will_read(range.clone());
        if length > SMALL_MAX {
            return Ok(Contents::Large(file, range));
        }

        let bytes = file.read_at(range.start, length as usize).await?;
        file.close().await.map(|()| Contents::Small(bytes))
    }

    async fn read_unopened(&self, path: &[u8], span: Span) -> FsResult<Option<Bytes>> {
        if !self.follows_symlinks {
            return Ok(None);
        }

        path::check(path)?;
        let (attr, layout) = self.client.resolve_with_layout(&self.cred, path, Follow::All).await?;
        let range = span.within(attr.size);
        let Some(layout) = layout else { return Ok(None) };
        if range.is_empty() || range.end - range.start > SMALL_MAX {
            return Ok(None);
        }

        self.check_owner(&attr, OpenFlags { read: true, ..OpenFlags::default() })?;
        Ok(self.client.read_unopened(self.cred.uid, &layout, range).await)
    }
}

impl File {
    /// Fills a buffer from `offset`, and returns how many bytes it has read: fewer only at the end of the file.
    ///
    /// # Errors
    /// As [`read_at`](Self::read_at).
    pub async fn read_into(&self, offset: u64, buffer: &mut [u8]) -> FsResult<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            // A read within one block is a slice of the network's buffer, so the data is copied only here.
            let at = offset + filled as u64;
            let wanted = (STEP - (at % STEP as u64) as usize).min(buffer.len() - filled);
            let bytes = self.read_at(at, wanted).await?;

            buffer[filled..filled + bytes.len()].copy_from_slice(&bytes);
            filled += bytes.len();
            if bytes.len() < wanted {
                break;
            }
        }
        Ok(filled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_is_cut_to_the_file() {
        let within = |start, end| Span { start, end }.within(10);
        assert_eq!(within(None, None), 0..10);
        assert_eq!(within(Some(-3), None), 7..10);
        assert_eq!(within(Some(2), Some(-1)), 2..9);
        assert_eq!(within(Some(-30), Some(30)), 0..10);
        assert_eq!(within(Some(8), Some(3)), 8..8);
    }
}
