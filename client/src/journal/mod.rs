//! The journal: a local record of the changes that a mount has acknowledged and the cluster does not have yet.
//!
//! ```text
//!   close, mkdir, rename … ──▶ entry written ──▶ call returns ──▶ sent ──▶ answered: the entry is done
//!                                   │ failed                   the process ends here:
//!                                   ▼                          the next mount replays the entry
//!                      the call waits for the cluster
//! ```
//!
//! An entry costs one write(2) and no sync, so it outlives the process but not a power loss. *Notes* say what
//! was sent and what is done. They are buffered, and written before the masters get the next frame: so no
//! other client can act on anything that the journal does not know of.
//!
//! `vfs/recovery/` feeds and replays the journal. `docs/design/data.md` has the limits.

pub(crate) mod backlog;
pub(crate) mod directory;
pub(crate) mod error;
mod log;
pub(crate) mod orphan;
pub(crate) mod record;
mod segment;
#[cfg(test)]
mod tests;

pub use directory::JournalId;
pub(crate) use segment::Secrets;

use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::v1::Empty;
use directory::JournalDir;
use error::JournalError;
use log::Log;
use parking_lot::Mutex;
use record::{Batch, Body, Change, Data, EntryId, Owner, Record};
use std::collections::HashMap;
use std::path::PathBuf;

/// No entry is added to a journal of this size.
pub(crate) const SIZE_LIMIT: u64 = 256 << 20;

/// Where a mount keeps its journal.
#[derive(Clone, Debug, Default)]
pub struct JournalConfig {
    /// The journal lies below the first of these that is usable.
    pub parents: Vec<PathBuf>,
    /// Further places where an earlier mount may have left one.
    pub former_parents: Vec<PathBuf>,
    /// Nothing below it is usable.
    pub mount_point: Option<PathBuf>,
}

#[derive(Clone)]
pub(crate) struct Settings {
    pub env: Env,
    pub config: JournalConfig,
    pub owner: Owner,
    pub root: InodeNo,
    pub secrets: Secrets,
    pub size_limit: u64,
}

/// Tells the states of a file's buffer apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The number of the last write, among all changes that the client has buffered.
    pub write: u64,
    /// The number of the last change of attributes.
    pub attrs: u64,
}

/// The entry with a file's buffered data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileEntry {
    pub id: EntryId,
    pub stamp: Stamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Working,
    /// No entry is tried before the next sweep.
    Failed,
    /// The next entry shows whether it works again.
    Retrying,
    /// The session is over, so its failures must not count as results.
    Sealed,
}

struct State {
    log: Log,
    health: Health,
    last_entry: u64,
    /// The entries that are not done, each with the oldest segment that it needs.
    entries: HashMap<EntryId, u64>,
    files: HashMap<InodeNo, FileEntry>,
    notes: Vec<Record>,
}

/// Its lock is taken after all others, and it calls nothing but the disk.
pub(crate) struct Journal {
    state: Mutex<State>,
}

impl Journal {
    /// A journal that cannot be created yet fails its entries, and keeps trying.
    pub fn create(settings: Settings) -> Self {
        let journal = Self::with_log(Log::new(settings));
        let mut state = journal.state.lock();
        match state.log.ensure_dir() {
            Ok(dir) => tracing::debug!(path = %dir.path().display(), "created the journal"),
            Err(error) => state.failed(&error),
        }

        drop(state);
        journal
    }

    fn with_log(log: Log) -> Self {
        let state = State {
            log,
            health: Health::Working,
            last_entry: 0,
            entries: HashMap::new(),
            files: HashMap::new(),
            notes: Vec::new(),
        };
        Self { state: Mutex::new(state) }
    }

    pub fn id(&self) -> Option<JournalId> {
        self.state.lock().log.dir.as_ref().map(|dir| dir.id)
    }

    /// From now on, nothing is written as plaintext.
    pub fn encrypt(&self) {
        self.state.lock().log.encrypts = true;
    }

    pub fn add_change(&self, change: Change) -> Result<EntryId, JournalError> {
        let mut state = self.state.lock();
        let id = state.next_entry();
        let segment = state.add(Record::of(id, Body::Change(Box::new(change))))?;
        state.entries.insert(id, segment);
        Ok(id)
    }

    /// Adds a file's entry, or replaces the one that it has.
    pub fn add_data(&self, mut data: Data, stamp: Stamp) -> Result<(), JournalError> {
        let ino = InodeNo(data.base.ino);
        let mut state = self.state.lock();
        let previous = state.files.get(&ino).copied();
        let id = previous.map_or_else(|| state.next_entry(), |previous| previous.id);
        let has_same_pieces = previous.is_some_and(|previous| previous.stamp.write == stamp.write);
        if has_same_pieces {
            data.pieces.clear();
            data.has_same_pieces = true;
        }

        let segment = state.add(Record::of(id, Body::Data(Box::new(data))))?;
        if !has_same_pieces {
            state.entries.insert(id, segment);
        }
        state.files.insert(ino, FileEntry { id, stamp });
        Ok(())
    }

    pub fn entry_of(&self, ino: InodeNo) -> Option<FileEntry> {
        self.state.lock().files.get(&ino).copied()
    }

    pub fn file_entries(&self) -> HashMap<InodeNo, FileEntry> {
        self.state.lock().files.clone()
    }

    /// Tells a journal under replay which file an entry is being written to.
    pub fn attach(&self, ino: InodeNo, id: EntryId) {
        self.state.lock().files.insert(ino, FileEntry { id, stamp: Stamp::default() });
    }

    /// Takes a file's entry away from it, because the data now goes elsewhere. The caller finishes the entry.
    pub fn detach(&self, ino: InodeNo) -> Option<EntryId> {
        self.state.lock().files.remove(&ino).map(|entry| entry.id)
    }

    pub fn finish(&self, id: EntryId) {
        self.state.lock().finish(id);
    }

    /// Finishes a file's entry, unless it has been replaced since.
    pub fn finish_file(&self, ino: InodeNo, entry: FileEntry) {
        let mut state = self.state.lock();
        if state.files.get(&ino) == Some(&entry) {
            state.files.remove(&ino);
            state.finish(entry.id);
        }
    }

    /// Buffers a note on unfinished entries.
    pub fn note(&self, note: Record) {
        let mut state = self.state.lock();
        if !state.entries.is_empty() && state.health != Health::Sealed {
            state.notes.push(note);
        }
    }

    pub fn write_notes(&self) {
        self.state.lock().write_notes();
    }

    /// Frees the space of finished entries, and ends the pause after a failure.
    pub fn sweep(&self) {
        let mut state = self.state.lock();
        if state.health == Health::Failed {
            state.health = Health::Retrying;
        }

        state.remove_finished();
        state.write_notes();
    }

    /// Keeps the unfinished entries as they are.
    pub fn seal(&self) {
        let mut state = self.state.lock();
        state.write_notes();
        state.health = Health::Sealed;
    }

    /// Seals it and gives up its directory, which has no segments if no entry is left. Also returns how many
    /// are.
    pub fn close(&self) -> Option<(JournalDir, usize)> {
        self.seal();

        let mut state = self.state.lock();
        state.remove_finished();
        Some((state.log.dir.take()?, state.entries.len()))
    }
}

impl State {
    fn next_entry(&mut self) -> EntryId {
        self.last_entry += 1;
        EntryId(self.last_entry)
    }

    /// Writes a record behind the buffered notes. Returns its segment.
    fn add(&mut self, record: Record) -> Result<u64, JournalError> {
        if matches!(self.health, Health::Failed | Health::Sealed) {
            return Err(JournalError::Unavailable);
        }
        if self.log.is_between_segments() || self.log.is_full() {
            self.remove_finished();
        }

        let written = if self.log.is_full() { Err(JournalError::Full) } else { self.write(Some(record)) };
        match &written {
            Ok(_) if self.health == Health::Retrying => {
                tracing::info!("the journal works again");
                self.health = Health::Working;
            }
            Ok(_) => {}
            Err(error) => self.failed(error),
        }
        written
    }

    fn write(&mut self, record: Option<Record>) -> Result<u64, JournalError> {
        let note_count = self.notes.len();
        let mut batch = Batch { records: std::mem::take(&mut self.notes) };
        batch.records.extend(record);
        let written = self.log.append(&batch);

        batch.records.truncate(if written.is_ok() { 0 } else { note_count });
        self.notes = batch.records;
        written
    }

    /// Without its notes a replay has only the masters' checks to go by, so they ignore the size limit.
    fn write_notes(&mut self) {
        let may_write = matches!(self.health, Health::Working | Health::Retrying) || self.log.is_full();
        if may_write
            && !self.notes.is_empty()
            && self.health != Health::Sealed
            && let Err(error) = self.write(None)
        {
            self.failed(&error);
        }
    }

    fn failed(&mut self, error: &JournalError) {
        if self.health == Health::Working {
            tracing::warn!(%error, "cannot write the journal: close and changes of names wait for the cluster");
        }
        self.health = Health::Failed;
    }

    fn finish(&mut self, id: EntryId) {
        if self.health != Health::Sealed && self.entries.remove(&id).is_some() {
            self.notes.push(Record::of(id, Body::Done(Empty {})));
        }
    }

    fn remove_finished(&mut self) {
        let needed = self.entries.values().min().copied();
        match self.log.remove_before(needed.unwrap_or(u64::MAX)) {
            Ok(()) if needed.is_none() => self.notes.clear(),
            Ok(()) => {}
            Err(error) => tracing::debug!(%error, "cannot remove a segment of the journal"),
        }
    }
}
