//! Recovery: reads the log's files at startup, cuts off a torn last write, and refuses any other damage.
//!
//! Only the last run of consecutive files counts. It must have every entry that is not purged.

use super::file::{self, Location, LogFile, damaged};
use super::framing::{Format, Place};
use super::index::Index;
use super::record::{LogState, Record};
use super::{journal, torn_tail};
use crate::storage::files::settle;
use dfs_env::Disk;
use dfs_env::disk::OpenMode;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Opens the log in a directory, or creates it. Returns its contents, and where its last record is.
/// `format` is the newest that the directory's level allows.
pub(super) fn open(disk: &dyn Disk, dir: &Path, format: Format) -> io::Result<(Index, Location)> {
    disk.create_dir_all(dir)?;
    disk.sync_dir(dir.parent().unwrap_or(dir))?;
    for path in disk.list(dir)? {
        if path.extension().is_some_and(|extension| extension == "tmp") {
            disk.remove(&path)?;
        }
    }

    let starts = file::list(disk, dir)?;
    for start in &starts {
        settle(&*disk.open(&file::path_of(dir, *start), OpenMode::Read)?)?;
    }
    disk.sync_dir(dir)?;
    journal::recover(disk, dir, &starts)?;

    let run = last_run(disk, dir, &starts)?;
    let mut reader = Reader { index: Index::default(), last: None };
    let mut torn = None;
    for start in &run {
        torn = reader.read_file(disk, dir, *start, Some(start) == run.last())?;
    }

    let begins_late = run.first().or(starts.first()).is_some_and(|start| *start > 0);
    if begins_late && (reader.last.is_none() || !reader.index.is_complete()) {
        return Err(damaged(dir, "a file with entries is missing"));
    }

    // Only releases below level 8 create a file before its first record is durable.
    let has_unfinished_file = starts.last() != reader.last.as_ref().map(|last| &last.file.start);
    if has_unfinished_file && format == Format::Positioned {
        return Err(damaged(dir, "the last file has lost its contents"));
    }

    if let Some(place) = torn {
        cut_off(disk, dir, place)?;
    }
    for start in starts.iter().filter(|start| !run.contains(start)) {
        disk.remove(&file::path_of(dir, *start))?;
    }
    // An empty last file must not return behind records that are appended to the one before it.
    disk.sync_dir(dir)?;

    let Reader { mut index, last } = reader;
    if let Some(last) = last {
        return Ok((index, last));
    }
    let first = LogFile::create(disk, dir, 0, format, LogState::default())?;
    index.add(Record::State(LogState::default()), first.clone()).map_err(io::Error::other)?;
    Ok((index, first))
}

/// The starts of the last consecutive files. Earlier releases created a file before they had synced the
/// previous one, and wrote to it only afterwards, so empty ones at the end do not count.
fn last_run(disk: &dyn Disk, dir: &Path, starts: &[u64]) -> io::Result<Vec<u64>> {
    let mut run = Vec::new();
    for start in starts.iter().rev() {
        let length = disk.open(&file::path_of(dir, *start), OpenMode::Read)?.len()?;
        match run.last() {
            None if length == 0 => {}
            Some(next) if start + length != *next => break,
            _ => run.push(*start),
        }
    }
    run.reverse();
    Ok(run)
}

fn cut_off(disk: &dyn Disk, dir: &Path, torn: Place) -> io::Result<()> {
    let path = file::path_of(dir, torn.file);
    tracing::warn!(
        file = %path.display(),
        at = torn.offset,
        "cut off the last write of the Raft log, torn by a power loss"
    );
    if torn.offset == 0 {
        return disk.remove(&path);
    }

    let file = disk.open(&path, OpenMode::Write)?;
    file.set_len(torn.offset as u64)?;
    file.sync_data()
}

struct Reader {
    index: Index,
    last: Option<Location>,
}

impl Reader {
    /// Adds a file's records to the index. Returns the place of a torn one.
    fn read_file(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        start: u64,
        is_last: bool,
    ) -> io::Result<Option<Place>> {
        let path = file::path_of(dir, start);
        let handle = disk.open(&path, OpenMode::Write)?;
        let bytes = disk.read(&path).map_err(|error| damaged(&path, error))?;
        let format = Format::of_file(&bytes);
        let file = Arc::new(LogFile { path, start, format, handle });

        let mut place = Place { file: start, offset: 0 };
        while place.offset < bytes.len() {
            let offset = place.offset;
            let refusal = |error| damaged(&file.path, format_args!("at byte {offset}, {error}"));

            let (record, length) = match format.decode(&bytes[offset..], place) {
                Ok(decoded) => decoded,
                Err(error) if !is_last => return Err(refusal(error)),
                Err(error) => {
                    return match torn_tail::check(format, &bytes[offset..], place) {
                        Ok(()) => Ok(Some(place)),
                        Err(why) => {
                            Err(damaged(&file.path, format_args!("at byte {offset}, {error}; {why}")))
                        }
                    };
                }
            };

            let location = Location { file: Arc::clone(&file), offset, length };
            self.index.add(record, location.clone()).map_err(refusal)?;
            self.last = Some(location);
            place = place.plus(length);
        }
        Ok(None)
    }
}
