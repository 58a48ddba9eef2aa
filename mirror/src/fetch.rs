//! Fetches the data of a page from the source. What a snapshot of the target has at the same place is
//! compared by digest first, so defragmented or rewritten data does not cross the link again.

use crate::apply::{Content, Piece, Update};
use crate::error::{Error, Result};
use crate::link::{Link, PIECE};
use crate::missing::MissingFile;
use crate::site::{ROOT, Site};
use bytes::Bytes;
use dfs_client::OpenFile;
use dfs_proto::v1::{Attr, ErrorCode, Kind, SnapshotChange};
use dfs_proto::{FsError, FsResult};
use futures::future::try_join_all;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The files of the source that are open at a time.
pub const OPEN_FILES_MAX: usize = 1024;
/// A shorter changed range is not worth a comparison.
const COMPARED_MIN: u64 = 32 << 10;
/// The target's own data only saves a transfer, so it is not waited for.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The changed ranges that are no holes.
pub fn data_ranges(change: &SnapshotChange) -> impl Iterator<Item = Range<u64>> {
    let ranges = change.contents.iter().flat_map(|contents| &contents.ranges);
    ranges.filter(|range| !range.is_hole).map(|range| range.start..range.end)
}

/// The data ranges of a change, cut into requests.
pub fn requests(change: &SnapshotChange) -> Vec<Range<u64>> {
    let cut = data_ranges(change).flat_map(|range| {
        let blocks = range.start / PIECE..range.end.div_ceil(PIECE);
        blocks.map(move |block| range.start.max(block * PIECE)..range.end.min((block + 1) * PIECE))
    });
    cut.collect()
}

pub enum ReadError {
    /// The masters answer, but no daemon has the data at this offset.
    Unreadable(u64, FsError),
    Cluster(FsError),
}

/// Reads a whole range of a file in a snapshot.
pub async fn read(site: &Site, file: &OpenFile, range: &Range<u64>) -> Result<Bytes, ReadError> {
    let length = (range.end - range.start) as usize;
    let mut result = site.client.read(file, range.start, length).await;
    if result.as_ref().is_err_and(|error| error.code == ErrorCode::ErrorIo) {
        // This waits out a lost link, and fails if the snapshot is gone.
        site.client.access(&ROOT, file.ino, 0).await.map_err(ReadError::Cluster)?;
        result = site.client.read(file, range.start, length).await;
    }

    match result {
        Ok(bytes) if bytes.len() == length => Ok(bytes),
        Ok(_) => {
            Err(ReadError::Cluster(FsError::new(ErrorCode::ErrorStale, "a file is shorter than listed")))
        }
        Err(error) if error.code == ErrorCode::ErrorIo => Err(ReadError::Unreadable(range.start, error)),
        Err(error) => Err(ReadError::Cluster(error)),
    }
}

pub struct Fetcher<'f> {
    pub source: &'f Site,
    pub target: &'f Site,
    pub link: &'f Link,
    /// The roots of the target's snapshots that may have a file's data. A base comes first.
    pub earlier: Vec<Attr>,
    /// There is no base, so most data is expected to be equal.
    pub compares_all: bool,
    pub is_encrypted: Cell<bool>,
    /// The files whose further data is not fetched.
    pub failed: RefCell<BTreeSet<u64>>,
    /// One queue for all pages, so that no file of the oldest page waits behind later pages.
    pub open_files: Semaphore,
}

impl Fetcher<'_> {
    pub async fn page(&self, changes: Vec<SnapshotChange>) -> Result<(Vec<Update>, Vec<MissingFile>)> {
        if self.compares_all
            && let Some(root) = self.earlier.first()
        {
            self.target.cache_directories(*root, &changes).await?;
        }

        let fetched = try_join_all(changes.into_iter().map(|change| self.change(change))).await?;
        let (updates, missing): (_, Vec<_>) = fetched.into_iter().unzip();
        Ok((updates, missing.into_iter().flatten().collect()))
    }

    async fn change(&self, change: SnapshotChange) -> Result<(Update, Option<MissingFile>)> {
        let requests = requests(&change);
        if requests.is_empty() {
            return Ok((Update { change, pieces: Vec::new() }, None));
        }

        let _open = self.open_files.acquire().await;
        let missing = match Box::pin(self.pieces(&change, requests)).await? {
            Ok(pieces) => return Ok((Update { change, pieces }, None)),
            Err(missing) => missing,
        };
        self.failed.borrow_mut().insert(change.ino);
        Ok((
            Update { change: SnapshotChange { contents: None, ..change }, pieces: Vec::new() },
            Some(missing),
        ))
    }

    async fn pieces(
        &self,
        change: &SnapshotChange,
        requests: Vec<Range<u64>>,
    ) -> Result<Result<Vec<Piece>, MissingFile>> {
        if self.failed.borrow().contains(&change.ino) {
            return Ok(Err(MissingFile::new(change, requests[0].start, &ErrorCode::ErrorIo.into())));
        }

        let is_compared = requests.iter().any(|range| self.is_compared(range));
        let earlier = if is_compared { self.earlier_file(change, requests[0].start).await? } else { None };
        let fetch = async |local: Option<&OpenFile>| {
            let all = async |remote: &OpenFile| {
                try_join_all(requests.into_iter().map(|range| self.piece(remote, local, range))).await
            };
            self.source.with_file(change.attr.unwrap_or_default().ino, all).await
        };

        let fetched = match earlier {
            Some(earlier) => {
                self.target.with_file(earlier.ino, async |local| fetch(Some(local)).await).await?
            }
            None => fetch(None).await,
        };
        outcome(change, fetched)
    }

    fn is_compared(&self, range: &Range<u64>) -> bool {
        self.compares_all || (range.end - range.start >= COMPARED_MIN && !self.is_encrypted.get())
    }

    async fn earlier_file(&self, change: &SnapshotChange, offset: u64) -> FsResult<Option<Attr>> {
        for root in &self.earlier {
            let found = self.target.find(*root, change.other_path.as_ref().unwrap_or(&change.path)).await?;
            if let Some(file) = found.filter(|file| file.kind() == Kind::File && file.size > offset) {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    async fn piece(
        &self,
        remote: &OpenFile,
        local: Option<&OpenFile>,
        range: Range<u64>,
    ) -> Result<Piece, ReadError> {
        let mut present = None;
        if let Some(local) = local.filter(|_| self.is_compared(&range))
            && let Ok(Ok(bytes)) = tokio::time::timeout(LOCAL_TIMEOUT, read(self.target, local, &range)).await
        {
            let _request = self.link.request(0).await;
            match self.source.client.has_bytes(remote, range.start, &bytes).await {
                Ok(Some(true)) => return Ok(Piece { range, content: Content::CloneOf(local.ino) }),
                Ok(None) => self.is_encrypted.set(true),
                // The read reports an error that lasts.
                Ok(Some(false)) | Err(_) => {}
            }
            present = Some((local.ino, bytes));
        }

        let _request = self.link.request(range.end - range.start).await;
        let bytes = read(self.source, remote, &range).await?;
        let equal = present.filter(|(_, present)| *present == bytes);
        Ok(Piece { range, content: equal.map_or(Content::Bytes(bytes), |(ino, _)| Content::CloneOf(ino)) })
    }

    /// Tries the place at which a file was unreadable, before the rest of it is sent again.
    pub async fn probe(&self, change: &SnapshotChange, offset: u64) -> Result<Option<MissingFile>> {
        let attr = change.attr.unwrap_or_default();
        let range = offset.min(attr.size)..attr.size.min(offset.saturating_add(PIECE));
        let fetched = self.source.with_file(attr.ino, async |file| self.piece(file, None, range).await).await;
        Ok(outcome(change, fetched)?.err())
    }
}

fn outcome<T>(
    change: &SnapshotChange,
    fetched: FsResult<Result<T, ReadError>>,
) -> Result<Result<T, MissingFile>> {
    match fetched {
        Ok(Ok(data)) => Ok(Ok(data)),
        Ok(Err(ReadError::Unreadable(offset, error))) => Ok(Err(MissingFile::new(change, offset, &error))),
        Ok(Err(ReadError::Cluster(error))) | Err(error) => Err(Error::Source(error)),
    }
}
