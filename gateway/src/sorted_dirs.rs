//! Sorted directory listings. The masters list in hash order, so a listing is read whole, sorted, and cached
//! until the directory changes.

use crate::files::found;
use dfs_client::v1::Kind;
use dfs_client::{Attr, ErrorCode, FsError, FsResult, Inode, TEMPORARY_PREFIX};
use futures::{StreamExt, TryStreamExt};
use lru::LruCache;
use parking_lot::Mutex;
use std::sync::Arc;

/// The most memory for one tenant's listings, and so for one listing. A name and a listing each cost
/// `OVERHEAD` more than their bytes.
const BYTES_MAX: usize = 128 << 20;
const OVERHEAD: usize = 32;
const DIRS_MAX: usize = 4096;
/// The requests in flight for the entries of one page.
pub const PARALLEL: usize = 256;

/// The files and directories of a directory, in byte order. A directory's name ends with a slash, as in an S3
/// key.
pub type Names = Arc<[Box<[u8]>]>;

struct Listing {
    /// The directory before it was read.
    attr: Attr,
    names: Names,
    bytes: usize,
}

/// Listings by inode number. The least recently used ones make room.
struct Cache {
    listings: LruCache<u64, Listing>,
    bytes: usize,
}

impl Cache {
    fn get(&mut self, attr: &Attr) -> Option<Names> {
        let listing = self.listings.get(&attr.ino)?;
        // The attributes of `.snapshots` do not show its changes.
        let is_current = listing.attr == *attr && dfs_client::InodeNo(attr.ino).is_live();
        is_current.then(|| Arc::clone(&listing.names))
    }

    fn insert(&mut self, listing: Listing) {
        self.bytes += listing.bytes;
        if let Some(replaced) = self.listings.put(listing.attr.ino, listing) {
            self.bytes -= replaced.bytes;
        }

        while self.is_overfull()
            && let Some((_, evicted)) = self.listings.pop_lru()
        {
            self.bytes -= evicted.bytes;
        }
    }

    fn is_overfull(&self) -> bool {
        self.bytes > BYTES_MAX || self.listings.len() > DIRS_MAX
    }
}

/// One tenant's listings.
pub struct SortedDirs(Mutex<Cache>);

impl SortedDirs {
    pub fn new() -> Self {
        Self(Mutex::new(Cache { listings: LruCache::unbounded(), bytes: 0 }))
    }

    pub async fn names(&self, dir: &Inode) -> FsResult<Names> {
        let attr = Attr { atime: None, ..*dir.attr() };
        if let Some(names) = self.0.lock().get(&attr) {
            return Ok(names);
        }

        let listing = read_sorted(dir, attr).await?;
        let names = Arc::clone(&listing.names);
        self.0.lock().insert(listing);
        Ok(names)
    }
}

/// Leaves out unfinished uploads, symlinks and special files.
async fn read_sorted(dir: &Inode, attr: Attr) -> FsResult<Listing> {
    let mut names = Vec::<Box<[u8]>>::new();
    let mut bytes = OVERHEAD;
    let mut cookie = Some(0);
    while let Some(after) = cookie {
        let page = dir.entries(after).await?;
        cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);

        for entry in page.entries.iter().filter(|entry| !entry.name.starts_with(TEMPORARY_PREFIX.as_bytes()))
        {
            match entry.kind() {
                Kind::File => names.push(entry.name[..].into()),
                Kind::Dir => names.push([&entry.name[..], b"/"].concat().into()),
                _ => {}
            }
            bytes += entry.name.len() + OVERHEAD;
        }
        if bytes > BYTES_MAX {
            return Err(FsError::new(ErrorCode::ErrorTooBig, "the directory has too many entries to sort"));
        }
    }

    names.sort_unstable();
    names.dedup();
    Ok(Listing { attr, names: names.into(), bytes })
}

pub fn without_slash(name: &[u8]) -> &[u8] {
    name.strip_suffix(b"/").unwrap_or(name)
}

/// The entry for a listed name, unless it has been removed or has changed its kind.
pub async fn child(dir: &Inode, name: &[u8]) -> FsResult<Option<Inode>> {
    Ok(found(dir.child(without_slash(name)).await)?
        .filter(|inode| if name.ends_with(b"/") { inode.is_dir() } else { inode.is_file() }))
}

/// The entries for listed names, with their names without a slash.
pub async fn children(dir: &Inode, names: Vec<Box<[u8]>>) -> FsResult<Vec<(Vec<u8>, Inode)>> {
    let lookups = futures::stream::iter(names).map(|name| async move {
        FsResult::Ok(child(dir, &name).await?.map(|inode| (without_slash(&name).to_vec(), inode)))
    });
    Ok(lookups.buffered(PARALLEL).try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(ino: u64) -> Attr {
        Attr { ino, ..Attr::default() }
    }

    fn cache_of(sizes: impl IntoIterator<Item = (u64, usize)>) -> Cache {
        let mut cache = SortedDirs::new().0.into_inner();
        for (ino, bytes) in sizes {
            cache.insert(Listing { attr: dir(ino), names: Names::default(), bytes });
        }
        cache
    }

    #[test]
    fn a_changed_directory_is_read_again() {
        let mut cache = cache_of([(1, 10), (1, 20)]);
        assert_eq!(cache.bytes, 20);
        assert!(cache.get(&dir(1)).is_some());
        assert!(cache.get(&Attr { version: 1, ..dir(1) }).is_none());
    }

    #[test]
    fn the_cache_is_bounded_in_bytes_and_in_listings() {
        let mut cache = cache_of([(1, 1), (2, BYTES_MAX - 1), (3, 1)]);
        assert_eq!([1, 2, 3].map(|ino| cache.get(&dir(ino)).is_some()), [false, true, true]);

        assert_eq!(cache_of((1..).map(|ino| (ino, 1)).take(DIRS_MAX + 1)).bytes, DIRS_MAX);
    }
}
