//! File operations that the three protocols share.
//!
//! Every upload and copy fills a [`Draft`], and gives it a name only when it is complete and durable. A
//! reader therefore sees the old file or the new one, and an interrupted upload leaves nothing behind.

use crate::http::{self, Failure};
use bytes::Bytes;
use dfs_client::v1::SetAttr;
use dfs_client::{Attr, ErrorCode, File, FileSystem, FsError, FsResult, Inode, TEMPORARY_PREFIX};
use dfs_proto::monitor::alerts;
use futures::StreamExt;
use s3s::Body;
use s3s::crypto::{Checksum, Md5};
use std::io;
use std::ops::Range;

pub use dfs_client::tree::join;

pub const READ_STEP: usize = 1 << 20;
pub const FILE_MODE: u32 = 0o644;
pub const DIR_MODE: u32 = 0o755;
/// How the name of an unfinished upload of the console begins.
pub const PART_PREFIX: &str = ".dfs-upload-part-";

/// The client commits a write of this size in one piece.
const UNDIVIDED_BYTES_MAX: u64 = 16 << 10;

/// None if the path leads to nothing.
pub fn found<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    use ErrorCode::{ErrorNotDir, ErrorNotFound, ErrorStale};
    match result {
        Err(error) if matches!(error.code, ErrorNotFound | ErrorNotDir | ErrorStale) => Ok(None),
        result => result.map(Some),
    }
}

/// Whether another request may have come first, so that a new attempt can succeed.
pub fn is_lost_race(error: &FsError) -> bool {
    use ErrorCode::{ErrorConflict, ErrorExists, ErrorNotFound, ErrorStale};
    matches!(error.code, ErrorConflict | ErrorExists | ErrorNotFound | ErrorStale)
}

/// The directory and the last name of an absolute path. The root is its own directory.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let path = path.strip_suffix(b"/").unwrap_or(path);
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash.max(1)], &path[slash + 1..]),
        None => (b"/", path),
    }
}

pub fn parent(path: &[u8]) -> &[u8] {
    split(path).0
}

/// Whether a path is `top` or lies below it.
pub fn is_within(path: &[u8], top: &[u8]) -> bool {
    join(path, b"").starts_with(&join(top, b""))
}

/// Whether a path has a name that is kept for unfinished uploads. Listings hide those.
pub fn is_reserved(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name.starts_with(TEMPORARY_PREFIX.as_bytes()))
}

/// Refuses a directory that its snapshots keep from being removed. Those of alerts move to its parent.
pub async fn refuse_snapshots(dir: &Inode) -> FsResult<()> {
    if !dir.attr().has_snapshots {
        return Ok(());
    }

    let snapshots = dir.history().await?;
    let are_of_alerts = snapshots.iter().all(|(snapshot, _)| alerts::is_reserved(&snapshot.name));
    if are_of_alerts && !snapshots.is_empty() {
        return Ok(());
    }
    Err(FsError::new(ErrorCode::ErrorNotEmpty, "it has snapshots, which must be deleted first"))
}

/// Whether the user has the rights of the inode's owner.
pub fn owns(fs: &FileSystem, inode: &Inode) -> bool {
    [inode.attr().uid, 0].contains(&fs.cred().uid)
}

/// An ETag that changes with the content. Its suffix tells S3 clients that it is no MD5 of the data.
///
/// `backdated_edits` counts the changes that the size and the times do not show.
pub fn etag(attr: &Attr, backdated_edits: Option<&[u8]>) -> String {
    let born = attr.btime.unwrap_or_default();
    let modified = attr.mtime.unwrap_or_default();
    let mut state =
        format!("{}.{} {}.{} {}", born.seconds, born.nanos, modified.seconds, modified.nanos, attr.size);
    if let Some(count) = backdated_edits {
        state = format!("{state} {}", String::from_utf8_lossy(count));
    }
    hex::encode(Md5::checksum(state.as_bytes())) + "-1"
}

/// Creates a directory as `mkdir` does on a mount: with [`DIR_MODE`], unless a default ACL applies.
pub async fn make_dir(fs: &FileSystem, path: &[u8]) -> FsResult<Inode> {
    let (dir, name) = split(path);
    if name.is_empty() {
        return Err(ErrorCode::ErrorExists.into());
    }
    fs.inode(join(dir, b"")).await?.make_dir(name, !DIR_MODE & 0o777).await
}

/// Creates a directory and those above it. Returns the new ones.
pub async fn make_dirs(fs: &FileSystem, mut dir: &[u8]) -> FsResult<Vec<Inode>> {
    let mut missing = Vec::new();
    let mut created = Vec::new();
    while dir != b"/" && found(fs.stat(dir).await)?.is_none() {
        missing.push(dir);
        dir = parent(dir);
    }
    for dir in missing.into_iter().rev() {
        match make_dir(fs, dir).await {
            Err(error) if error.code == ErrorCode::ErrorExists => {}
            made => created.push(made?),
        }
    }
    Ok(created)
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

/// A body that reads the file as the client takes it. The status has been sent by then, so an error closes
/// the connection, and the client sees a body that is too short.
pub fn download(file: File, range: Range<u64>) -> Body {
    file.will_read(range.clone());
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

/// A file that is being filled and has no name yet.
pub struct Draft {
    pub file: File,
    pub size: u64,
    writes: u64,
}

impl Draft {
    pub async fn new(dir: &Inode) -> FsResult<Self> {
        Ok(Self { file: dir.create_unnamed(FILE_MODE).await?, size: 0, writes: 0 })
    }

    pub async fn append(&mut self, data: &[u8]) -> FsResult<()> {
        self.file.write_at(self.size, data).await?;
        self.size += data.len() as u64;
        self.writes += u64::from(!data.is_empty());
        Ok(())
    }

    /// A write-back error is reported once. It must not look like a lost race, because the next attempt would
    /// then publish the draft without its data.
    pub async fn sync(&self) -> FsResult<()> {
        self.file.sync().await.map_err(|error| {
            if is_lost_race(&error) { FsError::new(ErrorCode::ErrorIo, error.to_string()) } else { error }
        })
    }

    /// Sets the modification time of the complete draft, for a record that follows.
    ///
    /// Data that is committed out of order looks like a backdated edit, which would void that record. So only
    /// a single small write may still be in flight afterwards.
    pub async fn stamp(&self, mtime: dfs_client::v1::Timestamp) -> FsResult<Attr> {
        let attr = self.file.inode().await?.set(SetAttr { mtime: Some(mtime), ..SetAttr::default() }).await?;
        if self.writes > 1 || self.size > UNDIVIDED_BYTES_MAX {
            self.sync().await?;
        }
        Ok(attr)
    }

    /// `observe` sees each piece.
    pub async fn append_body(
        &mut self,
        mut body: Body,
        mut observe: impl FnMut(&[u8]),
    ) -> Result<(), Failure> {
        while let Some(piece) = body.next().await {
            let piece = piece.map_err(|cause| Failure::UploadInterrupted(Some(cause)))?;
            observe(&piece);
            self.append(&piece).await?;
        }
        Ok(())
    }

    /// Appends a copy, which is stored as all new data is.
    pub async fn append_copy(&mut self, source: &File, range: Range<u64>) -> FsResult<()> {
        for offset in range.clone().step_by(READ_STEP) {
            let len = (range.end - offset).min(READ_STEP as u64);
            self.append(&read_exact(source, offset, len as usize).await?).await?;
        }
        Ok(())
    }

    /// Appends by reference: both files then share the chunks, and no data passes through the gateway.
    pub async fn append_range(&mut self, source: &File, range: Range<u64>) -> FsResult<()> {
        match self.file.clone_range(self.size, source, range.clone()).await {
            // The source's chunks have too few replicas at the moment.
            Err(error) if error.code == ErrorCode::ErrorNotSupported => {
                return self.append_copy(source, range).await;
            }
            cloned => cloned?,
        }
        self.size += range.end - range.start;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::Timestamp;

    #[test]
    fn paths_split_at_their_last_name() {
        for (path, dir, name) in [("/a/b", "/a", "b"), ("/a/b/", "/a", "b"), ("/a", "/", "a"), ("/", "/", "")]
        {
            assert_eq!(split(path.as_bytes()), (dir.as_bytes(), name.as_bytes()));
        }
    }

    #[test]
    fn paths_are_compared_by_whole_names() {
        assert!(is_within(b"/a", b"/a/"));
        assert!(is_within(b"/a/b", b"/"));
        assert!(!is_within(b"/ab", b"/a"));
        assert!(!is_within(b"/a", b"/a/b"));

        assert!(is_reserved(b"/a/.dfs-uploads-0/b"));
        assert!(!is_reserved(b"/a.dfs-uploads-0"));
    }

    #[test]
    fn a_failed_lookup_is_not_a_missing_file() {
        assert_eq!(found::<()>(Err(ErrorCode::ErrorNotDir.into())), Ok(None));
        for code in [ErrorCode::ErrorAccess, ErrorCode::ErrorTimedOut, ErrorCode::ErrorIo] {
            assert!(found::<()>(Err(code.into())).is_err());
        }
    }

    #[test]
    fn an_etag_follows_the_content_alone() {
        let old = Attr::default();
        assert_ne!(etag(&old, Some(b"1")), etag(&old, None));

        let etag = |attr: &Attr| etag(attr, None);
        let later = Some(Timestamp { seconds: 0, nanos: 1 });
        for changed in [Attr { size: 1, ..old }, Attr { mtime: later, ..old }, Attr { btime: later, ..old }] {
            assert_ne!(etag(&changed), etag(&old));
        }
        assert_eq!(etag(&Attr { mode: 0o600, ctime: later, atime: later, ..old }), etag(&old));
    }
}
