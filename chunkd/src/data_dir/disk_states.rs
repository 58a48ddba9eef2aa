//! The classes of the data directories, and which are draining or removed: the file `DISKS` in each working one.
//!
//! The settings may still list a removed directory, and a failed disk can record nothing of itself. A disk that
//! was away has an older version of the file, so the highest version counts.
//!
//! A directory that is at another path than its file's `own` keeps what that file says of it.

use super::identity::node_in;
use crate::store::dirs::DataDir;
use crate::store::durable;
use dfs_env::disk::Disk;
use dfs_proto::storage::StorageClass;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const FILE: &str = "DISKS";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStates {
    /// 0: nothing was ever stored.
    pub version: u64,
    pub draining: BTreeSet<PathBuf>,
    pub removed: BTreeSet<PathBuf>,
    /// A disk that replaces another at its path gets the same class.
    #[serde(default)]
    pub classes: BTreeMap<PathBuf, String>,
}

/// One directory's file.
#[derive(Serialize, Deserialize)]
struct StoredStates {
    /// The path that this directory had then.
    #[serde(default)]
    own: Option<PathBuf>,
    #[serde(flatten)]
    states: DiskStates,
}

impl DiskStates {
    pub fn class_of(&self, dir: &Path) -> StorageClass {
        self.classes.get(dir).and_then(|name| name.parse().ok()).unwrap_or_default()
    }

    pub fn set_class(&mut self, dir: &Path, class: StorageClass) {
        self.classes.remove(dir);
        self.classes.extend(class.name().map(|name| (dir.to_owned(), name)));
    }

    /// A file that cannot be read counts as none. A disk at a new path keeps its class and its drain. Blocks.
    pub fn read(disk: &dyn Disk, dirs: &[PathBuf]) -> Self {
        let read = |dir: &PathBuf| toml::from_slice::<StoredStates>(&disk.read(&dir.join(FILE)).ok()?).ok();
        let files: Vec<_> = dirs.iter().filter_map(|dir| Some((dir, read(dir)?))).collect();
        let newest = files.iter().map(|(_, file)| &file.states).max_by_key(|states| states.version);
        let mut states = newest.cloned().unwrap_or_default();

        for (dir, file) in files {
            let Some(former) = file.own.filter(|own| own != dir) else { continue };
            states.version += 1;
            states.set_class(dir, file.states.class_of(&former));
            states.draining.remove(dir);
            states.draining.extend(file.states.draining.contains(&former).then(|| dir.clone()));
        }
        states
    }

    /// Takes the removed directories out of a start's list. A failed disk kept its identity when it was removed.
    /// If it works again, the daemon may have used it while the other disks were away, so it is drained instead.
    /// Blocks.
    pub fn leave_out_removed(&mut self, disk: &dyn Disk, dirs: &mut Vec<PathBuf>) {
        let node = |dir: &PathBuf| node_in(disk, dir).ok().flatten();
        let own = dirs.iter().filter(|dir| !self.removed.contains(*dir)).find_map(node);

        for dir in &*dirs {
            if self.removed.contains(dir) && own.is_some() && node(dir) == own {
                self.removed.remove(dir);
                self.draining.insert(dir.clone());
                self.version += 1;
            }
        }
        dirs.retain(|dir| !self.removed.contains(dir));
    }

    /// Writes the file in each of these directories. One success suffices. Blocks.
    ///
    /// # Errors
    /// What the last disk says.
    pub fn store(&self, disk: &dyn Disk, dirs: &[Arc<DataDir>]) -> io::Result<()> {
        let write = |dir: &Arc<DataDir>| {
            let file = StoredStates { own: Some(dir.path.clone()), states: self.clone() };
            let text = toml::to_string(&file).map_err(io::Error::other)?;
            let _call = dir.changes.begin();
            durable::replace(disk, &dir.path.join(FILE), text.as_bytes())
        };
        dirs.iter()
            .map(write)
            .reduce(Result::or)
            .unwrap_or_else(|| Err(io::Error::other("no other disk works")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_env::disk::RealDisk;

    #[test]
    fn the_highest_version_counts() {
        let homes = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let paths = homes.each_ref().map(|home| home.path().to_owned());
        let dirs = paths.clone().map(|path| DataDir::new(path, None));
        assert_eq!(DiskStates::read(&RealDisk, &paths), DiskStates::default());

        let old = DiskStates { version: 1, draining: ["/a".into()].into(), ..DiskStates::default() };
        let mut new = DiskStates { version: 2, removed: ["/a".into()].into(), ..DiskStates::default() };
        new.set_class(Path::new("/b \"c\".d"), "ssd".parse().unwrap());
        old.store(&RealDisk, &dirs).unwrap();
        new.store(&RealDisk, &dirs[1..2]).unwrap();
        std::fs::write(paths[2].join(FILE), "damaged").unwrap();
        assert_eq!(DiskStates::read(&RealDisk, &paths), new);
    }

    #[test]
    fn disks_that_swap_their_paths_keep_their_states() {
        let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let paths = homes.each_ref().map(|home| home.path().to_owned());
        let states_of = |dir: &PathBuf| {
            let mut states =
                DiskStates { version: 1, draining: [dir.clone()].into(), ..DiskStates::default() };
            states.set_class(dir, "ssd".parse().unwrap());
            states
        };
        states_of(&paths[0]).store(&RealDisk, &paths.clone().map(|path| DataDir::new(path, None))).unwrap();

        let texts = paths.each_ref().map(|path| std::fs::read(path.join(FILE)).unwrap());
        for (path, text) in paths.iter().rev().zip(texts) {
            std::fs::write(path.join(FILE), text).unwrap();
        }
        assert_eq!(DiskStates::read(&RealDisk, &paths), DiskStates { version: 3, ..states_of(&paths[1]) });
    }
}
