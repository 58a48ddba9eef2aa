//! The entries that one row of the trash stands for.
//!
//! A removed folder's row stands for the earlier entries below its path, except for those that have rows of
//! their own, and what those stand for. Such a row is a file that was deleted before the folder, or an earlier
//! folder of the same name.

use crate::files::parent;
use crate::http::Failure;
use bytes::Bytes;
use dfs_client::history::TrashListing;
use dfs_client::v1::TrashEntry;
use dfs_client::{FileSystem, FsResult};
use hyper::StatusCode;
use std::collections::BTreeSet;

/// How many entries are read at a time.
pub const BATCH: usize = 1000;
/// The responses of the leader that have about as many.
const BATCH_PAGES: usize = 4;

pub fn number_of(entry: &TrashEntry) -> u64 {
    entry.key.unwrap_or_default().number
}

pub async fn find_entry(fs: &FileSystem, path: &[u8], id: Option<u64>) -> Result<TrashEntry, Failure> {
    let id = id.ok_or_else(|| Failure::bad_request("tree: expected the id of an entry"))?;
    let mut listing = fs.list_trash(path).after(id.saturating_sub(1)).before(id.saturating_add(1));

    let entry = listing.read(1).await?.pop().filter(|entry| entry.path == path);
    entry.ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "This is not in your trash any more."))
}

/// Reads what is below an entry, the newest first.
pub struct RemovedTree<'f> {
    fs: &'f FileSystem,
    path: Bytes,
    listing: TrashListing,
    apart: Apart,
}

impl<'f> RemovedTree<'f> {
    /// After a start at `before`, only the entries directly in the folder are exact.
    pub fn new(fs: &'f FileSystem, top: &TrashEntry, before: Option<u64>) -> Self {
        let before = number_of(top).min(before.unwrap_or(u64::MAX));
        let listing = fs.list_trash(&top.path).newest_first().before(before);
        Self { fs, path: top.path.clone(), listing, apart: Apart::default() }
    }

    /// Some more entries, or maybe none. None: there are no more.
    pub async fn next(&mut self) -> FsResult<Option<Vec<TrashEntry>>> {
        if self.unread_before().is_none() {
            return Ok(None);
        }

        let mut batch = self.listing.read_pages(BATCH_PAGES).await?;
        let Some(newest) = batch.first().map(number_of) else { return Ok(Some(batch)) };
        let oldest = batch.last().map_or(newest, number_of);
        let same_range = self.fs.list_trash(&self.path).after(oldest.saturating_sub(1)).before(newest + 1);
        let rows: BTreeSet<_> =
            same_range.trees(true).read(batch.len()).await?.iter().map(number_of).collect();

        batch.retain(|entry| self.apart.admits(&entry.path, rows.contains(&number_of(entry))));
        Ok(Some(batch))
    }

    /// Where a later page starts. None: all has been read, or an earlier folder of the same name has been
    /// reached.
    pub fn unread_before(&self) -> Option<u64> {
        if self.apart.0.contains(&self.path) { None } else { self.listing.unread_before() }
    }
}

/// The paths of the other rows so far.
#[derive(Default)]
struct Apart(BTreeSet<Bytes>);

impl Apart {
    /// Whether an entry, which is older than all before it, belongs to no other row.
    fn admits(&mut self, path: &Bytes, is_row: bool) -> bool {
        if is_row {
            self.0.insert(path.clone());
            return false;
        }

        let mut above = &path[..];
        while above.len() > 1 {
            above = parent(above);
            if self.0.contains(above) {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_row_takes_only_what_is_older_and_below_it() {
        let mut apart = Apart::default();
        for (path, is_row, is_admitted) in [
            ("/d/s", false, true),
            ("/d/s/new", false, true),
            ("/d/s", true, false),
            ("/d/s/deep/old", false, false),
            ("/d/s2", false, true),
            ("/d", true, false),
            ("/d/a", false, false),
        ] {
            assert_eq!(apart.admits(&path.into(), is_row), is_admitted, "{path}");
        }
    }
}
