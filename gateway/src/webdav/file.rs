//! The library's interface to the file of a GET.

use super::dav_error;
use crate::files;
use bytes::{Buf, Bytes};
use dav_server::fs::{DavFile, DavMetaData, FsError, FsFuture, FsResult};
use dfs_client::v1::Kind;
use dfs_client::{Attr, File};
use std::io::SeekFrom;
use std::time::SystemTime;

#[derive(Clone, Debug)]
pub struct Metadata {
    pub attr: Attr,
    pub etag: String,
}

impl DavMetaData for Metadata {
    fn len(&self) -> u64 {
        self.attr.size
    }

    fn modified(&self) -> FsResult<SystemTime> {
        Ok(crate::http::time(self.attr.mtime))
    }

    fn created(&self) -> FsResult<SystemTime> {
        Ok(crate::http::time(self.attr.btime))
    }

    fn is_dir(&self) -> bool {
        self.attr.kind() == Kind::Dir
    }

    fn etag(&self) -> Option<String> {
        Some(self.etag.clone())
    }
}

#[derive(Debug)]
pub struct Download {
    pub file: File,
    pub metadata: Metadata,
    pub offset: u64,
}

impl DavFile for Download {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(async move { Ok(Box::new(self.metadata.clone()) as _) })
    }

    fn write_buf(&mut self, _: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        Box::pin(async { Err(FsError::Forbidden) })
    }

    fn write_bytes(&mut self, _: Bytes) -> FsFuture<'_, ()> {
        Box::pin(async { Err(FsError::Forbidden) })
    }

    /// The library would pad a short read with zeros.
    fn read_bytes(&mut self, len: usize) -> FsFuture<'_, Bytes> {
        Box::pin(async move {
            let data = files::read_exact(&self.file, self.offset, len).await.map_err(dav_error)?;
            self.offset += len as u64;
            Ok(data)
        })
    }

    fn seek(&mut self, to: SeekFrom) -> FsFuture<'_, u64> {
        Box::pin(async move {
            let SeekFrom::Start(to) = to else { return Err(FsError::NotImplemented) };
            self.offset = to;
            Ok(to)
        })
    }

    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}
