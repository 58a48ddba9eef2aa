//! The names on a simulated disk. Directories are the prefixes of file names, so an empty one does not exist.

use super::content::Content;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub type Shared = Arc<Mutex<Content>>;
/// A name, and the file that has it from now on.
pub type Update = (PathBuf, Option<Shared>);

/// An atomic change of names in one directory.
struct Unsynced {
    dir: PathBuf,
    updates: Vec<Update>,
}

#[derive(Default)]
pub struct Names {
    pub live: BTreeMap<PathBuf, Shared>,
    pub durable: BTreeMap<PathBuf, Shared>,
    unsynced: Vec<Unsynced>,
}

fn apply(names: &mut BTreeMap<PathBuf, Shared>, updates: &[Update]) {
    for (path, content) in updates {
        match content {
            Some(content) => names.insert(path.clone(), Arc::clone(content)),
            None => names.remove(path),
        };
    }
}

impl Unsynced {
    fn changes_a_subdirectory(&self) -> bool {
        self.updates.iter().any(|(path, _)| path.parent() != Some(&self.dir))
    }
}

impl Names {
    /// The file with this name, or the files in the directory with it.
    pub fn below(&self, top: &Path) -> impl Iterator<Item = (&PathBuf, &Shared)> {
        self.live.range(top.to_owned()..).take_while(move |(path, _)| path.starts_with(top))
    }

    /// Makes a change that a sync of the directory of `name` makes durable.
    pub fn change(&mut self, name: &Path, updates: Vec<Update>) {
        apply(&mut self.live, &updates);
        self.unsynced.push(Unsynced { dir: name.parent().unwrap_or(name).to_owned(), updates });
    }

    pub fn sync(&mut self, dir: &Path) {
        // A subdirectory moves with the names that it had at that time.
        let last_move = self.unsynced.iter().rposition(|one| one.dir == dir && one.changes_a_subdirectory());
        self.persist_oldest(last_move.map_or(0, |at| at + 1));
        self.unsynced.retain(|change| change.dir != dir);

        let is_inside = |name: &Path| name.parent() == Some(dir);
        self.durable.retain(|name, _| !is_inside(name));
        let inside = self.live.iter().filter(|(name, _)| is_inside(name));
        self.durable.extend(inside.map(|(name, content)| (name.clone(), Arc::clone(content))));
    }

    pub fn unsynced_changes(&self) -> usize {
        self.unsynced.len()
    }

    pub fn persist_oldest(&mut self, count: usize) {
        for change in self.unsynced.drain(..count) {
            apply(&mut self.durable, &change.updates);
        }
    }

    /// Takes back all that is not durable. Returns how many names that removes.
    pub fn crash(&mut self) -> u64 {
        let lost = self.live.keys().filter(|name| !self.durable.contains_key(*name)).count();
        self.live = self.durable.clone();
        self.unsynced.clear();
        lost as u64
    }

    pub fn wipe(&mut self, top: &Path) {
        self.live.retain(|name, _| !name.starts_with(top));
        self.durable.retain(|name, _| !name.starts_with(top));
        self.unsynced.retain(|change| !change.dir.starts_with(top));
    }

    /// The bytes that the files occupy.
    pub fn occupied(&self) -> u64 {
        self.live.values().map(|content| content.lock().occupied() as u64).sum()
    }
}
