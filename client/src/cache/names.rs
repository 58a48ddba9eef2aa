//! Cached names and directory listings.

use super::{Cache, CachedName, Edition, Ticket, stamp_of};
use crate::leases::LeaseTerm;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, DirPage};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How many recently used names of each shard a search by inode tries first.
const RECENT_NAMES: usize = 512;
/// How many a search tries that must be quick.
const LATEST_NAMES: usize = 16;

impl Cache {
    /// Records a local removal or creation of a name, or both, in a directory under this client's write
    /// lease. `version`: the directory's new version.
    pub fn apply_local_names(
        &self,
        dir: InodeNo,
        version: u64,
        removed: Option<&[u8]>,
        created: Option<(&Bytes, &Attr)>,
    ) {
        self.changed(dir);
        let term = self.leases.term(dir);
        let removed_name = removed.map(|name| (Bytes::copy_from_slice(name), None));
        let made_name = created.map(|(name, attr)| (name.clone(), Some(InodeNo(attr.ino))));
        for (name, ino) in removed_name.into_iter().chain(made_name) {
            self.name_shard(dir, &name).put((dir.get(), name), CachedName { ino, term });
        }
        self.entries().changed(dir, removed, created.map(|(name, attr)| (name, attr.into())), version);
    }

    /// Records the local creation of a directory under this client's write lease.
    pub fn apply_local_mkdir(&self, dir: &Attr) {
        let ino = InodeNo(dir.ino);
        if let Some(term) = self.leases.term(ino) {
            self.begin_listing(dir, term);
        }
    }

    /// The cookie after which a directory's entries are not cached. None: all of them are cached.
    #[must_use]
    pub fn unknown_after(&self, dir: InodeNo) -> Option<u64> {
        self.leases.term(dir).map_or(Some(0), |term| self.entries().unknown_after(dir, term))
    }

    /// Caches a lookup response. `None`: the name does not exist.
    pub fn put_name(&self, ticket: &Ticket, parent: InodeNo, name: &[u8], ino: Option<InodeNo>) {
        let named = CachedName { ino, term: self.term_of(ticket, parent) };
        let mut shard = self.name_shard(parent, name);
        // Checked under the lock: a mutation that ends later replaces the cached entry.
        if !self.overtaken(ticket.taken, parent) {
            shard.put((parent.get(), Bytes::copy_from_slice(name)), named);
        }
    }

    /// Caches a name's target after this client's own mutation.
    pub fn set_name(&self, ticket: &Ticket, parent: InodeNo, name: &[u8], ino: Option<InodeNo>) {
        self.changed(parent);
        let named = CachedName { ino, term: self.term_of(ticket, parent) };
        self.name_shard(parent, name).put((parent.get(), Bytes::copy_from_slice(name)), named);
    }

    /// Records a directory that this client created. `ticket` was taken before the request.
    pub fn made_dir(&self, ticket: &Ticket, dir: &Attr) {
        let ino = InodeNo(dir.ino);
        if let Some(term) = self.term_of(ticket, ino) {
            self.begin_listing(dir, term);
        }
    }

    fn begin_listing(&self, new_dir: &Attr, term: LeaseTerm) {
        let ino = InodeNo(new_dir.ino);
        let mut entries = self.entries();
        entries.created(ino, new_dir.version, term);
        if let Some(stream) = self.leases.stream_of(ino) {
            entries.set_origin(ino, stream);
        }
    }

    /// Records a name that this client created. `version`: the directory's new version.
    pub fn made_name(&self, dir: InodeNo, name: &Bytes, created: &Attr, version: u64) {
        self.entries().changed(dir, None, Some((name, created.into())), version);
    }

    /// Records a name that this client removed.
    pub(crate) fn removed_name(&self, ticket: &Ticket, dir: InodeNo, name: &[u8]) {
        self.entries().changed_in(dir, Some(name), None, self.term_of(ticket, dir));
    }

    /// Records a hard link that this client made.
    pub(crate) fn linked_name(&self, ticket: &Ticket, dir: InodeNo, name: &[u8], file: &Attr) {
        let name = Bytes::copy_from_slice(name);
        self.entries().changed_in(dir, None, Some((&name, file.into())), self.term_of(ticket, dir));
    }

    /// Invalidates a directory's cached entries after this client changed them in another way.
    pub fn changed_names(&self, dir: InodeNo) {
        self.entries().invalidate(dir);
    }

    /// Invalidates a name.
    pub fn forget_name(&self, parent: InodeNo, name: &[u8]) {
        self.changed(parent);
        self.entries().forget(parent);
        self.name_shard(parent, name).pop(&(parent.get(), Bytes::copy_from_slice(name)));
    }

    /// A name's cached target (`None`: it does not exist) and how long that remains valid.
    #[must_use]
    pub fn name(&self, parent: InodeNo, name: &[u8]) -> Option<(Option<InodeNo>, Duration)> {
        // Listings omit this name, and only the master knows what it stands for.
        if name == dfs_proto::tree::SNAPSHOTS_DIR {
            return None;
        }
        if !self.in_flight.is_empty() && self.in_flight.touches_name(parent, name, self.leases.now()) {
            return None;
        }

        let named = self.name_shard(parent, name).get(&(parent.get(), Bytes::copy_from_slice(name))).copied();
        if let Some(named) = named
            && let Some(left) = self.left(parent, named.term)
        {
            return Some((named.ino, left));
        }

        let (ino, term) = self.entries().find(parent, name)?;
        Some((ino, self.left(parent, Some(term))?))
    }

    /// A directory and a name that an inode had, even if the entry is no longer valid. It may scan the whole
    /// cache.
    pub(crate) fn last_name(&self, ino: InodeNo) -> Option<(InodeNo, Bytes)> {
        self.search_name(ino, RECENT_NAMES).or_else(|| self.search_name(ino, usize::MAX))
    }

    /// The same if the name was used just now. No search is needed if the inode still has the `likely` one.
    pub(crate) fn recent_name(
        &self,
        ino: InodeNo,
        likely: Option<(InodeNo, Bytes)>,
    ) -> Option<(InodeNo, Bytes)> {
        let confirmed = likely.filter(|(parent, name)| {
            let key = (parent.get(), name.clone());
            self.name_shard(*parent, name).peek(&key).is_some_and(|named| named.ino == Some(ino))
        });
        confirmed.or_else(|| self.search_name(ino, 1)).or_else(|| self.search_name(ino, LATEST_NAMES))
    }

    fn search_name(&self, ino: InodeNo, depth: usize) -> Option<(InodeNo, Bytes)> {
        self.names.iter().find_map(|shard| {
            let mut shard = shard.lock();
            let key = shard.iter().take(depth).find(|(_, named)| named.ino == Some(ino))?.0.clone();
            // The next search is likely to need the same directories.
            shard.promote(&key);
            Some((InodeNo(key.0), key.1))
        })
    }

    /// Caches the page of directory entries that follows the cookie `after`.
    pub fn put_page(&self, ticket: &Ticket, dir: InodeNo, after: u64, page: &DirPage) {
        // Lock first: a concurrent mutation of the directory then updates or invalidates what is cached here.
        let mut entries = self.entries();
        let known = self.attr(dir).filter(|_| !self.overtaken(ticket.taken, dir));
        if let (Some((attr, _)), Some(term)) = (known, self.term_of(ticket, dir)) {
            entries.listed(dir, (attr.version, term), after, page);
            if let Some(seen) = ticket.seen {
                entries.set_origin(dir, seen.stream);
            }
        }
    }

    /// Whether cached listings are in the master's order.
    #[must_use]
    pub fn has_hash_key(&self) -> bool {
        self.entries().hash_key.is_some()
    }

    /// A recently listed or changed directory that has an entry for this inode.
    #[must_use]
    pub fn home_of(&self, ino: InodeNo) -> Option<InodeNo> {
        self.entries().home_of(ino)
    }

    /// About `max` entries at most that follow a cookie, without their attributes. None: they are not cached.
    #[must_use]
    pub fn page(&self, dir: InodeNo, after: u64, max: usize) -> Option<DirPage> {
        let (page, term) = self.entries().page(dir, after, max)?;
        let is_valid = self.left(dir, Some(term)).is_some() && !self.is_changing(dir);
        is_valid.then_some(page)
    }

    /// The current edition of a directory's listing. None without a lease, or while a mutation is in flight.
    #[must_use]
    pub fn edition(&self, dir: InodeNo) -> Option<Edition> {
        let changes = self.stamps[stamp_of(dir)].load(Ordering::SeqCst);
        let term = self.leases.term(dir).filter(|_| !self.is_changing(dir))?;
        Some(Edition { term, changes })
    }

    /// The edition of a response about a directory, if the response is still current.
    #[must_use]
    pub fn edition_of(&self, ticket: &Ticket, dir: InodeNo) -> Option<Edition> {
        let edition = self.edition(dir)?;
        let is_now = self.term_of(ticket, dir) == Some(edition.term) && !self.overtaken(ticket.taken, dir);
        is_now.then_some(edition)
    }
}
