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

pub struct SortedDirs(Mutex<(LruCache<u64, Listing>, usize)>);

impl SortedDirs {
    pub fn new() -> Self {
        Self(Mutex::new((LruCache::unbounded(), 0)))
    }

    pub async fn names(&self, dir: &Inode) -> FsResult<Names> {
        let attr = Attr { atime: None, ..*dir.attr() };
        // The attributes of `.snapshots` do not show its changes.
        if let Some(cached) = self
            .0
            .lock()
            .0
            .get(&attr.ino)
            .filter(|cached| cached.attr == attr && dfs_client::InodeNo(attr.ino).is_live())
        {
            return Ok(Arc::clone(&cached.names));
        }

        let mut names = Vec::<Box<[u8]>>::new();
        let mut bytes = OVERHEAD;
        let mut cookie = Some(0);
        while let Some(after) = cookie {
            let page = dir.entries(after).await?;
            cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
            for entry in
                page.entries.iter().filter(|entry| !entry.name.starts_with(TEMPORARY_PREFIX.as_bytes()))
            {
                match entry.kind() {
                    Kind::File => names.push(entry.name[..].into()),
                    Kind::Dir => names.push([&entry.name[..], b"/"].concat().into()),
                    _ => {}
                }
                bytes += entry.name.len() + OVERHEAD;
            }

            if bytes > BYTES_MAX {
                return Err(FsError::new(
                    ErrorCode::ErrorTooBig,
                    "the directory has too many entries to sort",
                ));
            }
        }

        names.sort_unstable();
        names.dedup();
        let names = Names::from(names);
        let mut guard = self.0.lock();
        let (cache, total) = &mut *guard;
        *total = *total + bytes
            - cache
                .put(attr.ino, Listing { attr, names: Arc::clone(&names), bytes })
                .map_or(0, |old| old.bytes);

        while (*total > BYTES_MAX || cache.len() > DIRS_MAX)
            && let Some((_, old)) = cache.pop_lru()
        {
            *total -= old.bytes;
        }
        Ok(names)
    }
}

pub fn bare(name: &[u8]) -> &[u8] {
    name.strip_suffix(b"/").unwrap_or(name)
}

/// The entry for a listed name, unless it has been removed or has changed its kind.
pub async fn child(dir: &Inode, name: &[u8]) -> FsResult<Option<Inode>> {
    Ok(found(dir.child(bare(name)).await)?
        .filter(|inode| if name.ends_with(b"/") { inode.is_dir() } else { inode.is_file() }))
}

/// The entries for listed names, with their names without a slash.
pub async fn children(dir: &Inode, names: Vec<Box<[u8]>>) -> FsResult<Vec<(Vec<u8>, Inode)>> {
    let lookups = futures::stream::iter(names).map(|name| async move {
        FsResult::Ok(child(dir, &name).await?.map(|inode| (bare(&name).to_vec(), inode)))
    });
    Ok(lookups.buffered(PARALLEL).try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
}
