//! The writer: appends records to the last file, makes them durable, and begins new files. All calls block.
//!
//! A write begins only when all earlier ones are durable, so a power loss can tear only the last. The last file
//! has preallocated blocks beyond its end, so that admitted entries still fit when another process fills the
//! disk.

use super::file::{self, Location, LogFile};
use super::framing::{Format, Place};
use super::journal::Journal;
use super::record::{LogState, Record};
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel, is_full};
use crate::storage::identity::KnownLevel;
use dfs_env::Disk;
use dfs_env::defect::{self, Defect};
use dfs_proto::FeatureLevel;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How many bytes are preallocated beyond the end of the last file.
pub(super) const AHEAD_BYTES: u64 = 1 << 20;
/// The preallocation is checked once for so many bytes, because each check is a system call.
const HOLD_STEP: u64 = 16 << 10;

/// A write that is not durable yet.
pub(super) struct Unsynced {
    records: Vec<(Record, Location)>,
    start: Place,
    bytes: Vec<u8>,
}

pub(super) struct Writer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    disk_reserve: Arc<DiskReserve>,
    level: Arc<KnownLevel>,
    file_bytes: usize,
    journal: Journal,
    /// A write awaits its sync, or one of the two has failed. The kernel reports a failure only once, so no
    /// later sync would prove anything.
    is_unfinished: bool,
    state: LogState,
    file: Arc<LogFile>,
    end: Place,
    /// The offset up to which the file is known to have blocks.
    held_to: u64,
}

impl Writer {
    /// Continues a log after its `last` record.
    pub fn new(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        disk_reserve: &Arc<DiskReserve>,
        level: Arc<KnownLevel>,
        file_bytes: usize,
        state: LogState,
        last: Location,
    ) -> Self {
        Self {
            disk: Arc::clone(disk),
            dir: dir.to_owned(),
            disk_reserve: Arc::clone(disk_reserve),
            level,
            file_bytes,
            journal: Journal::new(Arc::clone(disk), dir, Arc::clone(disk_reserve)),
            is_unfinished: false,
            state,
            end: last.end(),
            file: last.file,
            held_to: 0,
        }
    }

    /// Writes records. [`Self::sync`] must follow.
    pub fn write(&mut self, records: Vec<Record>) -> io::Result<Unsynced> {
        if self.is_unfinished {
            return Err(io::Error::other("an earlier write to the Raft log has failed"));
        }
        let state = records.iter().try_fold(self.state, LogState::after);
        let state = state.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        self.is_unfinished = true;

        let first_record = self.begin_file_if_due()?.map(|location| (Record::State(self.state), location));
        let mut write = self.write_to_last_file(records)?;
        write.records.splice(..0, first_record);
        self.state = state;
        Ok(write)
    }

    fn write_to_last_file(&mut self, records: Vec<Record>) -> io::Result<Unsynced> {
        let mut write = Unsynced { records: Vec::new(), start: self.end, bytes: Vec::new() };
        for record in records {
            let before = write.bytes.len();
            self.file.format.encode(&record, &mut write.bytes, write.start);

            let offset = write.start.offset + before;
            let length = write.bytes.len() - before;
            write.records.push((record, Location { file: Arc::clone(&self.file), offset, length }));
        }

        self.end = write.start.plus(write.bytes.len());
        self.hold_ahead();
        self.file.handle.write_all_at(&write.bytes, write.start.offset as u64)?;
        Ok(write)
    }

    /// Makes a write durable, and returns its records.
    pub fn sync(&mut self, write: Unsynced) -> io::Result<Vec<(Record, Location)>> {
        let level = self.level.recorded();
        let has_entries = write.records.iter().any(|(record, _)| matches!(record, Record::Entry(..)));

        // Releases below level 7 would ignore the journal.
        let synced = if defect::has(Defect::LogUnsynced) {
            Ok(())
        } else if has_entries && level >= FeatureLevel::V7 {
            self.journal.sync(&self.file, write.start, &write.bytes)
        } else {
            self.file.handle.sync_data()
        };
        if !defect::has(Defect::FailedSyncIgnored) {
            synced?;
        }

        self.is_unfinished = false;
        Ok(write.records)
    }

    /// Begins a new file if the last one is full, or has an older format than the level allows. Without space
    /// for one, the last file goes on. Returns the new file's first record.
    fn begin_file_if_due(&mut self) -> io::Result<Option<Location>> {
        let format = self.file.format.max(Format::at_level(self.level.recorded()));
        if self.end.offset < self.file_bytes && format == self.file.format {
            return Ok(None);
        }

        // If space is low, this releases the ballast.
        self.disk_reserve.look();
        if self.disk_reserve.require(2 * AHEAD_BYTES, SpaceLevel::None).is_err() {
            return Ok(None);
        }

        // Only the last file may lack what the journal has.
        self.file.handle.sync_data()?;
        let start = self.end.position();
        let first = match LogFile::create(&*self.disk, &self.dir, start, format, self.state) {
            Err(error) if is_full(&error) && !self.disk.exists(&file::path_of(&self.dir, start))? => {
                return Ok(None);
            }
            created => created?,
        };

        self.file = Arc::clone(&first.file);
        self.end = first.end();
        self.held_to = 0;
        Ok(Some(first))
    }

    fn hold_ahead(&mut self) {
        let wanted = (self.end.offset as u64 + AHEAD_BYTES).next_multiple_of(HOLD_STEP);
        if wanted <= self.held_to || defect::has(Defect::LogSpaceNotHeld) {
            return;
        }

        match self.disk_reserve.hold(&*self.file.handle, wanted, SpaceLevel::None) {
            Ok(()) => self.held_to = wanted,
            // The write may still find free space, and reports an error if it does not.
            Err(error) => tracing::warn!(%error, "cannot reserve disk space for the Raft log"),
        }
    }

    /// Repeats the vote as a write of its own. Without the journal, only a later write shows that the loss of
    /// the ones before it is damage and not a tear. The file must be synced.
    pub fn seal(&mut self) -> io::Result<()> {
        let Some(vote) = self.state.vote.filter(|_| self.file.format == Format::Positioned) else {
            return Ok(());
        };

        // This begins no file, which the index would not know.
        let write = self.write_to_last_file(vec![Record::Vote(vote)])?;
        self.sync(write).map(drop)
    }

    /// Syncs and seals the last file, and removes the journal. After a failure the journal has the only durable
    /// copy.
    pub fn close(mut self) -> io::Result<()> {
        if self.is_unfinished {
            return Err(io::Error::other("its last write has not finished"));
        }

        self.file.handle.sync_data()?;
        self.seal()?;
        self.journal.remove()
    }
}
