//! Writes an uncompressed ZIP file to a channel. Only the archive's directory stays in memory.

use super::names::{self, Names, OMISSIONS};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use dfs_client::v1::Timestamp;
use dfs_client::{Attr, FsError, FsResult};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use nix::sys::stat::SFlag;
use parking_lot::Mutex;
use rawzip::time::UtcDateTime;
use rawzip::{DataDescriptorOutput, ZipArchiveWriter};
use std::io::{self, Write};
use std::sync::Arc;
use tokio::sync::mpsc::Sender;

pub const ENTRIES_MAX: u64 = 200_000;
const PATH_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("A ZIP file must have fewer than {ENTRIES_MAX} files and folders, with 32 MiB of paths at most.")]
    TooMany,
    #[error("the client has closed the connection")]
    Closed,
    #[error(transparent)]
    Read(#[from] FsError),
    #[error(transparent)]
    Format(#[from] rawzip::Error),
}

/// Collects what the library writes, because that cannot wait for the client.
#[derive(Clone)]
struct Output {
    written: Arc<Mutex<Vec<u8>>>,
    sender: Sender<Bytes>,
}

impl Write for Output {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.written.lock().write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output {
    async fn send(&self) -> Result<(), Error> {
        let written = std::mem::take(&mut *self.written.lock());
        self.sender.send(written.into()).await.map_err(|_| Error::Closed)
    }
}

fn modified(attr: &Attr) -> UtcDateTime {
    UtcDateTime::from_unix(attr.mtime.unwrap_or_default().seconds.clamp(0, u32::MAX.into()))
}

pub struct Writer {
    archive: ZipArchiveWriter<Output>,
    output: Output,
    names: Names,
    omissions: String,
    entries: u64,
    path_bytes: usize,
}

impl Writer {
    pub fn new(sender: Sender<Bytes>) -> Self {
        let output = Output { written: Arc::default(), sender };
        let archive = ZipArchiveWriter::new(output.clone());
        Self { archive, output, names: Names::default(), omissions: String::new(), entries: 0, path_bytes: 0 }
    }

    fn count(&mut self, path: &[u8]) -> Result<(), Error> {
        self.entries += 1;
        self.path_bytes += path.len();
        if self.entries > ENTRIES_MAX || self.path_bytes > PATH_BYTES_MAX {
            Err(Error::TooMany)
        } else {
            Ok(())
        }
    }

    pub fn omit(&mut self, path: &[u8], cause: &str) -> Result<(), Error> {
        self.omissions.extend([&names::escape(path), ": ", cause, "\n"]);
        self.count(path)
    }

    pub async fn add_folder(&mut self, path: &[u8], attr: &Attr) -> Result<(), Error> {
        if path.is_empty() {
            return Ok(());
        }

        self.count(path)?;
        let mode = SFlag::S_IFDIR.bits() | (attr.mode & 0o777);
        let name = self.names.unique(path) + "/";
        self.archive.new_dir(name).last_modified(modified(attr)).unix_permissions(mode).create()?;
        self.output.send().await
    }

    pub async fn add_file(
        &mut self,
        path: &[u8],
        attr: &Attr,
        mut data: BoxStream<'_, FsResult<Bytes>>,
    ) -> Result<(), Error> {
        self.count(path)?;
        let mode = SFlag::S_IFREG.bits() | (attr.mode & 0o777);
        let name = self.names.unique(path);
        let (mut entry, _) =
            self.archive.new_file(name).last_modified(modified(attr)).unix_permissions(mode).start()?;

        let mut checksum = Digest::new(CrcAlgorithm::Crc32IsoHdlc);
        while let Some(piece) = data.try_next().await? {
            checksum.update(&piece);
            entry.write_all(&piece).map_err(rawzip::Error::from)?;
            self.output.send().await?;
        }

        let size = entry.compressed_bytes();
        entry.finish(DataDescriptorOutput::new(checksum.finalize() as u32, size))?;
        Ok(())
    }

    pub async fn finish(mut self, now: Timestamp) -> Result<(), Error> {
        if !self.omissions.is_empty() {
            let list = futures::stream::iter([Ok(std::mem::take(&mut self.omissions).into())]).boxed();
            let attr = Attr { mode: crate::files::FILE_MODE, mtime: Some(now), ..Attr::default() };
            self.add_file(OMISSIONS.as_bytes(), &attr, list).await?;
        }
        self.archive.finish()?.send().await
    }
}
