//! The cluster history that this daemon serves (I11): the file `HISTORY` in every data directory.
//!
//! A daemon records the history of the first master that admits it and refuses every other one afterwards.
//! The file stands beside `IDENTITY`, which older programs would refuse with a new key in it.

use super::identity::StartError;
use crate::store::dirs::{DataDir, PATIENCE_MS};
use crate::store::durable;
use dfs_env::Env;
use dfs_env::defect::{self, Defect};
use dfs_env::disk::Disk;
use dfs_proto::error::ErrorCode;
use dfs_proto::{FeatureLevel, FsError, FsResult, history};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The name of the file in a data directory.
pub const FILE: &str = "HISTORY";
/// How long a disk is waited for that may hang.
const PATIENCE: Duration = Duration::from_millis(PATIENCE_MS);
/// The pause before a write that failed is repeated.
const RETRY: Duration = Duration::from_secs(30);

/// The text of the file. Unknown keys are ignored, so that a later release can add some.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    history: String,
    /// The feature level that the cluster had when the daemon last heard of it.
    level: u32,
    /// The term of the last restored master that the daemon did not follow (`succession.rs`).
    declined: Option<u64>,
}

/// The recorded history.
pub struct History {
    env: Env,
    /// No other lock is held with it.
    current: Mutex<Option<Record>>,
    /// A leaf lock.
    files: Mutex<Vec<Arc<HistoryFile>>>,
}

/// `HISTORY` of one data directory.
struct HistoryFile {
    dir: Arc<DataDir>,
    /// What is on the disk, and the time since boot before which no write is tried. No other lock is held
    /// with it.
    stored: Mutex<(Option<Record>, Duration)>,
    /// Held by the thread that writes.
    writing: Arc<Semaphore>,
}

impl HistoryFile {
    fn new(dir: &Arc<DataDir>, stored: Option<Record>) -> Arc<Self> {
        let stored = Mutex::new((stored, Duration::ZERO));
        Arc::new(Self { dir: Arc::clone(dir), stored, writing: Arc::new(Semaphore::new(1)) })
    }
}

impl History {
    /// Reads the records of the data directories. Blocks.
    ///
    /// # Errors
    /// Usage: two directories have recorded different histories.
    pub fn open(env: Env, dirs: &[Arc<DataDir>]) -> Result<Self, StartError> {
        let mut current: Option<(Record, &Path)> = None;
        let mut files = Vec::new();
        for dir in dirs.iter().filter(|dir| dir.failure().is_none()) {
            let stored = read(&*env.disk, dir);
            match (&current, &stored) {
                (Some((first, path)), Some(record)) if first.history != record.history => {
                    return Err(StartError::Usage(format!(
                        "{} belongs to cluster history {}, but {} to history {}: \
                         remove the wrong one from `data`",
                        dir.path.display(),
                        record.history,
                        path.display(),
                        first.history
                    )));
                }
                (Some((first, _)), Some(record))
                    if (first.level, first.declined) >= (record.level, record.declined) => {}
                (_, Some(record)) => current = Some((record.clone(), &dir.path)),
                (_, None) => {}
            }

            files.push(HistoryFile::new(dir, stored));
        }

        Ok(Self { env, current: Mutex::new(current.map(|(record, _)| record)), files: Mutex::new(files) })
    }

    /// Adds a directory, which gets the record with the next [`History::store`]. Blocks.
    ///
    /// # Errors
    /// Usage: it has recorded another history.
    pub fn add(&self, dir: &Arc<DataDir>) -> Result<(), StartError> {
        let stored = read(&*self.env.disk, dir);
        if let Some(other) = stored.as_ref().filter(|record| record.history != self.identity()) {
            return Err(StartError::Usage(format!(
                "it belongs to another cluster history, {}",
                other.history
            )));
        }

        let mut files = self.files.lock();
        files.retain(|old| old.dir.path != dir.path);
        files.push(HistoryFile::new(dir, stored));
        Ok(())
    }

    pub fn remove(&self, path: &Path) {
        self.files.lock().retain(|file| file.dir.path != path);
    }

    /// The identity of the recorded history; empty before the first adoption.
    pub fn identity(&self) -> String {
        self.current.lock().as_ref().map(|record| record.history.clone()).unwrap_or_default()
    }

    /// Checks the history in a master's welcome, and adopts it if there is none yet. A master that supports
    /// only feature level 1 names none; it is accepted until the cluster is known to have left that level.
    ///
    /// # Errors
    /// `ERROR_WRONG_CLUSTER`: the master must not be followed.
    pub fn accept(&self, theirs: &str, level: u32) -> FsResult<()> {
        if defect::has(Defect::HistoryUnchecked) {
            return Ok(());
        }

        let mut current = self.current.lock();
        let refuse = |text| Err(FsError::new(ErrorCode::ErrorWrongCluster, text));
        match current.as_ref() {
            Some(ours) if theirs.is_empty() && ours.level > FeatureLevel::V1.get() => refuse(format!(
                "the master supports only feature level 1, but this daemon's cluster is at level {}: \
                 start a newer dfs-master on the cluster's data directory",
                ours.level
            )),
            _ if theirs.is_empty() => Ok(()),
            Some(ours) if ours.history != theirs => {
                refuse(history::mismatch("chunk daemon", &ours.history, theirs))
            }
            Some(_) | None => {
                if current.is_none() {
                    tracing::info!(history = theirs, "adopted the cluster history");
                }
                let declined = current.as_ref().and_then(|record| record.declined);
                // A restore from an older backup lowers the level.
                *current = Some(Record {
                    history: theirs.to_owned(),
                    level: FeatureLevel::of(level).get(),
                    declined,
                });
                Ok(())
            }
        }
    }

    /// The term of the last restored master that the daemon did not follow.
    pub fn declined(&self) -> Option<u64> {
        self.current.lock().as_ref()?.declined
    }

    /// Records that the daemon does not follow the restored master of this term.
    pub async fn decline(&self, term: u64) {
        if let Some(record) = self.current.lock().as_mut() {
            record.declined = Some(term);
        }
        self.store().await;
    }

    /// Notes the feature level that the accepted master reports; 0: it reports none.
    pub fn observe_level(&self, level: u32) {
        if let Some(record) = self.current.lock().as_mut() {
            record.level = record.level.max(level);
        }
    }

    /// Writes the record to every directory that lacks it, and waits a bounded time for that. A failure is
    /// logged and retried by a later call: a daemon with a full disk must still follow its master, whose
    /// deletions free space.
    pub async fn store(&self) {
        let writes = self.begin_writes();
        if writes.is_empty() {
            return;
        }

        if tokio::time::timeout(PATIENCE, futures::future::join_all(writes)).await.is_err() {
            tracing::warn!("a disk has not recorded the cluster history yet");
        }
    }

    /// As [`History::store`], without waiting.
    pub fn store_in_background(&self) {
        drop(self.begin_writes());
    }

    fn begin_writes(&self) -> Vec<tokio::task::JoinHandle<()>> {
        let Some(record) = self.current.lock().clone() else { return Vec::new() };
        let now = self.env.clock.boot();
        let begin = |file: &Arc<HistoryFile>| {
            let (stored, not_before) = file.stored.lock().clone();
            let is_current = stored.as_ref() == Some(&record);
            if is_current || now < not_before || file.dir.failure().is_some() {
                return None;
            }

            let writing = Arc::clone(&file.writing).try_acquire_owned().ok()?;
            let env = self.env.clone();
            let file = Arc::clone(file);
            let record = record.clone();
            Some(tokio::spawn(async move {
                let disk = Arc::clone(&env.disk);
                let dir = Arc::clone(&file.dir);
                let text = toml::to_string(&record);
                let write = move || {
                    durable::replace(&*disk, &dir.path.join(FILE), text.map_err(io::Error::other)?.as_bytes())
                };
                match env.blocking(write).await {
                    Ok(()) => file.stored.lock().0 = Some(record),
                    Err(error) => {
                        tracing::warn!(
                            dir = %file.dir.path.display(),
                            %error,
                            "cannot record the cluster history"
                        );
                        file.stored.lock().1 = now + RETRY;
                    }
                }
                drop(writing);
            }))
        };
        let files = self.files.lock().clone();
        files.iter().filter_map(begin).collect()
    }
}

/// A record that cannot be read counts as none: the master then admits a daemon with chunks only if it has
/// registered it.
fn read(disk: &dyn Disk, dir: &DataDir) -> Option<Record> {
    let path = dir.path.join(FILE);
    let record = match disk.read(&path) {
        Ok(bytes) => std::str::from_utf8(&bytes).ok().and_then(|text| toml::from_str::<Record>(text).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => None,
    };
    let record = record.filter(|record| !record.history.is_empty());
    if record.is_none() {
        tracing::error!(path = %path.display(), "this file cannot be read and will be written again");
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(paths: &[&Path]) -> Result<History, StartError> {
        let dirs: Vec<_> = paths.iter().map(|path| DataDir::new((*path).to_owned(), None)).collect();
        History::open(Env::real(), &dirs)
    }

    async fn adopt(paths: &[&Path], identity: &str, level: u32) {
        let history = open(paths).expect("opened");
        history.accept(identity, level).expect("accepted");
        futures::future::join_all(history.begin_writes()).await;
    }

    #[tokio::test]
    async fn every_directory_remembers_the_history_and_directories_of_two_are_refused() {
        let homes = [(); 3].map(|()| tempfile::tempdir().expect("temporary directory"));
        let [a, b, c] = homes.each_ref().map(tempfile::TempDir::path);
        adopt(&[a], "aa", 1).await;
        adopt(&[a, b], "aa", 1).await;
        let history = open(&[b]).expect("opened");
        assert!(history.accept("bb", 1).expect_err("refused").message.contains("history aa"));
        assert_eq!(history.identity(), "aa");
        adopt(&[c], "bb", 1).await;
        assert!(matches!(open(&[a, c]), Err(StartError::Usage(_))));
        std::fs::write(c.join(FILE), b"\xff").expect("written");
        assert_eq!(open(&[c, a]).expect("opened").identity(), "aa");
    }

    #[tokio::test]
    async fn a_master_without_a_history_is_followed_at_level_1_only() {
        let home = tempfile::tempdir().expect("temporary directory");
        adopt(&[home.path()], "aa", 1).await;
        let history = open(&[home.path()]).expect("opened");
        assert_eq!(history.accept("", 0), Ok(()));
        history.observe_level(2);
        futures::future::join_all(history.begin_writes()).await;
        assert!(open(&[home.path()]).expect("opened").accept("", 0).is_err());
    }
}
