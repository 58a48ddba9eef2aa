//! Recent values of xattrs in the namespace `user`, and lists of names. Samba reads both for each file that
//! it lists, and the kernel caches neither. It does check the caller's permission before it asks.

use bytes::Bytes;
use dfs_client::internal::LeaseTerm;
use dfs_proto::posix::attr::POLICY_PREFIX;
use dfs_proto::v1::Attr;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;

const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");
const VALUE_BYTES_MAX: usize = 256;

/// Whether it is stored with the inode, and not computed by the masters.
pub fn is_plain(name: &[u8]) -> bool {
    name.strip_prefix(b"user.").is_some_and(|rest| !rest.is_empty()) && !name.starts_with(POLICY_PREFIX)
}

/// The masters may refuse a user whom the kernel admits, so each has its own entries.
#[derive(PartialEq, Eq, Hash)]
pub struct Key {
    pub ino: u64,
    pub uid: u32,
    /// None: the list of all names.
    pub name: Option<Bytes>,
}

/// Every change of an xattr raises the inode's version. A predicted version holds only under its lease.
#[derive(Clone, Copy, PartialEq)]
pub struct Validity {
    version: u64,
    changed: Option<dfs_proto::v1::Timestamp>,
    term: LeaseTerm,
}

impl Validity {
    pub fn new(attr: &Attr, term: LeaseTerm) -> Self {
        Self { version: attr.version, changed: attr.ctime, term }
    }
}

/// A leaf lock. A value of None stands for a missing xattr.
pub struct XattrCache(Mutex<LruCache<Key, (Validity, Option<Bytes>)>>);

impl XattrCache {
    pub fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(ENTRIES_MAX)))
    }

    pub fn get(&self, key: &Key, now: Validity) -> Option<Option<Bytes>> {
        self.0.lock().get(key).filter(|(then, _)| *then == now).map(|(_, value)| value.clone())
    }

    /// The copy keeps the cache from holding the buffer of a whole response.
    pub fn put(&self, key: Key, validity: Validity, value: Option<&[u8]>) {
        if value.is_none_or(|value| value.len() <= VALUE_BYTES_MAX) {
            self.0.lock().put(key, (validity, value.map(Bytes::copy_from_slice)));
        }
    }
}
