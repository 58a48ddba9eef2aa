//! Alias table: the names under which the kernel may hold each inode, whether or not it may cache them.
//!
//! The kernel keeps a directory entry after its time-out, and a system call keeps using an entry that it has
//! resolved. So an inode that another client has moved can be in the kernel under its former name as well.

use super::names::DELIVERY_MAX;
use crate::id_map::{IdMap, shrink_if_sparse};
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Kind};
use parking_lot::{Mutex, MutexGuard};
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The most aliases of one inode. The oldest gives way.
const ALIASES_MAX: usize = 16;
/// The most components that fit into `PATH_MAX`.
const DEPTH_MAX: usize = 2048;

/// A keyed hash of a directory and a name in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NameKey(u64);

impl NameKey {
    #[must_use]
    pub fn of(dir: InodeNo, name: &[u8]) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(HASHER.hash_one((dir, name)))
    }
}

/// A name under which a reply has given an inode to the kernel.
#[derive(Clone, Debug)]
pub struct Alias {
    pub dir: InodeNo,
    pub name: Box<[u8]>,
    pub key: NameKey,
    /// The time of the last such reply.
    pub given_at: Instant,
    /// Until when the kernel resolves it without a request. None: no call can have resolved it so.
    pub cached_until: Option<Instant>,
    /// A thread of another pid namespace has received it.
    pub is_anonymous: bool,
    /// When the kernel first received another name of the inode while it could not resolve this one.
    pub superseded_at: Option<Instant>,
    /// The inode's version and link count when this was last known to be its name.
    version: u64,
    links: u32,
}

#[derive(Default)]
struct State {
    /// The latest alias is the last.
    by_inode: IdMap<InodeNo, Vec<Alias>>,
    /// The inode that the kernel last received under each name.
    by_name: IdMap<NameKey, InodeNo>,
}

impl State {
    fn find(&mut self, ino: InodeNo, key: NameKey) -> Option<&mut Alias> {
        self.by_inode.get_mut(&ino)?.iter_mut().find(|alias| alias.key == key)
    }

    fn take(&mut self, key: NameKey) -> Option<(InodeNo, Alias)> {
        let ino = self.by_name.remove(&key)?;
        let aliases = self.by_inode.get_mut(&ino)?;
        let at = aliases.iter().position(|alias| alias.key == key)?;
        Some((ino, aliases.remove(at)))
    }

    fn unbind(&mut self, ino: InodeNo, key: NameKey) {
        if self.by_name.get(&key) == Some(&ino) {
            self.by_name.remove(&key);
        }
    }

    fn insert(&mut self, ino: InodeNo, mut alias: Alias) {
        let now = alias.given_at;
        let replaced = self.by_name.insert(alias.key, ino).filter(|other| *other != ino);
        if let Some(replaced) = replaced.and_then(|other| self.find(other, alias.key)) {
            replaced.cached_until = replaced.cached_until.min(Some(now));
        }

        let aliases = self.by_inode.entry(ino).or_default();
        if let Some(at) = aliases.iter().position(|other| other.key == alias.key) {
            let earlier = aliases.remove(at);
            alias.cached_until = alias.cached_until.max(earlier.cached_until);
            alias.is_anonymous |= earlier.is_anonymous;
        }
        for other in aliases.iter_mut().filter(|other| other.cached_until <= Some(now)) {
            other.superseded_at.get_or_insert(now);
        }

        aliases.reserve_exact(1);
        aliases.push(alias);
        if aliases.len() > ALIASES_MAX {
            let oldest = aliases.remove(0);
            self.unbind(ino, oldest.key);
        }
    }
}

/// The aliases of the inodes that the kernel references.
#[derive(Default)]
pub struct AliasTable(Mutex<State>);

impl AliasTable {
    fn lock(&self) -> MutexGuard<'_, State> {
        // No method panics between two changes.
        self.0.lock()
    }

    /// Records a name that a thread is about to receive, and that the kernel may cache for `ttl`.
    pub fn record(&self, (dir, name): (InodeNo, &[u8]), attr: &Attr, ttl: Duration, thread: u32) {
        let now = Instant::now();
        let alias = Alias {
            dir,
            name: name.into(),
            key: NameKey::of(dir, name),
            given_at: now,
            cached_until: (!ttl.is_zero()).then(|| now + ttl + DELIVERY_MAX),
            is_anonymous: thread == 0,
            superseded_at: None,
            version: attr.version,
            links: attr.nlink,
        };
        self.lock().insert(InodeNo(attr.ino), alias);
    }

    /// The kernel is about to remove a name.
    pub fn removed(&self, dir: InodeNo, name: &[u8]) {
        self.lock().take(NameKey::of(dir, name));
    }

    /// The kernel is about to rename an entry, or to exchange two. An entry keeps its time-out.
    pub fn renamed(&self, old: (InodeNo, &[u8]), new: (InodeNo, &[u8]), exchange: bool) {
        let mut state = self.lock();
        let [source, target] = [old, new].map(|(dir, name)| state.take(NameKey::of(dir, name)));

        for (moved, (dir, name)) in [(source, new), (target.filter(|_| exchange), old)] {
            let Some((ino, alias)) = moved else { continue };
            let key = NameKey::of(dir, name);
            let given_at = Instant::now();
            state.insert(ino, Alias { dir, name: name.into(), key, given_at, superseded_at: None, ..alias });
        }
    }

    /// A notification has ended a name's time-out. If it `took_lock`, no rename holds the name any longer.
    /// `is_renewed` runs under this table's lock, so that no newer time-out is lost.
    pub fn invalidated(&self, ino: InodeNo, key: NameKey, took_lock: bool, is_renewed: impl Fn() -> bool) {
        if let Some(alias) = self.lock().find(ino, key).filter(|_| !is_renewed()) {
            alias.cached_until = (!took_lock).then(Instant::now);
        }
    }

    /// A lookup has shown that an alias is still one of the inode's links.
    pub fn verified(&self, attr: &Attr, key: NameKey) {
        if let Some(alias) = self.lock().find(InodeNo(attr.ino), key) {
            alias.version = attr.version;
        }
    }

    /// An inode's latest alias whose name is `wanted`.
    pub fn latest(&self, ino: InodeNo, wanted: impl Fn(&[u8]) -> bool) -> Option<Alias> {
        self.lock().by_inode.get(&ino)?.iter().rev().find(|alias| wanted(&alias.name)).cloned()
    }

    /// The inode that the kernel last received under a name.
    pub fn inode_of(&self, key: NameKey) -> Option<InodeNo> {
        self.lock().by_name.get(&key).copied()
    }

    /// Whether the kernel has received an inode under a name, which may stand for another one by now.
    pub fn had_name(&self, ino: InodeNo, key: NameKey) -> bool {
        self.lock().find(ino, key).is_some()
    }

    /// An inode's aliases under which the kernel has received no other inode since.
    pub fn bound_to(&self, ino: InodeNo) -> Vec<Alias> {
        let state = self.lock();
        let aliases = state.by_inode.get(&ino).into_iter().flatten();
        aliases.filter(|alias| state.by_name.get(&alias.key) == Some(&ino)).cloned().collect()
    }

    /// The kernel has forgotten an inode.
    pub fn forget(&self, ino: InodeNo) {
        let mut state = self.lock();
        for alias in state.by_inode.remove(&ino).unwrap_or_default() {
            state.unbind(ino, alias.key);
        }

        shrink_if_sparse(&mut state.by_inode);
        shrink_if_sparse(&mut state.by_name);
    }

    /// The `wanted` aliases from which an inode may have moved to the name under which it was just found.
    pub fn former(&self, found: &Attr, key: NameKey, wanted: impl Fn(&Alias) -> bool) -> Vec<Alias> {
        let state = self.lock();
        let Some(aliases) = state.by_inode.get(&InodeNo(found.ino)) else { return Vec::new() };
        let is_known = aliases.iter().any(|alias| alias.key == key);

        let may_have_moved = |alias: &&Alias| {
            let is_unchanged = alias.version == found.version;
            let was_unlinked = is_known && found.nlink < alias.links;
            let is_link = found.kind() != Kind::Dir && (was_unlinked || (found.nlink > 1 && is_unchanged));
            alias.key != key && !is_link && wanted(alias)
        };
        aliases.iter().filter(may_have_moved).cloned().collect()
    }

    /// Removes a directory's aliases outside `parent`. Returns those that name no other inode by now.
    pub fn settle_in(&self, ino: InodeNo, parent: InodeNo) -> Vec<Alias> {
        let mut state = self.lock();
        let Some(aliases) = state.by_inode.get_mut(&ino) else { return Vec::new() };
        if aliases.last().is_none_or(|latest| latest.dir != parent) {
            // It has moved again.
            return Vec::new();
        }
        let mut outside: Vec<Alias> = aliases.extract_if(.., |alias| alias.dir != parent).collect();

        outside.retain(|alias| state.by_name.get(&alias.key) == Some(&ino));
        for alias in &outside {
            state.by_name.remove(&alias.key);
        }
        outside
    }

    /// The path of an inode below `root`, by the latest aliases.
    #[must_use]
    pub fn path(&self, root: InodeNo, mut ino: InodeNo) -> Option<PathBuf> {
        let state = self.lock();
        let mut names = Vec::new();
        // Outdated aliases can form a cycle.
        while ino != root && names.len() < DEPTH_MAX {
            let alias = state.by_inode.get(&ino)?.last()?;
            names.push(OsStr::from_bytes(&alias.name));
            ino = alias.dir;
        }
        (ino == root).then(|| names.into_iter().rev().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeNo = InodeNo(2);
    const FILE: InodeNo = InodeNo(7);

    fn file(nlink: u32, version: u64) -> Attr {
        Attr { ino: FILE.get(), kind: Kind::File.into(), nlink, version, ..Attr::default() }
    }

    fn former(table: &AliasTable, found: &Attr, name: &[u8]) -> usize {
        table.former(found, NameKey::of(DIR, name), |_| true).len()
    }

    #[test]
    fn forgotten_inodes_free_their_buckets() {
        let table = AliasTable::default();
        for ino in 0..60_000_u64 {
            table.record((DIR, &ino.to_le_bytes()), &Attr { ino, ..file(1, 1) }, Duration::ZERO, 1);
        }
        (0..60_000).for_each(|ino| table.forget(InodeNo(ino)));

        let state = table.lock();
        assert!(state.by_inode.capacity().max(state.by_name.capacity()) <= 16_384);
    }

    #[test]
    fn only_a_move_by_another_client_leaves_a_former_name() {
        let table = AliasTable::default();
        table.record((DIR, b"a"), &file(1, 1), Duration::ZERO, 1);
        assert_eq!(former(&table, &file(1, 2), b"b"), 1);

        table.renamed((DIR, b"a"), (DIR, b"b"), false);
        assert_eq!(former(&table, &file(1, 2), b"b"), 0);
        assert_eq!(table.path(DIR, FILE), Some("b".into()));

        table.removed(DIR, b"b");
        assert_eq!(former(&table, &file(1, 3), b"c"), 0);
    }

    #[test]
    fn a_hard_link_is_no_former_name() {
        let table = AliasTable::default();
        table.record((DIR, b"a"), &file(2, 1), Duration::ZERO, 1);
        assert_eq!(former(&table, &file(2, 1), b"b"), 0);
        assert_eq!(former(&table, &file(2, 2), b"b"), 1, "it may have moved");

        table.record((DIR, b"b"), &file(2, 1), Duration::ZERO, 1);
        assert_eq!(former(&table, &file(1, 2), b"b"), 0, "the other link was removed");
    }

    #[test]
    fn the_aliases_of_an_inode_are_limited_and_end_with_it() {
        let table = AliasTable::default();
        for name in 0..100 {
            table.record((DIR, &[name]), &file(100, 1), Duration::ZERO, 1);
        }
        assert_eq!(table.lock().by_name.len(), ALIASES_MAX);

        table.forget(FILE);
        assert!(table.lock().by_name.is_empty());
        assert_eq!(table.path(DIR, FILE), None);
    }
}
