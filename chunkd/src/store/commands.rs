//! The leader's commands for one chunk: fence, seal and delete.

use super::chunk::{Chunk, ChunkState, Phase};
use super::dirs::WantedClass;
use super::durable::{self, failed};
use super::format::{
    CHUNK_HEADER_AT, Entry, FILE_HEADER, FileHeader, Record, RecordKind, chunk_length, digest, encode_footer,
};
use super::recovery;
use dfs_env::DiskFile;
use dfs_env::defect::{self, Defect};
use dfs_proto::error::ErrorCode;
use dfs_proto::{ByteLen, ByteOffset, Epoch, FsResult, InodeNo};
use std::io::IoSlice;
use std::sync::Arc;

/// The state of a replica after a fence or seal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandOutcome {
    pub epoch: Epoch,
    pub length: u64,
    pub digest: u32,
    /// The length is final.
    pub sealed: bool,
}

impl Chunk {
    /// Refuses appends below `epoch` from here on, durably, and says what is here. A chunk that is not here
    /// is created empty, so that a late first append is refused too. Blocks.
    ///
    /// # Errors
    /// ERROR_STALE_EPOCH when a higher epoch is here; what the disk says.
    pub fn fence(&self, epoch: Epoch) -> FsResult<CommandOutcome> {
        let mut state = self.snapshot();
        if epoch < state.epoch {
            let text = format_args!("the replica has epoch {}, not {epoch}", state.epoch);
            return Err(self.error(ErrorCode::ErrorStaleEpoch, text));
        }
        if state.phase == Phase::Sealed {
            // As for a seal: a process that was killed may have renamed it without a sync.
            self.sync()?;
            return Ok(self.settled());
        }

        if state.phase == Phase::Absent {
            self.refuse_if_elsewhere()?;
            self.create(&mut state, epoch, ByteLen(0), WantedClass::default(), None)?;
        } else if epoch > state.epoch || self.shared.spares.lock().contains_key(&self.id) {
            // An existing fence may be recorded only in another file, whose disk may be missing at the next
            // start.
            let record = self.mark(&state, RecordKind::Epoch, epoch).encode();
            self.write(&[IoSlice::new(&record)], state.position, false)?;
            let mut now = self.state.lock();
            now.position = state.position + record.len() as u64;
            now.epoch = epoch;
        }

        self.sync()?;
        if defect::has(Defect::CutEarly) {
            let file = self.open(&state)?;
            let needed = state.synced;
            state = self.snapshot();
            self.cut(&mut state, &*file, epoch, needed)?;
        }
        Ok(self.settled())
    }

    /// A missing chunk may be in a directory that has not been scanned. Reporting it as absent would make the
    /// leader discard data that exists.
    fn refuse_if_elsewhere(&self) -> FsResult<()> {
        let Some(dir) = self.shared.dirs.all().find(|dir| dir.is_unread()) else { return Ok(()) };
        // Who hears that it takes too long asks again at once: not for as long as a disk hangs.
        let code = if dir.failure().is_some() { ErrorCode::ErrorIo } else { ErrorCode::ErrorTimedOut };
        Err(self.error(code, format_args!("the files in {} have not been scanned", dir.path.display())))
    }

    pub(super) fn settled(&self) -> CommandOutcome {
        let state = self.state.lock();
        let sealed = state.phase == Phase::Sealed;
        CommandOutcome { epoch: state.epoch, length: state.length, digest: state.digest, sealed }
    }

    /// A record without a payload.
    fn mark(&self, state: &ChunkState, kind: RecordKind, epoch: Epoch) -> Record {
        Record {
            kind,
            chunk: self.id,
            epoch,
            position: state.position,
            offset: ByteOffset(state.length),
            length: 0,
            synced: ByteOffset(state.synced),
            ino: InodeNo(0),
            file_offset: ByteOffset(0),
            checksums: Vec::new(),
        }
    }

    /// Ends the chunk at `length`: records beyond are cut, the footer is written. Blocks.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK; ERROR_STALE_EPOCH when a higher epoch is here; ERROR_RANGE when fewer bytes are here;
    /// ERROR_CORRUPT when it is sealed and known to be damaged; ERROR_CONFLICT when it was sealed at another
    /// length or `length` is inside a record; what the disk says.
    pub fn seal(&self, epoch: Epoch, length: u64) -> FsResult<CommandOutcome> {
        let mut state = self.snapshot();
        match state.phase {
            Phase::Absent => return Err(self.error(ErrorCode::ErrorNoChunk, "there is no such chunk here")),
            Phase::Sealed if state.length == length => {
                if let Some(found) = self.report().filter(|found| found.damaged) {
                    return Err(if found.away {
                        self.error(ErrorCode::ErrorIo, "its disk hangs")
                    } else {
                        self.error(ErrorCode::ErrorCorrupt, "damage was found in it")
                    });
                }

                self.checked_read(|| self.open_by_name(&state, state.position))?;

                // A start may have found the footer in the page cache of a process that was killed before its
                // sync.
                self.sync()?;
                return Ok(self.settled());
            }
            Phase::Sealed => {
                let text = format_args!("it was sealed at {}, not {length}", state.length);
                return Err(self.error(ErrorCode::ErrorConflict, text));
            }
            Phase::Open | Phase::Damaged { .. } => {}
        }

        if epoch < state.epoch {
            let text = format_args!("the replica has epoch {}, not {epoch}", state.epoch);
            return Err(self.error(ErrorCode::ErrorStaleEpoch, text));
        }
        if length > state.length {
            let text = format_args!("only {} of {length} bytes are here", state.length);
            return Err(self.error(ErrorCode::ErrorRange, text));
        }

        let file = self.open(&state)?;
        if length < state.length || matches!(state.phase, Phase::Damaged { .. }) {
            self.cut(&mut state, &*file, epoch, length)?;
        }
        self.sync()?;
        self.write_seal(&state, &file, epoch)?;
        Ok(self.settled())
    }

    /// Cuts whole records beyond `length`, durably. The epoch goes into the file header before, because an
    /// Epoch record after the cut is cut too.
    fn cut(&self, state: &mut ChunkState, file: &dyn DiskFile, epoch: Epoch, length: u64) -> FsResult<()> {
        let mut index = self.index.lock().clone();
        index.truncate(index.partition_point(|entry| entry.end() <= length));
        if chunk_length(&index) != length {
            let text = format_args!("{length} is inside a record");
            return Err(self.error(ErrorCode::ErrorConflict, text));
        }

        let mut sum = 0;
        for entry in &index {
            let record = self.records_of(file).record_header(entry)?;
            sum = digest(sum, record.offset, record.length, &record.checksums);
        }

        let position = index.last().map_or(FILE_HEADER as u64, Entry::end_position);
        let Some((dir, path)) = state.place.clone() else {
            return Err(self.error(ErrorCode::ErrorIo, "it has no file in any data directory"));
        };

        let sealed = false;
        let _call = dir.changes.begin();
        let header = FileHeader {
            chunk: self.id,
            epoch,
            capacity: state.capacity,
            cluster: self.shared.cluster,
            sealed,
        };
        file.write_all_at(&header.encode(), CHUNK_HEADER_AT)
            .map_err(|error| failed("writing", &path, error))?;
        self.state.lock().epoch = epoch;
        self.sync()?;

        {
            // Readers find the shorter length before the bytes are gone.
            let mut now = self.state.lock();
            *self.index.lock() = index;
            (now.length, now.synced, now.digest) = (length, now.synced.min(length), sum);
            now.position = position;
        }

        if let Err(error) = durable::cut(file, position) {
            let error = failed("cutting", &path, error);
            // A later sync might say that all is well.
            let mut now = self.state.lock();
            now.broken = Some(error.clone());
            now.sync_failed = true;
            return Err(error);
        }

        let mut now = self.state.lock();
        dir.account(0, now.file_bytes.saturating_sub(position));
        now.file_bytes = position;
        *state = now.clone();
        Ok(())
    }

    /// Writes the Seal record and the footer after everything that is there.
    fn write_seal(&self, state: &ChunkState, file: &Arc<dyn DiskFile>, epoch: Epoch) -> FsResult<()> {
        let record = self.mark(state, RecordKind::Seal, epoch);
        let index = Arc::new(self.index.lock().clone());
        let at = record.end_position();
        let sum = state.digest;
        // Include the footer, although it is written again below, so that a full disk fails here, where the
        // write can be undone.
        let footer = encode_footer(self.id, epoch, at, &index, sum);
        self.write(&[IoSlice::new(&record.encode()), IoSlice::new(&footer)], state.position, false)?;

        let Some((dir, path)) = &state.place else {
            return Err(self.error(ErrorCode::ErrorIo, "it has no file in any data directory"));
        };

        let header = FileHeader {
            chunk: self.id,
            epoch,
            capacity: state.capacity,
            cluster: self.shared.cluster,
            sealed: true,
        };

        let _sync_guard = self.syncing.lock();
        let _call = dir.changes.begin();
        self.check_synced(&self.snapshot())?;

        let end = recovery::write_footer(&**file, &header, epoch, at, &index, sum)
            .map_err(|error| self.sync_failed(dir, "sealing", path, error))?;

        self.shared.cache.keep_file((self.id, state.generation), Arc::clone(file));
        self.note_open_file();
        self.shared.cache.keep_index((self.id, state.generation), index);
        let mut now = self.state.lock();
        dir.account(end.saturating_sub(now.file_bytes), now.file_bytes.saturating_sub(end));
        *self.index.lock() = Vec::new();
        now.phase = Phase::Sealed;
        now.epoch = epoch;
        now.file = None;
        (now.position, now.file_bytes, now.synced) = (end, end, now.length);
        now.broken = None;

        if now.corruption_found {
            // Of a chunk that is not sealed nobody takes note.
            drop(now);
            self.shared.note(self.id);
        }
        Ok(())
    }

    /// Closes the file of an unsealed chunk. Only this descriptor is sure to learn of a failed write-back, so
    /// it is synced first. Blocks.
    pub(super) fn close(&self) -> CommandOutcome {
        if self.state.lock().file.is_some() {
            let may_close = self.sync().is_ok() || self.state.lock().sync_failed;
            if may_close {
                self.state.lock().file = None;
            } else {
                self.note_open_file();
            }
        }
        self.settled()
    }

    /// Removes the chunk for good. One that is not here is removed. Blocks.
    ///
    /// # Errors
    /// What the disk says.
    pub fn delete(&self) -> FsResult<()> {
        let state = self.snapshot();
        let Some((dir, path)) = &state.place else { return Ok(()) };
        let _call = dir.changes.begin();
        let _unlinking = self.unlinking.lock();
        if !dir.is_detached() {
            durable::remove(&*self.shared.env.disk, path).map_err(|error| failed("removing", path, error))?;
        }
        dir.account(0, state.file_bytes);

        let gone = Self::absent(self.id, Arc::clone(&self.shared)).snapshot();
        {
            let mut now = self.state.lock();
            *self.index.lock() = Vec::new();
            *now = gone;
        }

        self.shared.cache.forget((self.id, state.generation));
        Ok(())
    }
}
