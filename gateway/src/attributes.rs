//! A cache of extended attributes. The client library asks the leader for each one, and every S3 request and
//! every listed file needs some.

use crate::files::{self, found};
use bytes::Bytes;
use dfs_client::{ErrorCode, FsResult, Inode};
use dfs_proto::tree::EDITS_XATTR;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::Arc;
use tokio::sync::OnceCell;

const ENTRIES: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// Longer values are read each time.
const VALUE_BYTES_MAX: usize = 1024;

/// Every change of an inode's data, attributes or permissions raises its version.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    ino: u64,
    version: u64,
    changed: (i64, u32),
    name: &'static [u8],
}

/// Concurrent requests wait for the same query.
type Entry = Arc<OnceCell<Option<Bytes>>>;

/// The cache of one user. Its lock is a leaf lock.
pub struct Attributes(Mutex<LruCache<Key, Entry>>);

impl Attributes {
    pub fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(LruCache::sparse(ENTRIES))))
    }

    /// An attribute in the namespace `user`. None also if the user may not read the inode, because a listing
    /// includes such files.
    pub async fn get(&self, inode: &Inode, name: &'static [u8]) -> FsResult<Option<Bytes>> {
        let attr = inode.attr();
        if attr.bare {
            return Ok(None);
        }

        let changed = attr.ctime.unwrap_or_default();
        let key =
            Key { ino: attr.ino, version: attr.version, changed: (changed.seconds, changed.nanos), name };
        let entry = Arc::clone(self.0.lock().get_or_insert(key, Entry::default));
        let value = match entry.get_or_try_init(|| read(inode, name)).await {
            Err(error) if error.code == ErrorCode::ErrorAccess => None,
            value => value?.clone(),
        };

        if value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            self.0.lock().pop(&key);
        }
        Ok(value)
    }

    /// The ETag of a file or directory that has no stored one.
    pub async fn etag(&self, inode: &Inode) -> FsResult<String> {
        let stored = if inode.is_file() { self.get(inode, EDITS_XATTR).await } else { Ok(None) };
        let edits = found(stored)?.flatten();
        Ok(files::etag(inode.attr(), edits.as_deref()))
    }
}

/// The copy keeps the cache from holding the buffer of a whole response.
async fn read(inode: &Inode, name: &[u8]) -> FsResult<Option<Bytes>> {
    Ok(inode.xattr(name).await?.map(|value| Bytes::copy_from_slice(&value)))
}
