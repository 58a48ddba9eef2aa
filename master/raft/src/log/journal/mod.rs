//! The sync journal: makes a small append durable by overwriting blocks.
//!
//! The sync of a file that has grown must also write its inode. So the append goes to the log file without a
//! sync, and a copy of its bytes is synced in a file of fixed size.
//!
//! ```text
//!   log file   ··· synced ···|  a  |  b  |  c  |      perhaps only in the page cache
//!   JOURNAL    | a | b | c | older frames ······|      when it is full: sync the log file, and begin again
//! ```
//!
//! A log file is truncated only when the log is opened, and the journal is removed before that. So every
//! complete frame, however old, has the bytes that belong at its place, and recovery writes all of them back.
//! That leaves at most the last write torn, as it would be without a journal.

mod frame;
#[cfg(test)]
mod tests;

use super::file::{self, LogFile, damaged};
use super::framing::{Format, Place, SECTOR};
use crate::storage::disk_reserve::{DiskReserve, is_full};
use crate::storage::files::settle;
use dfs_env::defect::{self, Defect};
use dfs_env::disk::{OpenMode, if_exists};
use dfs_env::{Disk, DiskFile};
use frame::Extent;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE: &str = "JOURNAL";
const SECTORS: usize = 512;
/// A longer write is not worth a second copy.
const WRITE_BYTES_MAX: u32 = 16 << 10;

enum State {
    /// It is created once the disk has space for it.
    Absent,
    Open {
        file: Arc<dyn DiskFile>,
        next_sector: usize,
    },
    /// It could not be created or overwritten. The log file is synced instead.
    Unavailable,
}

pub(super) struct Journal {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    disk_reserve: Arc<DiskReserve>,
    state: State,
}

/// None: the write is not for the journal.
fn extent_of(start: Place, bytes: &[u8]) -> Option<Extent> {
    let length = bytes.len().try_into().ok().filter(|length| *length <= WRITE_BYTES_MAX)?;
    Some(Extent { file: start.file, offset: start.offset.try_into().ok()?, length })
}

impl Journal {
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, disk_reserve: Arc<DiskReserve>) -> Self {
        Self { disk, path: dir.join(FILE), disk_reserve, state: State::Absent }
    }

    /// Makes the last write to `log_file` durable. All earlier log files must have been synced.
    pub fn sync(&mut self, log_file: &LogFile, start: Place, bytes: &[u8]) -> io::Result<()> {
        let Some(extent) = extent_of(start, bytes) else { return log_file.handle.sync_data() };

        match &mut self.state {
            State::Open { file, next_sector } if *next_sector + extent.sectors() <= SECTORS => {
                let frame = frame::encode(log_file.format, *next_sector, extent, bytes);
                let written = file.write_all_at(&frame, (*next_sector * SECTOR) as u64);
                *next_sector += extent.sectors();
                return match written.and_then(|()| file.sync_data()) {
                    // A copy-on-write file system needs space to overwrite. The log file has its own.
                    Err(error) if is_full(&error) => self.give_up(log_file),
                    synced => synced,
                };
            }
            State::Open { next_sector, .. } => {
                *next_sector = 0;
                if defect::has(Defect::JournalOverwritten) {
                    return self.sync(log_file, start, bytes);
                }
            }
            State::Absent if self.disk_reserve.has((SECTORS * SECTOR) as u64) => {
                self.state = self.create(log_file.format).unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot create the sync journal: commits are slower until a restart");
                    State::Unavailable
                });
            }
            State::Absent | State::Unavailable => {}
        }
        log_file.handle.sync_data()
    }

    fn give_up(&mut self, log_file: &LogFile) -> io::Result<()> {
        tracing::warn!("no space for the sync journal: commits are slower until a restart");
        log_file.handle.sync_data()?;
        if let Err(error) = self.remove() {
            tracing::debug!(%error, "the next start removes the sync journal");
        }
        self.state = State::Unavailable;
        Ok(())
    }

    fn create(&self, format: Format) -> io::Result<State> {
        let unused = (0..SECTORS).flat_map(|sector| frame::encode(format, sector, Extent::default(), &[]));
        self.disk.replace(&self.path, &unused.collect::<Vec<u8>>())?;
        Ok(State::Open { file: self.disk.open(&self.path, OpenMode::Write)?, next_sector: 0 })
    }

    /// Removes the journal after the last sync of the log files.
    pub fn remove(&self) -> io::Result<()> {
        if_exists(self.disk.remove(&self.path)).map(drop)
    }
}

/// Writes the frames of an earlier run to the log files, which have these `starts`, and removes the journal. A
/// crash at any point leaves this to be repeated.
pub(super) fn recover(disk: &dyn Disk, dir: &Path, starts: &[u64]) -> io::Result<()> {
    let path = dir.join(FILE);
    let Some(journal) = if_exists(disk.open(&path, OpenMode::Read))? else { return Ok(()) };
    settle(&*journal)?;

    let bytes = disk.read(&path)?;
    if bytes.len() != SECTORS * SECTOR {
        return Err(damaged(&path, "it has the wrong length"));
    }
    let mut frames = frame::decode(bytes.as_chunks().0).map_err(|error| damaged(&path, error))?;
    if defect::has(Defect::JournalIgnored) {
        frames.clear();
    }

    for run in frames.chunk_by(|(one, _), (other, _)| one.file == other.file) {
        let start = run[0].0.file;
        if !starts.contains(&start) {
            let is_purged = starts.last().is_some_and(|last| *last > start);
            if is_purged {
                continue;
            }
            return Err(damaged(&path, "it has entries of a log file that is missing"));
        }

        let log_file = disk.open(&file::path_of(dir, start), OpenMode::Write)?;
        for (extent, data) in run {
            log_file.write_all_at(data, extent.offset.into())?;
        }
        log_file.sync_data()?;
    }

    disk.remove(&path)?;
    disk.sync_dir(dir)
}
