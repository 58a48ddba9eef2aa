//! Leader fencing: persists the highest Raft term seen in a command or welcome, so that the daemon rejects
//! destructive commands from a deposed leader even after a restart.
//!
//! The file `TERM` in each data directory has two slots of one sector each. A new term overwrites the older
//! slot, so the file never grows. A daemon with a full disk can thus follow a new leader and run the deletes
//! that free space.
//!
//! A daemon that cannot write any disk follows the leader too: it sends heartbeats, and serves reads and
//! copies. It rejects every command that changes data, because after a restart it could obey an earlier
//! leader.
//!
//! ```text
//!   0        8              16     20            512                    1024
//!   │ magic  │ term, u64 LE │ CRC  │ zeros       │ the other slot       │
//! ```

use crate::store::dirs::{DataDir, PATIENCE_MS};
use crate::store::disk_watchdog::slot;
use crate::store::durable;
use dfs_env::Env;
use dfs_env::defect::{self, Defect};
use dfs_env::disk::{Disk, DiskFile, OpenMode};
use dfs_proto::checksum::crc32c;
use dfs_proto::error::ErrorCode;
use dfs_proto::{FsError, FsResult};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;

const MAGIC: [u8; 8] = *b"dfs term";
/// The largest unit that a disk writes atomically.
const SLOT: usize = 512;
/// What is written of a slot.
const RECORD: usize = 20;
/// How long a disk is waited for that may hang.
const PATIENCE: Duration = Duration::from_millis(PATIENCE_MS);

/// The highest term seen.
pub struct TermFence {
    env: Env,
    /// A leaf lock.
    files: Mutex<Vec<Arc<TermFile>>>,
    highest: Mutex<u64>,
}

/// `TERM` of one data directory.
struct TermFile {
    dir: Arc<DataDir>,
    path: PathBuf,
    /// The highest term that is on its disk.
    kept: AtomicU64,
    /// Held by the thread that writes: a disk that hung may go on, and must not write a lower term over a
    /// higher one.
    writing: Arc<Semaphore>,
}

impl TermFence {
    /// Reads the term from the data directories. A new directory gets its file now, while it may have free
    /// space. Blocks.
    #[must_use]
    pub fn open(env: Env, dirs: &[Arc<DataDir>]) -> Self {
        let mut highest = 0;
        let mut files = Vec::with_capacity(dirs.len());
        for dir in dirs.iter().filter(|dir| dir.failure().is_none()) {
            let file = TermFile::new(Arc::clone(dir));
            match durable::outwait_shortage(|| file.open(&*env.disk)) {
                Ok(term) => highest = highest.max(term),
                // Also after a shortage: without its term, the directory would obey a deposed leader.
                Err(error) => {
                    dir.fail(&FsError::from(error).during(format_args!("opening {}", file.path.display())));
                }
            }
            files.push(Arc::new(file));
        }
        Self { env, files: Mutex::new(files), highest: Mutex::new(highest) }
    }

    /// Gives a further directory the highest term, and every later one. Blocks.
    ///
    /// # Errors
    /// What its disk says.
    pub fn add(&self, dir: &Arc<DataDir>) -> io::Result<()> {
        let file = TermFile::new(Arc::clone(dir));
        let stored = file.open(&*self.env.disk)?;
        let highest = self.highest();
        if stored < highest {
            file.write(&*self.env.disk, highest)?;
        }

        let _is_stale = self.observe(stored);
        let mut files = self.files.lock();
        files.retain(|old| old.dir.path != dir.path);
        files.push(Arc::new(file));
        Ok(())
    }

    /// Stops using a directory, whose copy of the term no longer counts.
    pub fn remove(&self, path: &Path) {
        self.files.lock().retain(|file| file.dir.path != path);
    }

    /// The highest term seen; 0: none.
    #[must_use]
    pub fn highest(&self) -> u64 {
        *self.highest.lock()
    }

    /// Whether this daemon has ever followed a leader.
    #[must_use]
    pub fn has_followed(&self) -> bool {
        *self.highest.lock() > 0
    }

    /// Follows the leader of this term: lower ones are refused from here on, until a restart at least.
    ///
    /// # Errors
    /// ERROR_NOT_LEADER for a term that is over.
    pub fn observe(&self, term: u64) -> FsResult<()> {
        let mut highest = self.highest.lock();
        if term < *highest && !defect::has(Defect::TermUnchecked) {
            let text = format!("term {term} is stale: term {highest} was seen");
            return Err(FsError::new(ErrorCode::ErrorNotLeader, text));
        }
        *highest = term.max(*highest);
        Ok(())
    }

    /// Follows the leader of this term, after a restart too: before anything is changed or promised on its
    /// order.
    ///
    /// # Errors
    /// ERROR_NOT_LEADER for a term that is over; when no directory took it, ERROR_TIMED_OUT or what a disk
    /// says.
    pub async fn keep(&self, term: u64) -> FsResult<()> {
        self.observe(term)?;
        let files = self.files.lock().clone();
        let is_kept = || files.iter().any(|file| file.kept() >= term);
        // One disk is enough: others that stand still get it when they go on.
        let lacks = |file: &&Arc<TermFile>| {
            let is_awaited = !is_kept() || file.dir.changes.stalled_for() < PATIENCE;
            file.kept() < term && file.dir.failure().is_none() && is_awaited
        };
        let lacking: Vec<_> = files.iter().filter(lacks).cloned().collect();

        if !lacking.is_empty() {
            let writes = lacking.into_iter().map(|file| file.raise(self.env.clone(), term));
            let written = tokio::time::timeout(PATIENCE, futures::future::join_all(writes)).await;
            if !is_kept() {
                let late = || {
                    FsError::new(ErrorCode::ErrorTimedOut, format!("no disk has persisted term {term} yet"))
                };
                let failed = written.ok().and_then(|written| written.into_iter().find_map(Result::err));
                return Err(failed.unwrap_or_else(late));
            }
        }

        if !is_kept() {
            let text = format!("term {term} cannot be persisted: every data directory has failed");
            return Err(FsError::new(ErrorCode::ErrorIo, text));
        }

        // A higher one may have been seen meanwhile.
        self.observe(term)
    }
}

impl TermFile {
    fn new(dir: Arc<DataDir>) -> Self {
        let path = dir.path.join("TERM");
        Self { dir, path, kept: AtomicU64::new(0), writing: Arc::new(Semaphore::new(1)) }
    }

    fn kept(&self) -> u64 {
        self.kept.load(Ordering::Relaxed)
    }

    /// Writes a term unless a higher one is there, durably. Goes on when nobody waits for it any more.
    async fn raise(self: Arc<Self>, env: Env, term: u64) -> FsResult<()> {
        let write_permit = slot(&self.writing).await;
        let disk = Arc::clone(&env.disk);
        let write = move || {
            let _call = self.dir.changes.begin();
            let written = if self.kept() < term { self.write(&*disk, term) } else { Ok(()) };
            drop(write_permit);
            Ok(written.map_err(|error| {
                let error = durable::failed("writing", &self.path, error);
                self.dir.fail(&error);
                error
            }))
        };
        env.blocking(write).await.unwrap_or_else(|error| Err(error.into()))
    }

    /// The term in the file. Recreates a file that is missing or has the older text format.
    fn open(&self, disk: &dyn Disk) -> io::Result<u64> {
        let term = self.read(disk)?;
        self.kept.store(term, Ordering::Relaxed);
        Ok(term)
    }

    fn read(&self, disk: &dyn Disk) -> io::Result<u64> {
        let bytes = match disk.read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };

        let term = match slots(&bytes).into_iter().flatten().max() {
            Some(term) => return Ok(term),
            None if bytes.is_empty() => 0,
            None => line(&bytes).unwrap_or_else(|| {
                tracing::error!(path = %self.path.display(), "this file holds no valid term; ignored");
                0
            }),
        };
        disk.replace(&self.path, &file_of(term))?;
        Ok(term)
    }

    /// Writes a term that is higher than any before, durably.
    fn write(&self, disk: &dyn Disk, term: u64) -> io::Result<()> {
        self.write_slot(disk, term)?;
        self.kept.store(term, Ordering::Relaxed);
        Ok(())
    }

    fn write_slot(&self, disk: &dyn Disk, term: u64) -> io::Result<()> {
        let file = match disk.open(&self.path, OpenMode::Write) {
            Ok(file) if file.len()? == 2 * SLOT as u64 => file,
            // The file could not be created at startup, or was removed since.
            Ok(_) => return disk.replace(&self.path, &file_of(term)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return disk.replace(&self.path, &file_of(term));
            }
            Err(error) => return Err(error),
        };
        let [first, second] = slots(&contents(&*file)?);
        let at = if first <= second { 0 } else { SLOT };
        file.write_all_at(&record(term), at as u64)?;
        file.sync_data()
    }
}

fn contents(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.append_exact_at(&mut bytes, 2 * SLOT, 0)?;
    Ok(bytes)
}

fn record(term: u64) -> [u8; RECORD] {
    let mut record = [0; RECORD];
    record[..8].copy_from_slice(&MAGIC);
    record[8..16].copy_from_slice(&term.to_le_bytes());
    let sum = crc32c(&record[..16]);
    record[16..].copy_from_slice(&sum.to_le_bytes());
    record
}

/// A whole file with one term.
fn file_of(term: u64) -> Vec<u8> {
    let mut bytes = vec![0; 2 * SLOT];
    bytes[..RECORD].copy_from_slice(&record(term));
    bytes
}

/// The terms of both slots; None for one that was never written, or not whole.
fn slots(bytes: &[u8]) -> [Option<u64>; 2] {
    [0, SLOT].map(|at| {
        let found = bytes.get(at..at + RECORD)?;
        let term = u64::from_le_bytes(found[8..16].try_into().ok()?);
        (found == record(term)).then_some(term)
    })
}

/// `term = 7`, as the first version wrote it.
fn line(bytes: &[u8]) -> Option<u64> {
    std::str::from_utf8(bytes).ok()?.trim().strip_prefix("term = ")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::path::Path;

    fn dir(path: &Path) -> Arc<DataDir> {
        DataDir::new(path.to_owned(), None)
    }

    fn open(root: &Path) -> TermFence {
        TermFence::open(Env::real(), &[dir(root)])
    }

    #[tokio::test]
    async fn a_lower_term_is_refused_after_a_restart_too() {
        let root = tempfile::tempdir().expect("temporary directory");
        let both = [dir(&root.path().join("a")), dir(&root.path().join("b"))];
        for dir in &both {
            std::fs::create_dir(&dir.path).expect("made");
        }
        {
            let terms = TermFence::open(Env::real(), &both);
            terms.keep(7).await.expect("higher");
            terms.keep(7).await.expect("the same");
            assert_eq!(terms.keep(6).await.expect_err("lower").code, ErrorCode::ErrorNotLeader);
        }

        let terms = TermFence::open(Env::real(), &both[1..]);
        assert_eq!(terms.keep(6).await.expect_err("lower").code, ErrorCode::ErrorNotLeader);
        terms.keep(8).await.expect("higher");
    }

    #[tokio::test]
    async fn the_file_never_grows_and_is_made_again_where_it_is_missing() {
        let root = tempfile::tempdir().expect("temporary directory");
        let terms = open(root.path());
        let path = root.path().join("TERM");
        for term in 1..=5 {
            assert_eq!(std::fs::metadata(&path).expect("there from the first moment").len(), 2 * SLOT as u64);
            terms.keep(term).await.expect("higher");
        }
        std::fs::remove_file(&path).expect("removed");
        terms.keep(6).await.expect("higher");
        assert_eq!(*open(root.path()).highest.lock(), 6);
    }

    #[tokio::test]
    async fn without_a_disk_that_takes_its_term_a_leader_is_followed_and_promised_nothing() {
        let root = tempfile::tempdir().expect("temporary directory");
        let terms = open(root.path());
        let path = root.path().join("TERM");
        terms.keep(5).await.expect("written");
        std::fs::remove_file(&path).expect("removed");
        std::fs::create_dir(&path).expect("nothing can be written there");
        terms.observe(6).expect("followed");
        for _ in 0..2 {
            assert_eq!(terms.keep(6).await.expect_err("on no disk").code, ErrorCode::ErrorIo);
        }
        assert_eq!(terms.observe(5).expect_err("over").code, ErrorCode::ErrorNotLeader);
        assert_eq!(terms.keep(5).await.expect_err("over").code, ErrorCode::ErrorNotLeader);
    }

    #[test]
    fn what_the_first_version_wrote_is_known() {
        let root = tempfile::tempdir().expect("temporary directory");
        for (text, term) in [("term = 41\n", 41), ("term = \n", 0), ("\0\0\0", 0)] {
            std::fs::write(root.path().join("TERM"), text).expect("written");
            assert_eq!(*open(root.path()).highest.lock(), term);
            assert_eq!(*open(root.path()).highest.lock(), term, "recreated");
        }
    }

    proptest! {
        /// Whatever a crash leaves of the slot that is being written, the term before it is known.
        #[test]
        fn a_torn_write_loses_no_term_that_was_written(
            terms in prop::collection::btree_set(any::<u64>(), 1..6),
            torn in 0..RECORD,
            garbage in any::<u8>(),
        ) {
            let root = tempfile::tempdir().expect("temporary directory");
            let file = TermFile::new(dir(root.path()));
            let disk = Env::real().disk;
            file.open(&*disk).expect("new");
            let terms: Vec<u64> = terms.into_iter().collect();
            let (last, before) = terms.split_last().expect("one at least");
            for term in before {
                file.write(&*disk, *term).expect("written");
            }
            let old = disk.read(&file.path).expect("read");
            file.write(&*disk, *last).expect("written");
            let mut bytes = disk.read(&file.path).expect("read");
            prop_assert_eq!(file.open(&*disk).expect("read"), *last);
            let at = if old[..SLOT] == bytes[..SLOT] { SLOT } else { 0 };
            let known = before.last().copied().unwrap_or(0);
            bytes[at + torn] = garbage;
            std::fs::write(&file.path, &bytes).expect("written");
            let found = file.open(&*disk).expect("read");
            prop_assert!(found == *last || found == known, "{found}");
            bytes[at..at + torn].copy_from_slice(&old[at..at + torn]);
            std::fs::write(&file.path, &bytes).expect("written");
            let found = file.open(&*disk).expect("read");
            prop_assert!(found == *last || found == known, "{found}");
        }
    }
}
