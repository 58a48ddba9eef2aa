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
//!
//! `raft-log` opens its files with `O_APPEND`, so it cannot overwrite zeroes ahead of its end, as chunk files
//! do.

mod frame;
#[cfg(test)]
mod tests;

use super::torn_tail::SECTOR;
use crate::startup::REMEDY;
use crate::storage::disk_reserve::{DiskReserve, is_full};
use crate::storage::files::{drop_from_page_cache, invalid, replace_file, sync_dir};
pub(super) use frame::Extent;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE: &str = "JOURNAL";
const SECTORS: usize = 512;
/// A longer write is not worth a second copy.
pub(super) const WRITE_BYTES_MAX: u32 = 16 << 10;

enum State {
    /// It is created once the disk has space for it.
    Absent,
    Open {
        file: File,
        next_sector: usize,
    },
    /// It could not be created or overwritten. The log file is synced instead.
    Unavailable,
    /// A write or a sync failed. The kernel reports that only once, so no later sync proves anything.
    Failed,
}

/// Used by the thread that writes the log, between two writes.
pub(super) struct Journal {
    dir: PathBuf,
    disk_reserve: Arc<DiskReserve>,
    state: State,
}

impl Journal {
    pub fn new(dir: &Path, disk_reserve: Arc<DiskReserve>) -> Self {
        Self { dir: dir.to_owned(), disk_reserve, state: State::Absent }
    }

    /// Makes the last write to `log_file` durable. All earlier log files must have been synced.
    pub fn sync(&mut self, log_file: &File, extent: Extent) -> io::Result<()> {
        self.try_sync(log_file, extent).inspect_err(|_| self.state = State::Failed)
    }

    fn try_sync(&mut self, log_file: &File, extent: Extent) -> io::Result<()> {
        match &mut self.state {
            State::Open { file, next_sector } if *next_sector + extent.sectors() <= SECTORS => {
                let mut data = vec![0; extent.length as usize];
                log_file.read_exact_at(&mut data, extent.offset.into())?;
                let written =
                    file.write_all_at(&frame::encode(extent, &data), (*next_sector * SECTOR) as u64);
                *next_sector += extent.sectors();
                return match written.and_then(|()| file.sync_data()) {
                    // A copy-on-write file system needs space to overwrite. The log file has its own.
                    Err(error) if is_full(&error) => self.give_up(log_file),
                    synced => synced,
                };
            }
            State::Open { next_sector, .. } => *next_sector = 0,
            State::Absent if self.disk_reserve.has((SECTORS * SECTOR) as u64) => {
                self.state = self.create().unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot create the sync journal: commits are slower until a restart");
                    State::Unavailable
                });
            }
            State::Absent | State::Unavailable => {}
            State::Failed => return Err(io::Error::other("an earlier sync of the Raft log has failed")),
        }
        log_file.sync_data()
    }

    fn give_up(&mut self, log_file: &File) -> io::Result<()> {
        tracing::warn!("no space for the sync journal: commits are slower until a restart");
        log_file.sync_data()?;
        if let Err(error) = self.close() {
            tracing::debug!(%error, "the next start removes the sync journal");
        }
        self.state = State::Unavailable;
        Ok(())
    }

    fn create(&self) -> io::Result<State> {
        let path = self.dir.join(FILE);
        replace_file(&path, &frame::encode(Extent::default(), &[]).repeat(SECTORS))?;
        Ok(State::Open { file: File::options().write(true).open(path)?, next_sector: 0 })
    }

    /// Removes the journal after the last sync of the log files.
    pub fn close(&self) -> io::Result<()> {
        if matches!(self.state, State::Open { .. }) { fs::remove_file(self.dir.join(FILE)) } else { Ok(()) }
    }
}

/// Writes the frames of an earlier run to the log files, and removes the journal. `path_of` names the log
/// file with a given start. A crash at any point leaves this to be repeated.
pub(super) fn recover(dir: &Path, path_of: impl Fn(u64) -> PathBuf) -> io::Result<()> {
    let path = dir.join(FILE);
    if_exists(fs::remove_file(path.with_extension("tmp")))?;
    let Some(file) = if_exists(File::open(&path))? else { return Ok(()) };

    // As for the log files: only what is on the disk counts.
    file.sync_data()?;
    drop_from_page_cache(&file);
    let bytes = fs::read(&path)?;

    let damaged = |cause: &dyn std::fmt::Display| {
        invalid(format!("the Raft log is damaged in {} ({cause}): {REMEDY}", path.display()))
    };
    if bytes.len() != SECTORS * SECTOR {
        return Err(damaged(&"it has the wrong length"));
    }
    let frames = frame::decode(bytes.as_chunks().0).map_err(|error| damaged(&error))?;

    for run in frames.chunk_by(|(one, _), (other, _)| one.file == other.file) {
        let log_path = path_of(run[0].0.file);
        let Some(log_file) = if_exists(File::options().write(true).open(&log_path))? else {
            let is_purged = super::disk::log_files(dir)?.last().is_some_and(|last| *last > log_path);
            if is_purged {
                continue;
            }
            return Err(damaged(&"it has entries of a log file that is missing"));
        };
        for (extent, data) in run {
            log_file.write_all_at(data, extent.offset.into())?;
        }
        log_file.sync_data()?;
    }

    fs::remove_file(&path)?;
    sync_dir(dir)
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
