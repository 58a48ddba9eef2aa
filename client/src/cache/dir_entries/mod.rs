//! Directory entry cache, for directories that no other client is changing.
//!
//! It holds a prefix of each directory, up to a cookie, in the master's listing order. The prefix is complete
//! if this client created the directory or listed it to the end. A complete directory is listed without a
//! query and also answers negative lookups, which matters because a program that fills a directory looks up
//! each name first.
//!
//! The directory's version validates the entries. If a mutation by this client raised the version by exactly
//! one, no other client changed the directory in between.

mod updates;

use crate::leases::LeaseTerm;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::limits::NAME_MAX;
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::{Attr, DirEntry, DirPage, Kind};
use lru::LruCache;
use std::collections::BTreeMap;
pub use updates::Origin;

/// Limit on the entries of all directories; each directory counts as one more. Eviction is LRU, by directory.
/// At about 130 bytes per entry this is 68 MB.
const ENTRIES_MAX: usize = 524_288;
/// Limit on the entries of one directory. Beyond it, the master lists the rest and looks up each new name.
pub const ENTRIES_OF_ONE_MAX: usize = 262_144;
/// The client fetches at most this many names of a directory in order to cache it completely.
pub const ENTRIES_LEARNED_MAX: usize = 65_536;
/// How many recently used directories are searched for an inode.
const LATELY: usize = 32;
/// Nothing follows this cookie.
const END: u64 = u64::MAX;

/// The inode that a name refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryTarget {
    ino: InodeNo,
    kind: Kind,
}

impl From<&Attr> for EntryTarget {
    fn from(attr: &Attr) -> Self {
        Self { ino: InodeNo(attr.ino), kind: attr.kind() }
    }
}

struct Directory {
    version: u64,
    term: LeaseTerm,
    /// The entries are complete up to this cookie. Later ones are correct, but some may be missing.
    upto: u64,
    entries: BTreeMap<(u64, Bytes), EntryTarget>,
    upkeep: updates::Upkeep,
}

impl Directory {
    fn new(version: u64, term: LeaseTerm) -> Self {
        Self { version, term, upto: 0, entries: BTreeMap::new(), upkeep: updates::Upkeep::default() }
    }

    /// The entries from a cookie on.
    fn from(&self, cookie: u64) -> impl Iterator<Item = (&(u64, Bytes), &EntryTarget)> {
        self.entries.range((cookie, Bytes::new())..)
    }

    fn key(&self, cookie: u64, name: &[u8]) -> Option<&(u64, Bytes)> {
        let mut same = self.from(cookie).map(|(key, _)| key).take_while(|key| key.0 == cookie);
        same.find(|key| key.1 == name)
    }

    /// Whether it is complete, has at most `max` entries, and each has a cookie of its own.
    fn is_one_page(&self, max: usize) -> bool {
        let cookies = self.entries.keys().map(|(cookie, _)| cookie);
        self.upto == END && self.entries.len() <= max && cookies.is_sorted_by(|one, next| one < next)
    }

    /// The number of entries, plus one for the directory.
    fn weight(&self) -> usize {
        self.entries.len() + 1
    }
}

/// The cached entries of the most recently used directories.
pub struct DirEntries {
    /// The cluster's cookie hash key. Without it, only listings that fit in one page are served from here,
    /// in another order than the master's.
    pub hash_key: Option<[u8; 16]>,
    dirs: LruCache<InodeNo, Directory>,
    weight: usize,
}

impl DirEntries {
    #[must_use]
    pub fn new(hash_key: Option<[u8; 16]>) -> Self {
        Self { hash_key, dirs: LruCache::unbounded(), weight: 0 }
    }

    pub fn cookie(&self, name: &[u8]) -> u64 {
        self.hash_key.map_or_else(|| dir_cookie::local(name), |key| dir_cookie::of_name(&key, name))
    }

    /// Records an empty directory that this client created.
    pub fn created(&mut self, dir: InodeNo, version: u64, term: LeaseTerm) {
        self.listed(dir, (version, term), 0, &DirPage { entries: Vec::new(), end: true });
    }

    /// Caches the page that follows the cookie `after` in this version of the directory.
    pub fn listed(&mut self, dir: InodeNo, (version, term): (u64, LeaseTerm), after: u64, page: &DirPage) {
        if self.dirs.peek(&dir).is_some_and(|known| (known.version, known.term) != (version, term)) {
            self.forget(dir);
        }

        let (upto, len) = self.dirs.peek(&dir).map_or((0, 0), |known| (known.upto, known.entries.len()));
        if after > upto || len >= ENTRIES_OF_ONE_MAX {
            return;
        }

        let cookies: Vec<u64> = page.entries.iter().map(|entry| self.cookie(&entry.name)).collect();
        let known = self.dirs.get_or_insert_mut(dir, || {
            self.weight += 1;
            Directory::new(version, term)
        });
        let last = page.entries.last().map_or(after, |entry| entry.cookie);
        known.upto = known.upto.max(if page.end { END } else { last });

        for (entry, cookie) in page.entries.iter().zip(cookies) {
            let named = EntryTarget { ino: InodeNo(entry.ino), kind: entry.kind() };
            // Copy the name, so that one surviving entry does not pin the whole page in memory.
            let before = known.entries.insert((cookie, Bytes::copy_from_slice(&entry.name)), named);
            self.weight += usize::from(before.is_none());
        }
        self.evict();
    }

    fn evict(&mut self) {
        while self.weight > ENTRIES_MAX
            && let Some((_, oldest)) = self.dirs.pop_lru()
        {
            self.weight -= oldest.weight();
        }
    }

    /// The cookie after which a directory's entries are not cached. None: all of them are cached.
    #[must_use]
    pub fn unknown_after(&self, dir: InodeNo, term: LeaseTerm) -> Option<u64> {
        let known = self.dirs.peek(&dir).filter(|known| known.term == term);
        known.map_or(Some(0), |known| (known.upto != END).then_some(known.upto))
    }

    /// Applies this client's removal or creation of a name, or both. `version`: the directory's new version.
    pub fn changed(
        &mut self,
        dir: InodeNo,
        removed: Option<&[u8]>,
        created: Option<(&Bytes, EntryTarget)>,
        version: u64,
    ) {
        let removed = removed.map(|name| (self.cookie(name), name));
        let created = created.map(|(name, named)| ((self.cookie(name), name.clone()), named));
        let Some(known) = self.dirs.get_mut(&dir) else { return };
        if known.entries.len() >= ENTRIES_OF_ONE_MAX {
            return self.forget(dir);
        }
        if version != known.version + 1 {
            return self.invalidate(dir);
        }

        known.version = version;
        let before = known.weight();
        if let Some(key) = removed.and_then(|(cookie, name)| known.key(cookie, name).cloned()) {
            known.entries.remove(&key);
        }
        known.entries.extend(created);
        self.weight = self.weight - before + known.weight();
        self.evict();
    }

    /// This client has changed a directory's own attributes, but no entry. `version`: its new version.
    pub fn attrs_changed(&mut self, dir: InodeNo, version: u64) {
        if let Some(known) = self.dirs.peek_mut(&dir).filter(|known| known.version + 1 == version) {
            known.version = version;
        }
    }

    /// Applies a removal or a link that the master has made for this client in a lease term.
    pub fn changed_in(
        &mut self,
        dir: InodeNo,
        removed: Option<&[u8]>,
        created: Option<(&Bytes, EntryTarget)>,
        term: Option<LeaseTerm>,
    ) {
        match self.dirs.peek(&dir).filter(|known| Some(known.term) == term) {
            Some(known) => self.changed(dir, removed, created, known.version + 1),
            None => self.invalidate(dir),
        }
    }

    /// Drops a directory's cached entries.
    pub fn forget(&mut self, dir: InodeNo) {
        self.weight -= self.dirs.pop(&dir).map_or(0, |known| known.weight());
    }

    /// What a name refers to (`None`: it does not exist), and the lease term in which that is valid. The master
    /// must reject overlong names, and must resolve `.` and `..`, which no listing holds. A caller that starts
    /// from a directory's file handle looks up `..`.
    #[must_use]
    pub fn find(&mut self, dir: InodeNo, name: &[u8]) -> Option<(Option<InodeNo>, LeaseTerm)> {
        if name.len() > NAME_MAX || matches!(name, b"." | b"..") {
            return None;
        }
        let cookie = self.cookie(name);
        let known = self.dirs.get_mut(&dir)?;
        known.upkeep.is_used = true;

        match known.key(cookie, name) {
            // Otherwise the name cache has the names whose attributes were fetched.
            Some(key) => known.upkeep.is_updated.then(|| (Some(known.entries[key].ino), known.term)),
            None => (known.upto == END).then_some((None, known.term)),
        }
    }

    #[cfg(test)]
    fn lacks(&mut self, dir: InodeNo, name: &[u8]) -> Option<LeaseTerm> {
        self.find(dir, name).and_then(|(ino, term)| ino.is_none().then_some(term))
    }

    /// A recently used directory that has an entry for this inode.
    #[must_use]
    pub fn home_of(&self, ino: InodeNo) -> Option<InodeNo> {
        let dirs = self.dirs.iter().take(LATELY);
        let mut all = dirs.flat_map(|(home, dir)| dir.entries.values().map(|named| (*home, named.ino)));
        all.by_ref().take(ENTRIES_LEARNED_MAX).find(|(_, found)| *found == ino).map(|(home, _)| home)
    }

    /// The entries that follow a cookie, in the master's order and without attributes, and the lease term in
    /// which they are valid. Returns at most `max`, except that entries with the same cookie are never split.
    #[must_use]
    pub fn page(&mut self, dir: InodeNo, after: u64, max: usize) -> Option<(DirPage, LeaseTerm)> {
        let known = self.dirs.get(&dir).filter(|known| after < known.upto)?;
        let continues_locally = after == 0 || dir_cookie::is_local(after);
        if self.hash_key.is_none() && !(continues_locally && known.is_one_page(max)) {
            return None;
        }

        let buffer = Vec::with_capacity(max.min(known.entries.len()));
        let mut page = DirPage { entries: buffer, end: known.upto == END };
        for ((cookie, name), named) in
            known.from(after + 1).take_while(|((cookie, _), _)| *cookie <= known.upto)
        {
            if page.entries.len() >= max && page.entries.last().is_some_and(|last| last.cookie != *cookie) {
                page.end = false;
                break;
            }
            let ino = named.ino.get();
            let kind = named.kind.into();
            page.entries.push(DirEntry { name: name.clone(), ino, kind, cookie: *cookie, attr: None });
        }

        (page.end || !page.entries.is_empty()).then_some((page, known.term))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const DIR: InodeNo = InodeNo(7);
    const KEY: [u8; 16] = *b"0123456789abcdef";

    fn file(ino: u64) -> EntryTarget {
        EntryTarget { ino: InodeNo(ino), kind: Kind::File }
    }

    fn name(number: u64) -> Bytes {
        Bytes::from(number.to_string())
    }

    /// The directory as the master stores it.
    #[derive(Default)]
    struct Model {
        version: u64,
        entries: BTreeMap<(u64, Bytes), EntryTarget>,
    }

    impl Model {
        fn page(&self, after: u64, max: usize) -> DirPage {
            let all = self.entries.range((after + 1, Bytes::new())..);
            let entries: Vec<DirEntry> =
                all.clone().take(max).map(|(key, named)| entry(key, named)).collect();
            DirPage { end: all.count() == entries.len(), entries }
        }
    }

    fn entry((cookie, name): &(u64, Bytes), named: &EntryTarget) -> DirEntry {
        let ino = named.ino.get();
        let kind = named.kind.into();
        DirEntry { name: name.clone(), ino, kind, cookie: *cookie, attr: None }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Make(u64),
        Remove(u64),
        Rename(u64, u64),
        /// Lists the directory from this name's cookie on.
        List(Option<u64>, usize),
        /// Lists the directory from where the cached prefix ends.
        Learn(usize),
        /// Another client creates a name while this client has no lease.
        Others(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        let names = 0..12u64;
        prop_oneof![
            3 => names.clone().prop_map(Step::Make),
            2 => names.clone().prop_map(Step::Remove),
            1 => (names.clone(), names.clone()).prop_map(|(old, new)| Step::Rename(old, new)),
            2 => (prop::option::of(names.clone()), 1..6usize).prop_map(|(after, max)| Step::List(after, max)),
            3 => (1..6usize).prop_map(Step::Learn),
            1 => names.prop_map(Step::Others),
        ]
    }

    proptest! {
        #[test]
        fn what_is_known_is_what_the_master_would_list(steps in prop::collection::vec(step(), 1..60), is_known: bool) {
            let mut model = Model::default();
            let mut term = 1;
            let mut known = DirEntries::new(is_known.then_some(KEY));
            let key = |number| (dir_cookie::of_name(&KEY, &name(number)), name(number));
            for (at, step) in (100..).zip(steps) {
                match step {
                    Step::Make(number) => {
                        model.entries.insert(key(number), file(at));
                        model.version += 1;
                        known.changed(DIR, None, Some((&name(number), file(at))), model.version);
                    }
                    Step::Remove(number) => {
                        model.entries.remove(&key(number));
                        model.version += 1;
                        known.changed(DIR, Some(&name(number)), None, model.version);
                    }
                    Step::Rename(old, new) => if let Some(moved) = model.entries.remove(&key(old)) {
                        model.entries.insert(key(new), moved);
                        model.version += 1;
                        known.changed(DIR, Some(&name(old)), Some((&name(new), moved)), model.version);
                    },
                    Step::List(after, max) => {
                        let after = after.map_or(0, |number| key(number).0);
                        known.listed(DIR, (model.version, LeaseTerm::new(term)), after, &model.page(after, max));
                    }
                    Step::Learn(max) => if let Some(after) = known.unknown_after(DIR, LeaseTerm::new(term)) {
                        known.listed(DIR, (model.version, LeaseTerm::new(term)), after, &model.page(after, max));
                        prop_assert!(known.unknown_after(DIR, LeaseTerm::new(term)).is_none_or(|next| next > after));
                    },
                    Step::Others(number) => {
                        model.entries.insert(key(number), file(at));
                        (model.version, term) = (model.version + 1, term + 1);
                    }
                }
                for number in 0..12 {
                    let lacks = known.lacks(DIR, &name(number)) == Some(LeaseTerm::new(term));
                    prop_assert!(!lacks || !model.entries.contains_key(&key(number)));
                    let all = known.unknown_after(DIR, LeaseTerm::new(term)).is_none();
                    prop_assert!(!all || lacks != model.entries.contains_key(&key(number)));
                    for after in [0, key(number).0] {
                        let page = known.page(DIR, after, 3).filter(|(_, of)| *of == LeaseTerm::new(term));
                        prop_assert!(!(is_known && all) || page.is_some());
                        if let Some((page, _)) = page.as_ref().filter(|_| !is_known) {
                            // Without the key: all entries, in another order.
                            let mut listed: Vec<_> = page.entries.iter().map(|entry| &entry.name).collect();
                            listed.sort_by_key(|name| dir_cookie::of_name(&KEY, name));
                            prop_assert!(after == 0 && page.end);
                            prop_assert!(listed.into_iter().eq(model.entries.keys().map(|(_, name)| name)));
                        } else if let Some((page, _)) = page {
                            let right = model.page(after, page.entries.len().max(1));
                            prop_assert_eq!(&page.entries, &right.entries);
                            prop_assert!(!page.end || right.end);
                        }
                    }
                }
                prop_assert_eq!(known.weight, known.dirs.iter().map(|(_, dir)| dir.weight()).sum::<usize>());
            }
        }
    }

    #[test]
    fn entries_that_share_a_cookie_are_on_one_page() {
        let term = LeaseTerm::new(1);
        let mut known = DirEntries::new(Some(KEY));
        known.created(DIR, 1, term);
        let same = [b"a", b"b", b"c"].map(|name| ((5, Bytes::from_static(name)), file(1)));
        known.dirs.get_mut(&DIR).expect("made").entries.extend(same);
        let (page, _) = known.page(DIR, 0, 2).expect("known");
        assert_eq!((page.entries.len(), page.end), (3, true));
        assert!(known.page(DIR, 5, 2).expect("known").0.entries.is_empty());
    }

    #[test]
    fn an_inode_is_found_in_a_directory_that_was_used_lately() {
        let term = LeaseTerm::new(1);
        let mut known = DirEntries::new(Some(KEY));
        for dir in 1..=LATELY as u64 + 1 {
            known.created(InodeNo(dir), 0, term);
            known.changed(InodeNo(dir), None, Some((&name(dir), file(100 + dir))), 1);
        }
        let homes = [101, 102, 100 + LATELY as u64, 99].map(|ino| known.home_of(InodeNo(ino)));
        assert_eq!(homes, [None, Some(InodeNo(2)), Some(InodeNo(LATELY as u64)), None]);
    }

    #[test]
    fn no_directory_lacks_its_dots() {
        let term = LeaseTerm::new(1);
        let mut known = DirEntries::new(Some(KEY));
        known.created(DIR, 1, term);
        let lacks = [&b"a"[..], b".", b"..", b"..."].map(|name| known.lacks(DIR, name));
        assert_eq!(lacks, [Some(term), None, None, Some(term)]);
    }

    #[test]
    fn the_number_of_entries_is_bounded() {
        let term = LeaseTerm::new(1);
        let mut known = DirEntries::new(Some(KEY));
        known.created(DIR, 0, term);
        for count in 1..=ENTRIES_OF_ONE_MAX as u64 + 1 {
            known.changed(DIR, None, Some((&name(count), file(count))), count);
        }
        assert_eq!((known.lacks(DIR, b"c"), known.weight), (None, 0));
        assert_eq!(known.lacks(DIR, &[b'n'; NAME_MAX + 1]), None);

        let entries = (1..=ENTRIES_OF_ONE_MAX as u64 / 8)
            .map(|cookie| DirEntry { name: name(cookie), cookie, ..DirEntry::default() })
            .collect();
        let page = DirPage { entries, end: true };
        for dir in 100..200 {
            known.listed(InodeNo(dir), (1, term), 0, &page);
        }

        assert!(known.weight <= ENTRIES_MAX && known.dirs.len() == ENTRIES_MAX / (page.entries.len() + 1));
        assert!(known.page(InodeNo(100), 0, 9).is_none() && known.page(InodeNo(199), 0, 9).is_some());
    }
}
