//! File operations that the three protocols share.

use crate::http;
use bytes::Bytes;
use dfs_client::{Attr, ErrorCode, File, FileSystem, FsError, FsResult, Inode};
use s3s::Body;
use s3s::crypto::{Checksum, Md5};
use std::io;
use std::ops::Range;

pub const READ_STEP: usize = 1 << 20;
pub const FILE_MODE: u32 = 0o644;
pub const DIR_MODE: u32 = 0o755;
/// A file without a name counts in no quota, so an upload checks the quota at each multiple of this.
const QUOTA_STEP: u64 = 16 << 20;

/// None if the path leads to nothing.
pub fn found<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.code,
                ErrorCode::ErrorNotFound | ErrorCode::ErrorNotDir | ErrorCode::ErrorStale
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// The directory and the last name of an absolute path.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let path = path.strip_suffix(b"/").unwrap_or(path);
    path.iter()
        .rposition(|byte| *byte == b'/')
        .map_or((b"/", path), |slash| (&path[..slash.max(1)], &path[slash + 1..]))
}

pub fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    [dir.strip_suffix(b"/").unwrap_or(dir), b"/", name].concat()
}

/// Whether a path is `top` or lies below it.
pub fn is_within(path: &[u8], top: &[u8]) -> bool {
    join(path, b"").starts_with(&join(top, b""))
}

/// An ETag that changes with the content. Its suffix tells S3 clients that it is no MD5 of the data.
pub fn etag(attr: &Attr) -> String {
    let [born, modified] = [attr.btime, attr.mtime].map(Option::unwrap_or_default);
    let state =
        format!("{}.{} {}.{} {}", born.seconds, born.nanos, modified.seconds, modified.nanos, attr.size);
    hex::encode(Md5::checksum(state.as_bytes())) + "-1"
}

/// Creates a directory and those above it. Returns the new ones.
pub async fn make_dirs(fs: &FileSystem, mut dir: &[u8]) -> FsResult<Vec<Inode>> {
    let mut missing = Vec::new();
    let mut made = Vec::new();
    while dir != b"/" && found(fs.stat(dir).await)?.is_none() {
        missing.push(dir);
        dir = split(dir).0;
    }
    for dir in missing.into_iter().rev() {
        match fs.mkdir(dir, DIR_MODE).await {
            Err(error) if error.code == ErrorCode::ErrorExists => {}
            Err(error) => return Err(error),
            Ok(_) => made.push(fs.inode(dir).await?),
        }
    }
    Ok(made)
}

/// Reads exactly this much: a response has promised its length.
pub async fn read_exact(file: &File, offset: u64, len: usize) -> FsResult<Bytes> {
    let data = file.read_at(offset, len).await?;
    if data.len() == len {
        Ok(data)
    } else {
        Err(FsError::new(ErrorCode::ErrorConflict, "the file was truncated during the download"))
    }
}

pub fn download(file: File, range: Range<u64>) -> Body {
    http::stream(futures::stream::try_unfold((file, range), async |(file, range)| {
        if range.is_empty() {
            return Ok(None);
        }
        let len = (range.end - range.start).min(READ_STEP as u64);
        let data = read_exact(&file, range.start, len as usize)
            .await
            .map_err(|error| io::Error::other(http::status_of(&error).to_string()))?;
        Ok(Some((data, (file, range.start + len..range.end))))
    }))
}

/// Those of a copy's source.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
pub struct Permissions {
    mode: u32,
    gid: u32,
    has_acl: bool,
}

impl Permissions {
    pub fn of(source: &Inode) -> Self {
        let Attr { mode, gid, has_acl, .. } = *source.attr();
        Self { mode, gid, has_acl }
    }

    /// A copy of a private file is private too. If its group bits apply to other users, they grant only what
    /// everyone had.
    pub async fn restrict(self, copy: &Inode) -> FsResult<()> {
        let attr = copy.attr();
        let mut denied = !self.mode & 0o077;
        if attr.gid != self.gid || (self.has_acl && !attr.has_acl) {
            denied |= (denied & 0o007) << 3;
        }
        if attr.mode & denied == 0 {
            return Ok(());
        }
        copy.set(dfs_client::v1::SetAttr { mode: Some(attr.mode & !denied), ..Default::default() })
            .await
            .map(drop)
    }
}

/// A file that is being filled and has no name yet.
pub struct Draft {
    pub file: File,
    pub size: u64,
    dir: Inode,
}

impl Draft {
    pub async fn new(dir: Inode) -> FsResult<Self> {
        Ok(Self { file: dir.create_unnamed(FILE_MODE).await?, size: 0, dir })
    }

    pub async fn append(&mut self, data: &[u8]) -> FsResult<()> {
        let end = self.size + data.len() as u64;
        if end / QUOTA_STEP > self.size / QUOTA_STEP
            && self
                .dir
                .space()
                .await
                .is_ok_and(|space| space.is_quota && space.used_bytes + end > space.total_bytes)
        {
            return Err(ErrorCode::ErrorQuota.into());
        }
        self.file.write_at(self.size, data).await?;
        self.size = end;
        Ok(())
    }

    /// Appends by reference.
    pub async fn append_range(&mut self, source: &File, range: Range<u64>) -> FsResult<()> {
        self.file.clone_range(self.size, source, range.clone()).await?;
        self.size += range.end - range.start;
        Ok(())
    }
}
