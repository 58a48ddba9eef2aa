//! Reads a local file for an upload, and notices if it is rewritten meanwhile.
//!
//! A log that grows, or a file that is renamed, still has the data that was read. Its attributes cannot tell that
//! from a rewrite, so such a file is read a second time and compared by a checksum.

use super::error::{About, Cause, Result, failed};
use super::{bytes_of, ranges};
use bytes::Bytes;
use dfs_proto::checksum::crc32c;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) struct Source<'s> {
    file: Arc<File>,
    /// The attributes before the first read.
    opened: &'s Metadata,
    pub path: &'s [u8],
}

impl<'s> Source<'s> {
    pub fn new(file: File, opened: &'s Metadata, path: &'s Path) -> Self {
        Self { file: Arc::new(file), opened, path: bytes_of(path) }
    }

    /// Gives `write` the data up to the size at the start, and returns that size.
    pub async fn read_unchanged<W: Future<Output = Result>>(
        &self,
        write: impl Fn(u64, Bytes) -> W,
        moved: impl Fn(u64),
    ) -> Result<u64> {
        let checksum = self.read(write, moved).await?;

        let now = self.file.metadata().about(self.path)?;
        let size = self.opened.len();
        let modified = |meta: &Metadata| (meta.len(), meta.mtime(), meta.mtime_nsec());
        let changed = |meta: &Metadata| (meta.ctime(), meta.ctime_nsec());
        let is_modified = modified(&now) != modified(self.opened);
        if !is_modified && changed(&now) == changed(self.opened) {
            return Ok(size);
        }

        let is_rewritten = is_modified && now.len() <= size;
        if is_rewritten || self.read(|_, _| async { Ok(()) }, |_| {}).await? != checksum {
            return Err(failed(self.path, Cause::Changed));
        }
        Ok(size)
    }

    /// Returns a checksum, which does not depend on the order of the reads.
    async fn read<W: Future<Output = Result>>(
        &self,
        write: impl Fn(u64, Bytes) -> W,
        moved: impl Fn(u64),
    ) -> Result<u64> {
        let data = ranges::local_data(&self.file, self.opened.len()).about(self.path)?;
        let sum = &AtomicU64::new(0);
        let write = &write;
        let moved = &moved;

        let read = |at: u64, wanted| async move {
            let (block, checksum) = self.read_block(at, wanted).await.about(self.path)?;
            // An odd factor loses no bit, and ties the block to its offset.
            sum.fetch_add(u64::from(checksum).wrapping_mul(at << 1 | 1), Ordering::Relaxed);
            Ok(block)
        };
        let copy = |piece| async move {
            let is_whole = ranges::copy_piece(piece, read, write, moved).await?;
            if is_whole { Ok(()) } else { Err(failed(self.path, Cause::Shortened)) }
        };

        ranges::copy_pieces(&data, copy).await?;
        Ok(sum.load(Ordering::Relaxed))
    }

    /// One positioned read and its checksum, off the runtime's threads.
    async fn read_block(&self, at: u64, wanted: usize) -> io::Result<(Bytes, u32)> {
        let file = Arc::clone(&self.file);
        let read = tokio::task::spawn_blocking(move || {
            let mut block = vec![0; wanted];
            let got = file.read_at(&mut block, at)?;
            block.truncate(got);

            let checksum = crc32c(&block);
            Ok((block.into(), checksum))
        });
        read.await.map_err(io::Error::other)?
    }
}
