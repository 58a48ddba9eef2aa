//! The Raft log: a series of append-only files of checksummed records, behind openraft's storage traits.
//!
//! `writer.rs` appends the records of `record.rs` as `framing.rs` lays them out, and syncs small appends in
//! `journal/`. `index.rs` serves reads. `recovery.rs` reads the files at startup, with the help of
//! `torn_tail.rs`.
//!
//! A leader syncs an entry before it replicates it. Doing both at once is faster, but openraft 0.9 resumes a
//! leader's term after a restart, so a leader must never lose an entry that a follower has.

mod file;
mod framing;
mod index;
mod journal;
mod openraft_traits;
mod record;
mod recovery;
#[cfg(test)]
mod tests;
mod torn_tail;
mod writer;

use crate::storage::Storage;
use crate::storage::disk_reserve::DiskReserve;
use crate::storage::identity::KnownLevel;
use crate::storage::raft_meta::{LogId, Vote};
use dfs_env::Env;
use dfs_env::disk::if_exists;
use framing::Format;
use index::{Found, Index};
use openraft::LogIdOptionExt;
use parking_lot::Mutex;
use record::Record;
pub use record::{LogState, StoredPayload};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use writer::{Unsynced, Writer};

/// The open log. Clones are handles to the same log, and only one may change it at a time.
#[derive(Clone)]
pub struct LogStore(Arc<Shared>);

struct Shared {
    env: Env,
    storage: Storage,
    /// Held across file I/O, and locked before the disk reserve. None: the log is closed.
    writer: Mutex<Option<Writer>>,
    /// A leaf lock. None: the log is closed.
    index: Mutex<Option<Index>>,
    /// Raft's commit index, which is written with the next entries. A leaf lock.
    committed: Mutex<Option<LogId>>,
    /// Held while purged files are removed, and locked before `index`.
    removing: Mutex<()>,
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the Raft log is closed")
}

impl LogStore {
    /// Opens the log in a directory, which is created if missing. It uses the formats that `level` allows. Blocks.
    ///
    /// # Errors
    /// When a file cannot be read or written, or has damage that is not a torn last write.
    pub fn open(
        env: &Env,
        storage: &Storage,
        dir: &Path,
        disk_reserve: &Arc<DiskReserve>,
        level: &Arc<KnownLevel>,
    ) -> io::Result<Self> {
        let (index, last) = recovery::open(&*env.disk, dir, Format::at_level(level.recorded()))?;
        let file_bytes = storage.log_file_bytes();
        let mut writer =
            Writer::new(&env.disk, dir, disk_reserve, Arc::clone(level), file_bytes, index.state, last);
        writer.seal()?;

        Ok(Self(Arc::new(Shared {
            env: env.clone(),
            storage: storage.clone(),
            writer: Mutex::new(Some(writer)),
            index: Mutex::new(Some(index)),
            committed: Mutex::default(),
            removing: Mutex::default(),
        })))
    }

    /// [`Self::open`] for a directory on which no master runs.
    ///
    /// # Errors
    /// As that.
    pub fn open_offline(dir: &Path) -> io::Result<Self> {
        Self::open(&Env::real(), &Storage::Disk, dir, &Arc::new(DiskReserve::unlimited()), &Arc::default())
    }

    fn with_index<T>(&self, act: impl FnOnce(&mut Index) -> T) -> io::Result<T> {
        self.0.index.lock().as_mut().map(act).ok_or_else(closed)
    }

    /// The durable vote and the ends of the log.
    ///
    /// # Errors
    /// When the log is closed.
    pub fn state(&self) -> io::Result<LogState> {
        self.with_index(|index| index.state)
    }

    /// The last purged and the last log id.
    ///
    /// # Errors
    /// When the log is closed.
    pub fn ends(&self) -> io::Result<(Option<LogId>, Option<LogId>)> {
        self.state().map(|state| (state.purged, state.last))
    }

    /// The positions that the log's files span, in bytes since its creation.
    ///
    /// # Errors
    /// When the log is closed.
    pub fn span(&self) -> io::Result<Range<u64>> {
        self.with_index(|index| index.span())
    }

    /// Reads the entries in a range, and stops once they total `max_bytes`.
    ///
    /// # Errors
    /// When the log is closed, or an entry is damaged.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<(LogId, StoredPayload)>> {
        let load = |(id, found)| match found {
            Found::Cached(payload) => Ok((id, payload)),
            Found::Stored(location) => match location.read()? {
                Record::Entry(stored, payload) if stored == id => Ok((id, payload)),
                _ => Err(file::damaged(&location.file.path, "another record has replaced an entry")),
            },
        };
        self.with_index(|index| index.find(range, max_bytes))?.into_iter().map(load).collect()
    }

    fn write(&self, records: Vec<Record>) -> io::Result<Unsynced> {
        self.0.writer.lock().as_mut().ok_or_else(closed)?.write(records)
    }

    /// Makes a write durable, and only then visible.
    fn sync(&self, write: Unsynced) -> io::Result<()> {
        let records = self.0.writer.lock().as_mut().ok_or_else(closed)?.sync(write)?;
        let add = |index: &mut Index| records.into_iter().try_for_each(|(record, at)| index.add(record, at));
        self.with_index(add)?.map_err(io::Error::other)
    }

    /// Writes records, and returns when they are durable.
    async fn store(&self, records: Vec<Record>) -> io::Result<()> {
        let log = self.clone();
        let sync_time = self.0.storage.sync_time();
        if sync_time.is_zero() {
            return self.0.env.blocking(move || log.sync(log.write(records)?)).await;
        }

        // A simulated crash can fall between the two.
        let write = self.write(records)?;
        tokio::time::sleep(sync_time).await;
        self.0.env.blocking(move || log.sync(write)).await
    }

    /// Stores a vote before Raft runs. Blocks.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn set_vote(&self, vote: Vote) -> io::Result<()> {
        self.sync(self.write(vec![Record::Vote(vote)])?)
    }

    /// Appends entries. The commit index is not worth a sync of its own, so it goes with them.
    async fn append_entries(&self, entries: Vec<(LogId, StoredPayload)>) -> io::Result<()> {
        let Some(last) = entries.last().map(|(id, _)| *id) else { return Ok(()) };
        let stored = self.state()?.committed;
        let committed = self.0.committed.lock().filter(|id| stored < Some(*id) && *id <= last);

        // After the entries: if it came first, a power loss could tear it and leave complete entries after the
        // damage, which below level 8 is refused.
        let entries = entries.into_iter().map(|(id, payload)| Record::Entry(id, payload));
        self.store(entries.chain(committed.map(Record::Commit)).collect()).await
    }

    /// Removes the entries from index `from` on.
    async fn truncate_from(&self, from: u64) -> io::Result<()> {
        let mut kept = self.state()?.purged;
        if from != kept.next_index() {
            let previous = self.with_index(|index| index.id_of(from.checked_sub(1)?))?;
            kept = Some(previous.ok_or_else(|| io::Error::other(format!("no entry precedes entry {from}")))?);
        }
        self.store(vec![Record::Truncate(kept)]).await
    }

    /// Removes the entries up to and including `upto`. Their files stay until [`Self::remove_purged_files`].
    async fn purge_upto(&self, upto: LogId) -> io::Result<()> {
        let LogState { last, committed, purged, .. } = self.state()?;
        if upto.index < purged.next_index() {
            return Ok(());
        }

        // A leader's checkpoint may reach beyond uncommitted entries of a later term than its own last one.
        let is_stale = last.is_some_and(|last| last.index < upto.index && last > upto);
        let truncation = is_stale.then(|| Record::Truncate(committed.max(purged)));
        self.store(truncation.into_iter().chain([Record::Purge(upto)]).collect()).await
    }

    /// Removes the files that have only purged entries. Blocks, but delays no append.
    ///
    /// # Errors
    /// When one cannot be removed. The next call tries again.
    pub(crate) fn remove_purged_files(&self) -> io::Result<()> {
        let _removing = self.0.removing.lock();
        let disk = &self.0.env.disk;

        // One by one, because releases below level 8 refuse a gap.
        while let Ok(Some(file)) = self.with_index(|index| index.purged_files.front().cloned()) {
            if_exists(disk.remove(&file.path))?;
            disk.sync_dir(file.path.parent().unwrap_or(&file.path))?;
            self.with_index(|index| index.purged_files.pop_front())?;
        }
        Ok(())
    }

    /// Syncs what is left and releases the directory. Blocks.
    pub fn close(&self) {
        let writer = self.0.writer.lock().take();
        if let Some(Err(error)) = writer.map(Writer::close) {
            tracing::warn!(%error, "cannot close the Raft log cleanly; the next start recovers it");
        }

        let _no_removal = self.0.removing.lock();
        self.0.index.lock().take();
    }
}
