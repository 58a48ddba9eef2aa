//! The stored ETags of recently listed files. Each costs a query, so a listing fetches those of its next page
//! in advance.

use crate::files::found;
use crate::s3::object::Object;
use crate::s3::record::{Content, Record};
use crate::sorted_dirs::{self, Names};
use dfs_client::{FsResult, Inode};
use futures::future::join_all;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OnceCell, Semaphore};

const ENTRIES: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");
const PREFETCHES_MAX: usize = 2;

/// A page that overtakes the prefetch waits for the same query.
type Entry = Arc<OnceCell<Option<String>>>;

/// One tenant's cache.
pub struct ListedEtags {
    /// By inode and version, which every change of the data, the record or the permissions raises. A leaf
    /// lock.
    entries: Mutex<LruCache<(u64, u64), Entry>>,
    prefetches: Semaphore,
}

impl ListedEtags {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            entries: Mutex::new(LruCache::new(ENTRIES)),
            prefetches: Semaphore::new(PREFETCHES_MAX),
        })
    }

    /// A file as a listing shows it: its record has only the ETag.
    pub(super) async fn object(&self, inode: Inode) -> FsResult<Object> {
        // A bare file has no extended attributes, which saves the query.
        let etag = if inode.attr().bare { None } else { self.stored_etag(&inode).await? };
        let content = etag.map(|etag| Content { etag, ..Content::default() });
        Ok(Object { inode, record: Record { content, ..Record::default() } })
    }

    async fn stored_etag(&self, inode: &Inode) -> FsResult<Option<String>> {
        let key = (inode.attr().ino, inode.attr().version);
        let entry = Arc::clone(self.entries.lock().get_or_insert(key, Entry::default));

        let load =
            async || Record::load(inode).await.map(|record| record.content.map(|content| content.etag));
        // A file that is being replaced loses its record, but its key must stay in the listing.
        Ok(found(entry.get_or_try_init(load).await)?.cloned().flatten())
    }

    /// Loads the entries for a range of a directory's names in the background. The page that needs one
    /// reports its error.
    pub(super) fn prefetch(self: &Arc<Self>, dir: Arc<Inode>, names: Names, range: Range<usize>) {
        let cache = Arc::clone(self);
        tokio::spawn(async move {
            let Ok(_running) = cache.prefetches.try_acquire() else { return };
            let cache = &cache;
            let dir = &dir;
            let names = &names;
            join_all(range.map(|index| async move {
                let name = names.get(index).filter(|name| !name.ends_with(b"/"))?;
                cache.object(sorted_dirs::child(dir, name).await.ok()??).await.ok().map(drop)
            }))
            .await;
        });
    }
}
