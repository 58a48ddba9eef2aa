//! The files of automatic backups in the data directories (docs/FORMATS.md). The daemon does not
//! interpret their contents. Every function blocks.

use crate::store::dirs::Dirs;
use crate::store::durable;
use dfs_env::disk::{Disk, DiskFile, OpenMode};
use dfs_proto::storage::backups::PART_BYTES;
use dfs_proto::v1::{BackupKey, StoredBackup};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FOLDER: &str = "backups";
const BACKUP: &str = "backup";
const MANIFEST: &str = "manifest";
/// The extension of a file while it is being moved to another disk.
const MOVING: &str = "moving";

pub struct BackupFiles<'a> {
    pub disk: &'a dyn Disk,
    pub dirs: &'a Dirs,
    /// The daemon's `reserve`. Backups may use most of it, because a full cluster needs a new backup before
    /// it can free what the last one holds.
    pub reserve_bytes: u64,
}

/// The files of backups in one data directory.
fn files_in(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<(BackupKey, PathBuf)>> {
    let with_key = |path: PathBuf| Some((BackupKey::from_file_stem(path.file_stem()?.to_str()?)?, path));
    match disk.list(&dir.join(FOLDER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        paths => Ok(paths?.into_iter().filter_map(with_key).collect()),
    }
}

/// Deletes all backups in a data directory.
pub fn erase(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for (_, path) in files_in(disk, dir)? {
        disk.remove(&path)?;
        disk.sync_dir(&dir.join(FOLDER))?;
    }
    Ok(())
}

fn path_in(dir: &Path, key: BackupKey, extension: &str) -> PathBuf {
    dir.join(FOLDER).join(key.file_stem()).with_extension(extension)
}

impl BackupFiles<'_> {
    fn usable_dirs(&self) -> impl Iterator<Item = PathBuf> {
        self.dirs.all().filter(|dir| dir.failure().is_none()).map(|dir| dir.path.clone())
    }

    fn create_folder(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(&dir.join(FOLDER))?;
        self.disk.sync_dir(dir)
    }

    /// A backup's file, and its data directory.
    fn open(&self, key: BackupKey, mode: OpenMode) -> io::Result<(Arc<dyn DiskFile>, PathBuf)> {
        for dir in self.usable_dirs() {
            match self.disk.open(&path_in(&dir, key, BACKUP), mode) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => return Ok((file?, dir)),
            }
        }
        Err(io::Error::new(io::ErrorKind::NotFound, format!("it has no copy of backup {}", key.id)))
    }

    pub fn list(&self) -> io::Result<Vec<StoredBackup>> {
        let mut found = BTreeMap::<BackupKey, StoredBackup>::new();
        for dir in self.usable_dirs() {
            for (key, path) in files_in(self.disk, &dir)? {
                let stored = found.entry(key).or_default();
                stored.key = Some(key);
                match path.extension().and_then(|extension| extension.to_str()) {
                    Some(BACKUP) => stored.bytes = self.disk.open(&path, OpenMode::Read)?.len()?,
                    Some(MANIFEST) => stored.manifest = self.disk.read(&path)?.into(),
                    _ => {}
                }
            }
        }
        Ok(found.into_values().collect())
    }

    /// Never overwrites, so a late or repeated request cannot damage a copy.
    pub fn append(&self, key: BackupKey, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset == 0 && self.open(key, OpenMode::Read).is_err() {
            let dir = self.dirs.place(u64::MAX).map_err(io::Error::other)?;
            self.create_folder(&dir.path)?;
            self.disk.open(&path_in(&dir.path, key, BACKUP), OpenMode::CreateNew)?;
            self.disk.sync_dir(&dir.path.join(FOLDER))?;
        }

        let (file, dir) = self.open(key, OpenMode::Write)?;
        if file.len()? != offset {
            return Err(io::Error::other(format!("its copy of backup {} does not end at {offset}", key.id)));
        }
        if self.disk.space(&dir)?.free_bytes < self.reserve_bytes / 32 + data.len() as u64 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, format!("{} is full", dir.display())));
        }

        file.write_all_at(data, offset)?;
        file.sync_data()?;
        // The leader reads it back, and must get what is on the disk.
        file.forget_cached(offset..offset + data.len() as u64)
    }

    pub fn read(&self, key: BackupKey, offset: u64) -> io::Result<Vec<u8>> {
        let (file, _) = self.open(key, OpenMode::Read)?;
        let mut data = vec![0; file.len()?.saturating_sub(offset).min(PART_BYTES as u64) as usize];
        file.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    /// Writes it into every data directory, so that it survives with any of them. One success suffices.
    pub fn put_manifest(&self, key: BackupKey, manifest: &[u8]) -> io::Result<()> {
        let put = |dir: PathBuf| {
            self.create_folder(&dir)?;
            self.disk.replace(&path_in(&dir, key, MANIFEST), manifest)
        };
        let result = self.usable_dirs().map(put).reduce(Result::or);
        result.unwrap_or_else(|| Err(io::Error::other("every data directory has failed")))
    }

    /// Moves all files out of a draining directory. A backup that is still being written may fail for that.
    pub fn move_out_of(&self, dir: &Path) -> io::Result<()> {
        for (_, path) in files_in(self.disk, dir)? {
            let target = self.dirs.place(u64::MAX).map_err(|error| io::Error::other(error.message))?;
            if target.is_draining() {
                return Err(io::Error::other("no other disk works"));
            }

            let source = self.disk.open(&path, OpenMode::Read)?;
            self.dirs.admit(&target, source.len()?).map_err(|error| io::Error::other(error.message))?;
            self.create_folder(&target.path)?;

            let to = target.path.join(FOLDER).join(path.file_name().unwrap_or_default());
            let temporary = to.with_extension(MOVING);
            if let Err(error) = self.copy(&*source, &temporary) {
                return durable::forget(self.disk, &temporary).and(Err(error));
            }

            self.disk.rename(&temporary, &to)?;
            durable::sync_name(self.disk, &to)?;
            durable::remove(self.disk, &path)?;
        }
        Ok(())
    }

    fn copy(&self, source: &dyn DiskFile, to: &Path) -> io::Result<()> {
        durable::forget(self.disk, to)?;
        let copy = self.disk.open(to, OpenMode::CreateNew)?;

        let mut part = vec![0; PART_BYTES];
        let mut offset = 0;
        while let count @ 1.. = source.read_at(&mut part, offset)? {
            copy.write_all_at(&part[..count], offset)?;
            offset += count as u64;
        }
        copy.sync_data()
    }

    /// It needs no sync: the leader deletes a file again that returns after a crash.
    pub fn delete(&self, key: BackupKey) -> io::Result<()> {
        for dir in self.usable_dirs() {
            for (_, path) in files_in(self.disk, &dir)?.iter().filter(|(found, _)| *found == key) {
                self.disk.remove(path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::dirs::DataDir;
    use dfs_env::Env;

    #[test]
    fn a_copy_only_grows_at_its_end_and_within_the_free_space() {
        let env = Env::real();
        let home = tempfile::tempdir().unwrap();
        let dirs = Dirs::new(env.clone(), vec![DataDir::new(home.path().into(), None)], None, 0);
        let files = BackupFiles { disk: &*env.disk, dirs: &dirs, reserve_bytes: 0 };
        let key = BackupKey { term: 1, id: 2 };

        files.append(key, 0, b"abc").unwrap();
        files.append(key, 3, b"de").unwrap();
        for offset in [0, 3, 6] {
            files.append(key, offset, b"x").unwrap_err();
        }
        let refusal = BackupFiles { reserve_bytes: u64::MAX, ..files }.append(key, 5, b"x").unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::StorageFull);
        assert_eq!(files.read(key, 1).unwrap(), b"bcde");

        files.put_manifest(key, b"m").unwrap();
        files.delete(BackupKey { term: 2, ..key }).unwrap();
        assert_eq!(files.list().unwrap(), [StoredBackup { key: Some(key), bytes: 5, manifest: "m".into() }]);

        erase(&*env.disk, home.path()).unwrap();
        assert_eq!(files.list().unwrap(), []);
    }
}
