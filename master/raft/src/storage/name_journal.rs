//! The latest changes of names in the directories that clients keep listings of. With them a client updates a
//! large listing instead of reading it again.
//!
//! The journal is in memory, and may forget at any time: the client then reads the directory. Changes are
//! recorded before the store has them, so a client that has seen a version finds all changes up to it.

use crate::state::keys::{self, tag};
use crate::state::kv::Key;
use crate::state::{Kv, WriteSet};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{DentryRow, InodeRow, NameChange};
use lru::LruCache;
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::num::NonZeroUsize;

const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(128).expect("not zero");
/// Of one directory.
const CHANGES_MAX: usize = 2048;

#[derive(Default)]
struct Changes {
    /// All changes after this version of the directory are here. None: there has been none yet.
    after: Option<u64>,
    /// Oldest first, each with the directory's version after its log entry.
    names: VecDeque<(u64, NameChange)>,
}

pub struct NameJournal(Mutex<LruCache<InodeNo, Changes>>);

impl Default for NameJournal {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(DIRECTORIES_MAX)))
    }
}

fn version_in(row: Option<&[u8]>) -> Option<u64> {
    Some(InodeRow::decode(row?).ok()?.attr?.version)
}

impl NameJournal {
    /// The changes after a version, oldest first. None: they are unknown, but later ones will be recorded.
    pub fn changes_since(&self, dir: InodeNo, version: u64) -> Option<Vec<NameChange>> {
        self.changes_between(dir, version, u64::MAX)
    }

    /// The same, without those after the version `last`.
    pub fn changes_between(&self, dir: InodeNo, version: u64, last: u64) -> Option<Vec<NameChange>> {
        let mut journal = self.0.lock();
        let changes = journal.get_or_insert(dir, Changes::default);
        changes.after.filter(|after| *after <= version)?;

        let later = changes.names.iter().filter(|(made, _)| *made > version && *made <= last);
        Some(later.map(|(_, change)| change.clone()).collect())
    }

    /// Has a directory's changes recorded from now on.
    pub fn watch(&self, dir: InodeNo) {
        self.0.lock().get_or_insert(dir, Changes::default);
    }

    /// For a store that has changed without [`NameJournal::record`].
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// Records what the store is about to apply.
    pub fn record(&self, store: &dyn Kv, writes: &WriteSet) -> io::Result<()> {
        for (dir, mut names) in self.watched_names(writes) {
            // Removals come first, because a repair removes a name and adds it under another hash.
            names.sort_by_key(|change| change.kind);

            let key = keys::inode(dir);
            let before = version_in(store.get(&key)?.as_deref());
            let after = version_in(writes.get(&Key::from_slice(&key)).and_then(Option::as_deref));

            let mut journal = self.0.lock();
            let Some(changes) = journal.peek_mut(&dir) else { continue };
            let Some(version) = after.filter(|after| Some(*after) > before) else {
                *changes = Changes::default();
                continue;
            };

            changes.after = changes.after.or(before);
            changes.names.extend(names.into_iter().map(|name| (version, name)));
            while changes.names.len() > CHANGES_MAX {
                changes.after = changes.names.pop_front().map(|(made, _)| made);
            }
        }
        Ok(())
    }

    fn watched_names(&self, writes: &WriteSet) -> BTreeMap<InodeNo, Vec<NameChange>> {
        let journal = self.0.lock();
        let mut watched = BTreeMap::<_, Vec<_>>::new();
        if journal.is_empty() {
            return watched;
        }

        for (key, row) in writes.range(Key::from_slice(&[tag::DENTRY])..Key::from_slice(&[tag::DENTRY + 1])) {
            let Some(dir) = keys::number(key, 0).map(InodeNo).filter(|dir| journal.contains(dir)) else {
                continue;
            };
            let name = Bytes::copy_from_slice(keys::tail(key, 2).unwrap_or_default());
            let entry = row.as_deref().and_then(|row| DentryRow::decode(row).ok()).unwrap_or_default();
            watched.entry(dir).or_default().push(NameChange { name, kind: entry.kind, ino: entry.ino });
        }
        watched
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{MemKv, write_set};
    use dfs_proto::v1::{Attr, Kind};

    const DIR: InodeNo = InodeNo(7);

    fn apply(journal: &NameJournal, store: &MemKv, version: u64, name: &str, exists: bool) {
        let inode = InodeRow { attr: Some(Attr { version, ..Attr::default() }), ..InodeRow::default() };
        let entry = exists.then(|| DentryRow { ino: 9, kind: Kind::File.into() }.encode_to_vec());
        let writes = write_set([
            (keys::inode(DIR), Some(inode.encode_to_vec())),
            (keys::dentry(DIR, 3, name.as_bytes()), entry),
        ]);
        journal.record(store, &writes).unwrap();
        store.apply(&writes).unwrap();
    }

    fn since(journal: &NameJournal, version: u64) -> Option<Vec<(Bytes, Kind)>> {
        Some(journal.changes_since(DIR, version)?.iter().map(|one| (one.name.clone(), one.kind())).collect())
    }

    #[test]
    fn changes_are_known_only_from_the_first_question_on() {
        let journal = NameJournal::default();
        let store = MemKv::new();
        apply(&journal, &store, 2, "a", true);
        assert_eq!(since(&journal, 1), None);

        apply(&journal, &store, 3, "b", true);
        apply(&journal, &store, 4, "a", false);
        assert_eq!(since(&journal, 1), None);
        assert_eq!(since(&journal, 2).unwrap(), [("b".into(), Kind::File), ("a".into(), Kind::Unspecified)]);
        assert_eq!(since(&journal, 4).unwrap(), []);
        assert_eq!(journal.changes_between(DIR, 2, 3).unwrap().len(), 1);

        journal.clear();
        assert_eq!(since(&journal, 4), None);
    }

    #[test]
    fn a_forgotten_change_is_never_left_out() {
        let journal = NameJournal::default();
        let store = MemKv::new();
        apply(&journal, &store, 0, "first", true);
        since(&journal, 0);

        for version in 1..=CHANGES_MAX as u64 + 1 {
            apply(&journal, &store, version, &version.to_string(), true);
        }
        assert_eq!(since(&journal, 0), None);
        assert_eq!(since(&journal, 1).unwrap().len(), CHANGES_MAX);
    }
}
