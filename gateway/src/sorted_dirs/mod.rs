//! Sorted directory listings. The masters list in hash order, so a listing is read whole, sorted and cached.
//! When a large directory has changed, the leader says which names have.

pub mod natural;

use crate::files::{PART_PREFIX, found};
use dfs_client::v1::{Kind, NameChange};
use dfs_client::{Attr, ErrorCode, FsError, FsResult, Inode, InodeNo, TEMPORARY_PREFIX};
use futures::{StreamExt, TryStreamExt};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most memory for one tenant's listings, and so for one listing. A name and a listing each cost
/// `OVERHEAD` more than their bytes.
const BYTES_MAX: usize = 128 << 20;
const OVERHEAD: usize = 32;
const DIRS_MAX: usize = 4096;
/// A listing with fewer names is read again in one request.
const UPDATED_NAMES_MIN: usize = 256;
/// More changes than these are merged in one pass.
const SINGLE_CHANGES_MAX: usize = 32;
/// The requests in flight for the entries of one page.
pub const PARALLEL: usize = 256;

type Name = Box<[u8]>;

/// The files and directories of a directory, in byte order. A directory's name ends with a slash, as in an S3
/// key.
pub type Names = Arc<Vec<Name>>;

/// Which names a listing has. None has symlinks or special files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum View {
    /// No reserved names.
    Files,
    /// For an S3 version archive: only the files with reserved names, and each directory both with and without
    /// its slash, because it stands for both keys.
    Archive,
    /// As `Files`, with the console's unfinished uploads.
    Console,
}

impl View {
    fn names(self, name: &[u8], kind: Kind) -> impl Iterator<Item = Name> + use<> {
        let is_reserved = name.starts_with(TEMPORARY_PREFIX.as_bytes());
        let is_listed_dir = kind == Kind::Dir && !is_reserved;
        let is_listed_plain = match self {
            Self::Files => kind == Kind::File && !is_reserved,
            Self::Console => kind == Kind::File && (!is_reserved || name.starts_with(PART_PREFIX.as_bytes())),
            Self::Archive => is_listed_dir || (kind == Kind::File && is_reserved),
        };

        let plain = is_listed_plain.then(|| name.into());
        plain.into_iter().chain(is_listed_dir.then(|| [name, b"/"].concat().into()))
    }
}

fn cost(name: &[u8]) -> usize {
    name.len() + OVERHEAD
}

struct Listing {
    /// The directory before it was read.
    attr: Attr,
    names: Names,
    bytes: usize,
}

impl Listing {
    fn apply(&mut self, view: View, changes: &[NameChange]) {
        let mut is_listed = BTreeMap::new();
        for change in changes {
            let possible = view.names(&change.name, Kind::File).chain(view.names(&change.name, Kind::Dir));
            is_listed.extend(possible.map(|name| (name, false)));
            is_listed.extend(view.names(&change.name, change.kind()).map(|name| (name, true)));
        }
        is_listed.retain(|name, is_listed| self.names.binary_search(name).is_ok() != *is_listed);
        if is_listed.is_empty() {
            return;
        }

        for (name, is_added) in &is_listed {
            self.bytes = if *is_added { self.bytes + cost(name) } else { self.bytes - cost(name) };
        }
        toggle(Arc::make_mut(&mut self.names), is_listed);
    }
}

/// Adds (true) and removes (false) names.
fn toggle(names: &mut Vec<Name>, changes: BTreeMap<Name, bool>) {
    if changes.len() > SINGLE_CHANGES_MAX {
        names.retain(|name| !changes.contains_key(name));
        names.extend(changes.into_iter().filter_map(|(name, is_added)| is_added.then_some(name)));
        // This sort merges the two sorted runs in linear time.
        names.sort();
        return;
    }

    for name in changes.into_keys() {
        match names.binary_search(&name) {
            Ok(at) => drop(names.remove(at)),
            Err(at) => names.insert(at, name),
        }
    }
}

enum Cached {
    Current(Names),
    /// A large listing, of this version of the directory.
    Outdated(u64),
    Missing,
}

/// Listings by inode number. The least recently used ones make room.
struct Cache {
    listings: LruCache<(u64, View), Listing>,
    bytes: usize,
}

impl Cache {
    fn get(&mut self, attr: &Attr, view: View) -> Cached {
        // The attributes of `.snapshots` do not show its changes.
        match self.listings.get(&(attr.ino, view)).filter(|_| InodeNo(attr.ino).is_live()) {
            Some(listing) if listing.attr == *attr => Cached::Current(Arc::clone(&listing.names)),
            Some(listing) if listing.names.len() >= UPDATED_NAMES_MIN => {
                Cached::Outdated(listing.attr.version)
            }
            _ => Cached::Missing,
        }
    }

    fn insert(&mut self, view: View, listing: Listing) -> Names {
        let names = Arc::clone(&listing.names);
        self.bytes += listing.bytes;
        if let Some(replaced) = self.listings.put((listing.attr.ino, view), listing) {
            self.bytes -= replaced.bytes;
        }

        while self.is_overfull()
            && let Some((_, evicted)) = self.listings.pop_lru()
        {
            self.bytes -= evicted.bytes;
        }
        names
    }

    /// Applies the changes since a version. Other requests may have updated the listing meanwhile.
    fn update(&mut self, attr: &Attr, view: View, since: u64, changes: &[NameChange]) -> Option<Names> {
        let mut listing = self.listings.pop(&(attr.ino, view))?;
        self.bytes -= listing.bytes;
        if listing.attr.version < since {
            return None;
        }

        if listing.attr.version <= attr.version {
            listing.apply(view, changes);
            listing.attr = *attr;
        }
        Some(self.insert(view, listing))
    }

    fn is_overfull(&self) -> bool {
        self.bytes > BYTES_MAX || self.listings.len() > DIRS_MAX
    }
}

/// One tenant's listings.
pub struct SortedDirs {
    cache: Mutex<Cache>,
    pub natural: natural::Orders,
}

impl SortedDirs {
    pub fn new() -> Self {
        let cache = Mutex::new(Cache { listings: LruCache::unbounded(), bytes: 0 });
        Self { cache, natural: natural::Orders::default() }
    }

    /// Whether it has a listing of the directory, which may need an update.
    pub fn has_listing(&self, dir: &Inode, view: View) -> bool {
        !matches!(self.cache.lock().get(&Attr { atime: None, ..*dir.attr() }, view), Cached::Missing)
    }

    pub async fn names(&self, dir: &Inode) -> FsResult<Names> {
        self.view(dir, View::Files).await
    }

    pub async fn view(&self, dir: &Inode, view: View) -> FsResult<Names> {
        let attr = Attr { atime: None, ..*dir.attr() };
        let cached = self.cache.lock().get(&attr, view);
        match cached {
            Cached::Current(names) => return Ok(names),
            Cached::Missing => {}
            Cached::Outdated(since) => {
                let changes = dir.changes_since(since).await?;
                let updated =
                    changes.and_then(|changes| self.cache.lock().update(&attr, view, since, &changes));
                if let Some(names) = updated {
                    return Ok(names);
                }
            }
        }

        let listing = read_sorted(dir, attr, view).await?;
        Ok(self.cache.lock().insert(view, listing))
    }
}

async fn read_sorted(dir: &Inode, attr: Attr, view: View) -> FsResult<Listing> {
    let mut names = Vec::new();
    let mut bytes = OVERHEAD;
    let mut cookie = Some(0);
    while let Some(after) = cookie {
        let page = dir.entries(after).await?;
        cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);

        // The question makes the leader record the changes from now on.
        if after == 0 && page.entries.len() >= UPDATED_NAMES_MIN {
            dir.changes_since(attr.version).await?;
        }

        for name in page.entries.iter().flat_map(|entry| view.names(&entry.name, entry.kind())) {
            bytes += cost(&name);
            names.push(name);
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
    use proptest::prelude::*;

    fn dir(ino: u64) -> Attr {
        Attr { ino, ..Attr::default() }
    }

    fn cache_of(sizes: impl IntoIterator<Item = (u64, usize)>) -> Cache {
        let mut cache = SortedDirs::new().cache.into_inner();
        for (ino, bytes) in sizes {
            cache.insert(View::Files, Listing { attr: dir(ino), names: Names::default(), bytes });
        }
        cache
    }

    fn is_current(cache: &mut Cache, attr: &Attr) -> bool {
        matches!(cache.get(attr, View::Files), Cached::Current(_))
    }

    #[test]
    fn a_changed_directory_is_read_again() {
        let mut cache = cache_of([(1, 10), (1, 20)]);
        assert_eq!(cache.bytes, 20);
        assert!(is_current(&mut cache, &dir(1)));
        assert!(!is_current(&mut cache, &Attr { version: 1, ..dir(1) }));
    }

    #[test]
    fn the_cache_is_bounded_in_bytes_and_in_listings() {
        let mut cache = cache_of([(1, 1), (2, BYTES_MAX - 1), (3, 1)]);
        assert_eq!([1, 2, 3].map(|ino| is_current(&mut cache, &dir(ino))), [false, true, true]);

        assert_eq!(cache_of((1..).map(|ino| (ino, 1)).take(DIRS_MAX + 1)).bytes, DIRS_MAX);
    }

    #[test]
    fn changes_do_not_update_a_listing_that_is_older_than_they() {
        let later = Attr { version: 9, ..dir(1) };
        assert!(cache_of([(1, 1)]).update(&later, View::Files, 0, &[]).is_some());
        assert!(cache_of([(1, 1)]).update(&later, View::Files, 1, &[]).is_none());
    }

    fn any_changes() -> impl Strategy<Value = Vec<NameChange>> {
        let kinds = proptest::sample::select(vec![Kind::Unspecified, Kind::File, Kind::Dir, Kind::Symlink]);
        let change = (r"(\.dfs-upload)?[a0-][a-z]?", kinds).prop_map(|(name, kind)| NameChange {
            name: name.into(),
            kind: kind.into(),
            ino: 0,
        });
        proptest::collection::vec(change, 0..120)
    }

    proptest! {
        #[test]
        fn an_updated_listing_equals_a_new_one(first in any_changes(), second in any_changes()) {
            for view in [View::Files, View::Archive, View::Console] {
                let mut listing = Listing { attr: dir(1), names: Names::default(), bytes: 0 };
                listing.apply(view, &first);
                listing.apply(view, &second);

                let all = first.iter().chain(&second);
                let entries: BTreeMap<_, _> = all.map(|change| (&change.name, change.kind())).collect();
                let mut expected: Vec<_> = entries.iter().flat_map(|(name, kind)| view.names(name, *kind)).collect();
                expected.sort();
                prop_assert_eq!(listing.bytes, expected.iter().map(|name| cost(name)).sum::<usize>());
                prop_assert_eq!(&*listing.names, &expected);
            }
        }
    }
}
