//! Notices if a file of the cluster is rewritten during its download.
//!
//! A log that grows, or a file that is renamed, still has the data that was read. Its attributes cannot tell that
//! from a rewrite, so a file whose attributes have changed is read a second time.

use super::error::{About, Cause, Result, failed};
use super::{STEP, bytes_of, ranges};
use crate::{Client, OpenFile};
use bytes::Bytes;
use dfs_proto::checksum::crc32c_append;
use dfs_proto::v1::Attr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// A file that has been read.
pub(super) struct Recheck<'r> {
    pub client: &'r Client,
    pub open: &'r OpenFile,
    pub path: &'r [u8],
    /// The attributes before the first read.
    pub before: &'r Attr,
}

impl Recheck<'_> {
    /// Fails unless it still has the data of the local file, which was copied from the ranges `data`.
    pub async fn against_file(&self, data: &[Range<u64>], file: &Arc<File>, local: &Path) -> Result {
        if self.is_untouched().await? {
            return Ok(());
        }
        if ranges::remote_data(self.client, self.open, self.before.size).await.about(self.path)? != data {
            return Err(failed(self.path, Cause::Changed));
        }

        for range in data.iter().cloned() {
            let mut at = range.start;
            while at < range.end {
                let block = self.read(at..range.end).await?;
                let length = block.len() as u64;
                if !has_block(file, at, block).await.about(bytes_of(local))? {
                    return Err(failed(self.path, Cause::Changed));
                }
                at += length;
            }
        }
        Ok(())
    }

    /// Fails unless its first `length` bytes still have this checksum.
    pub async fn against_checksum(&self, length: u64, checksum: u32) -> Result {
        if self.is_untouched().await? {
            return Ok(());
        }

        let mut found = 0;
        let mut at = 0;
        while at < length {
            let block = self.read(at..length).await?;
            found = crc32c_append(found, &block);
            at += block.len() as u64;
        }
        if found == checksum { Ok(()) } else { Err(failed(self.path, Cause::Changed)) }
    }

    async fn is_untouched(&self) -> Result<bool> {
        let now = self.client.getattr(self.open.ino).await.about(self.path)?;
        let stamp = |attr: &Attr| (attr.version, attr.size, attr.mtime, attr.ctime);
        Ok(stamp(&now) == stamp(self.before))
    }

    /// The first bytes of a range.
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let wanted = usize::try_from(range.end - range.start).map_or(STEP, |left| left.min(STEP));
        let block = self.client.read(self.open, range.start, wanted).await.about(self.path)?;
        if block.is_empty() { Err(failed(self.path, Cause::Shortened)) } else { Ok(block) }
    }
}

/// One positioned read and its comparison, off the runtime's threads.
async fn has_block(file: &Arc<File>, at: u64, block: Bytes) -> std::io::Result<bool> {
    let file = Arc::clone(file);
    let compare = tokio::task::spawn_blocking(move || {
        let mut own = vec![0; block.len()];
        file.read_exact_at(&mut own, at).map(|()| block == own)
    });
    compare.await.map_err(std::io::Error::other)?
}
