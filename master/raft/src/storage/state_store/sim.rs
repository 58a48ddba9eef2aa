//! The simulated state store. sled and `lsm-tree` do their own I/O, so the simulator keeps the rows in memory
//! that outlives a master. All other files of a simulated master are the real ones, on [`Disk`].
//!
//! It stands for sled, with the real `STATE` and redo journal, or for the durable fjall.

use super::sim_rows::{Left, SimKv};
use super::sled_trust::{self, RebuildReason};
use super::{applied_in, redo_journal};
use crate::state::{self, Kv, WriteSet};
use crate::storage::LOG_FILE_BYTES;
use dfs_env::Disk;
use dfs_env::defect::{self, Defect};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The state store of one simulated master. Keep it outside of the master, and start the master on it again
/// after a crash.
#[derive(Default)]
pub struct SimStore {
    pub(crate) kv: SimKv,
    traits: Mutex<Traits>,
    /// Where the redo journal is, once a master has started.
    journal_dir: Mutex<Option<(Arc<dyn Disk>, PathBuf)>>,
}

#[derive(Default, Clone, Copy)]
struct Traits {
    /// A power loss keeps what was flushed, as with fjall.
    is_durable: bool,
    /// A power loss has left arbitrary rows, which the next start finds.
    is_torn: bool,
    sync_time: Duration,
    log_file_bytes: Option<usize>,
}

impl SimStore {
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// A store that keeps its rows in `rows`.
    #[must_use]
    pub fn over(rows: Box<dyn Kv>) -> Arc<Self> {
        Arc::new(Self { kv: SimKv::new(rows), ..Self::default() })
    }

    /// From now on a power loss keeps what was flushed.
    pub fn make_durable(&self) {
        self.traits.lock().is_durable = true;
    }

    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.traits.lock().is_durable
    }

    /// From now on the master's log takes this long from a write to the end of its sync.
    pub fn set_sync_time(&self, time: Duration) {
        self.traits.lock().sync_time = time;
    }

    pub(crate) fn sync_time(&self) -> Duration {
        self.traits.lock().sync_time
    }

    /// From its next start the master's log has files of this size.
    pub fn set_log_file_bytes(&self, bytes: usize) {
        self.traits.lock().log_file_bytes = Some(bytes);
    }

    pub(crate) fn log_file_bytes(&self) -> usize {
        self.traits.lock().log_file_bytes.unwrap_or(LOG_FILE_BYTES)
    }

    /// Loses the rows that were not flushed, as the end of the process may.
    ///
    /// # Errors
    /// When the rows cannot be read.
    pub fn lose_unflushed(&self) -> io::Result<()> {
        self.kv.crash(Left::Flushed)
    }

    /// The machine loses its power.
    ///
    /// # Errors
    /// When the rows cannot be read.
    pub fn cut_power(&self) -> io::Result<()> {
        let is_torn = !self.is_durable();
        self.traits.lock().is_torn = is_torn;
        self.lose_unflushed()
    }

    /// Makes this store a copy of `other`. A copy of one that is not durable is empty.
    ///
    /// # Errors
    /// When the rows cannot be read.
    pub fn copy_from(&self, other: &Self) -> io::Result<()> {
        self.kv.crash(Left::Nothing)?;
        if other.is_durable() {
            self.make_durable();
            let rows = other.kv.all()?.into_iter().map(|(key, value)| (key, Some(value)));
            self.kv.apply(&state::write_set(rows))?;
        }
        self.kv.flush()
    }

    /// The last entry that is applied.
    ///
    /// # Errors
    /// When the rows cannot be read.
    pub fn applied(&self) -> io::Result<Option<u64>> {
        Ok(applied_in(&self.kv)?.0.map(|id| id.index))
    }

    /// The digest of the state after each entry that was applied since the last call: index and digest.
    #[must_use]
    pub fn take_digests(&self) -> Vec<(u64, u64)> {
        self.kv.take_digests()
    }

    /// The state that the master has applied.
    #[must_use]
    pub fn kv(&self) -> &dyn Kv {
        &self.kv
    }

    /// Opens the store in a data directory. After an inner error it is empty.
    pub(crate) fn open(&self, disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<Result<(), RebuildReason>> {
        if self.is_durable() {
            // All that a real one has at its start is synced.
            return self.kv.flush().map(Ok);
        }
        if std::mem::take(&mut self.traits.lock().is_torn) {
            self.kv.crash(Left::Scraps)?;
        }

        let journal_dir = dir.join("state-1");
        disk.create_dir_all(&journal_dir)?;
        let usable = match sled_trust::read(&**disk, dir)? {
            // A simulation may begin with rows.
            Ok(_) | Err(RebuildReason::New) => self.finish_batch(&**disk, &journal_dir).map_err(Into::into),
            Err(reason) => Err(reason),
        };
        if usable.is_err() {
            self.kv.crash(Left::Nothing)?;
        }

        redo_journal::remove(&**disk, &journal_dir)?;
        sled_trust::mark_in_use(&**disk, dir, 1)?;
        *self.journal_dir.lock() = Some((Arc::clone(disk), journal_dir));
        Ok(usable)
    }

    fn finish_batch(&self, disk: &dyn Disk, journal_dir: &Path) -> io::Result<()> {
        let writes = redo_journal::find(disk, journal_dir)?;
        if writes.is_empty() {
            return Ok(());
        }

        if !defect::has(Defect::RedoJournalIgnored) {
            self.kv.add_flushed(&writes);
        }
        self.lose_unflushed()
    }

    /// Flushes in two parts under the redo journal, or at once if that is not needed or cannot be written.
    pub(super) fn flush(&self) -> io::Result<()> {
        let journal_dir = self.journal_dir.lock().clone().filter(|_| !self.is_durable());
        let Some((disk, dir)) = journal_dir else { return self.kv.flush() };

        let writes = self.kv.unflushed()?;
        if writes.is_empty() || redo_journal::put(&*disk, &dir, &writes).is_err() {
            return self.kv.flush();
        }

        let first_part: WriteSet = writes.clone().into_iter().take(writes.len() / 2).collect();
        self.kv.add_flushed(&first_part);
        // A call to the disk, at which the simulator can end the process.
        disk.exists(&dir)?;
        self.kv.add_flushed(&writes);
        redo_journal::remove(&*disk, &dir)
    }
}
