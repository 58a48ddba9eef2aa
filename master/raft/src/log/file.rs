//! The files of the log. Each is named after the position at which it starts.

use super::framing::{Format, Place};
use super::record::{LogState, Record};
use crate::startup::REMEDY;
use crate::storage::files::invalid;
use dfs_env::disk::OpenMode;
use dfs_env::{Disk, DiskFile};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open file. It stays readable after it is removed.
pub(super) struct LogFile {
    pub path: PathBuf,
    pub start: u64,
    pub format: Format,
    pub handle: Arc<dyn DiskFile>,
}

/// Where a record is stored.
#[derive(Clone)]
pub(super) struct Location {
    pub file: Arc<LogFile>,
    pub offset: usize,
    pub length: usize,
}

pub(super) fn path_of(dir: &Path, start: u64) -> PathBuf {
    let mut digits = format!("{start:020}");
    for at in (2..20).step_by(3).rev() {
        digits.insert(at, '_');
    }
    dir.join(format!("r-{digits}.wal"))
}

/// The starts of the files in a directory, in order.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u64>> {
    let start_of = |path: &PathBuf| {
        let digits = path.file_stem()?.to_str()?.strip_prefix("r-")?.replace('_', "");
        digits.parse().ok().filter(|start| *start < 1 << 63 && path_of(dir, *start) == *path)
    };
    Ok(disk.list(dir)?.iter().filter_map(start_of).collect())
}

/// The refusal of a log that has lost or changed what it had acknowledged.
pub(super) fn damaged(path: &Path, cause: impl Display) -> io::Error {
    invalid(format!("the Raft log is damaged in {} ({cause}): {REMEDY}", path.display()))
}

impl LogFile {
    /// Creates a file atomically and durably. Returns its first record's location.
    pub fn create(
        disk: &dyn Disk,
        dir: &Path,
        start: u64,
        format: Format,
        state: LogState,
    ) -> io::Result<Location> {
        let mut bytes = Vec::new();
        format.encode(&Record::State(state), &mut bytes, Place { file: start, offset: 0 });

        let path = path_of(dir, start);
        disk.replace(&path, &bytes).inspect_err(|_| drop(disk.remove(&path.with_extension("tmp"))))?;
        let handle = disk.open(&path, OpenMode::Write)?;
        Ok(Location { file: Arc::new(Self { path, start, format, handle }), offset: 0, length: bytes.len() })
    }
}

impl Location {
    /// The place after the record.
    pub fn end(&self) -> Place {
        Place { file: self.file.start, offset: self.offset + self.length }
    }

    /// Reads the record, and verifies its checksum.
    pub fn read(&self) -> io::Result<Record> {
        let LogFile { path, start, format, handle } = &*self.file;
        let mut bytes = Vec::new();
        handle.append_exact_at(&mut bytes, self.length, self.offset as u64)?;

        match format.decode(&bytes, Place { file: *start, offset: self.offset }) {
            Ok((record, _)) => Ok(record),
            Err(error) => Err(damaged(path, format_args!("at byte {}, {error}", self.offset))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_env::disk::RealDisk;

    #[test]
    fn only_the_names_of_log_files_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        for name in
            ["r-00_000_000_000_033_554_501.wal", "r-00_000_000_000_000_000_000.tmp", "r-7.wal", "LOCK"]
        {
            std::fs::write(dir.path().join(name), []).unwrap();
        }
        assert_eq!(list(&RealDisk, dir.path()).unwrap(), [33_554_501]);
    }
}
