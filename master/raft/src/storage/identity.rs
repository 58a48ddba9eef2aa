//! The identity of a data directory: a lock keeps out a second process, and the file `IDENTITY` names the
//! cluster and master that own it.
//!
//! The format of `IDENTITY` is the feature level of the directory's contents. An older program therefore
//! refuses the directory before it opens the log, a checkpoint or the state store.

use super::files::replace_file;
use super::{founding_marker, join_marker};
use crate::storage::start_error::StartError;
use dfs_proto::FeatureLevel;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, io};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    format: u32,
    cluster: String,
    node: u64,
    role: String,
    /// Which restore or recovery began this master's Raft group, in milliseconds since 1970; 0: none. Masters
    /// of different groups have different histories and must not communicate.
    #[serde(default, skip_serializing_if = "is_formed")]
    group: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_formed(group: &u64) -> bool {
    *group == 0
}

const ROLE: &str = "master";

/// The lock on a data directory.
#[derive(Debug)]
pub struct DirLock(fs::File);

impl Drop for DirLock {
    /// Closing would not release it while a child process that has not reached exec shares the descriptor.
    fn drop(&mut self) {
        let _released_at_close = self.0.unlock();
    }
}

/// A data directory that this master has claimed.
pub struct Claimed {
    /// Keeps other processes out while it lives.
    pub lock: DirLock,
    /// Which restore or recovery began its group; 0: none.
    pub group: u64,
}

/// The file that becomes IDENTITY once a restore is complete.
pub const RESTORING: &str = "RESTORING";

fn failed(dir: &Path, action: &str, error: &io::Error) -> StartError {
    StartError::Failed(format!("{action} {}: {error}", dir.display()))
}

/// Locks a data directory against other processes, creating it if missing.
///
/// # Errors
/// `Failed` when another process uses it or it cannot be worked with.
pub fn lock(dir: &Path) -> Result<DirLock, StartError> {
    fs::create_dir_all(dir).map_err(|error| failed(dir, "cannot make the data directory", &error))?;
    if let Err(error) = super::disk_reserve::overwrite_in_place(dir) {
        tracing::warn!(%error, "cannot turn copy-on-write off: a full disk may stop this master");
    }

    let lock = fs::OpenOptions::new().create(true).append(true).open(dir.join("LOCK"));
    let lock = lock.map_err(|error| failed(dir, "cannot write to the data directory", &error))?;
    match lock.try_lock() {
        Ok(()) => Ok(DirLock(lock)),
        Err(fs::TryLockError::WouldBlock) => {
            Err(StartError::Failed(format!("{} is in use by another process", dir.display())))
        }
        Err(fs::TryLockError::Error(error)) => Err(failed(dir, "cannot lock the data directory", &error)),
    }
}

/// The text of a new identity.
///
/// # Errors
/// `Failed` when it cannot be made.
pub fn text(cluster: &str, node: u64, group: u64, level: FeatureLevel) -> Result<String, StartError> {
    let identity =
        Identity { format: level.get(), cluster: cluster.to_owned(), node, role: ROLE.to_owned(), group };
    toml::to_string(&identity).map_err(|error| StartError::Failed(error.to_string()))
}

/// Claims a data directory for one master of one cluster, creating it if missing. It stays locked while the
/// lock lives. A new directory is marked as joining if there are other masters.
///
/// # Errors
/// `Usage` when it belongs to somebody else, `Failed` when another process uses it or it cannot be worked
/// with.
pub fn claim(dir: &Path, cluster: &str, node: u64, others: bool) -> Result<Claimed, StartError> {
    let lock = lock(dir)?;
    let path = dir.join("IDENTITY");
    let group = match fs::read_to_string(&path) {
        Ok(text) => check(&text, cluster, node)
            .map_err(|reason| StartError::Usage(format!("data directory {}: {reason}", dir.display())))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            refuse_foreign(dir)?;
            if others {
                join_marker::create(dir)
                    .map_err(|error| failed(dir, "cannot write to the data directory", &error))?;
            }
            replace_file(&path, text(cluster, node, 0, FeatureLevel::V1)?.as_bytes())
                .map_err(|error| failed(dir, "cannot write IDENTITY into the data directory", &error))?;
            0
        }
        // The file was written as text, so it is corrupt or belongs to another program.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(StartError::Usage(format!(
                "data directory {}: its IDENTITY is damaged: not text",
                dir.display()
            )));
        }
        Err(error) => return Err(failed(dir, "cannot read IDENTITY in the data directory", &error)),
    };
    Ok(Claimed { lock, group })
}

/// Records that the directory belongs to a group that began with a restore or a recovery.
///
/// # Errors
/// When it cannot be written.
pub fn set_group(dir: &Path, group: u64) -> io::Result<()> {
    update(dir, |identity| identity.group = group)
}

fn read(dir: &Path) -> io::Result<Identity> {
    toml::from_str(&fs::read_to_string(dir.join("IDENTITY"))?).map_err(io::Error::other)
}

fn update(dir: &Path, change: impl FnOnce(&mut Identity)) -> io::Result<()> {
    // Different tasks set the group and the level. This is a leaf lock.
    static UPDATING: Mutex<()> = Mutex::new(());
    let _updating = UPDATING.lock();
    let mut identity = read(dir)?;
    change(&mut identity);
    replace_file(&dir.join("IDENTITY"), toml::to_string(&identity).map_err(io::Error::other)?.as_bytes())
}

/// The highest feature level that this master knows to be committed, and its copy in `IDENTITY`.
#[derive(Default)]
pub struct KnownLevel {
    level: AtomicU32,
    /// Lower than `level` if `IDENTITY` could not be written.
    recorded: AtomicU32,
    /// None with simulated storage.
    dir: Option<PathBuf>,
}

impl KnownLevel {
    /// The level of a claimed data directory.
    ///
    /// # Errors
    /// When `IDENTITY` cannot be read.
    pub fn open(dir: Option<&Path>) -> io::Result<Self> {
        let level = dir.map(read).transpose()?.map_or(0, |identity| identity.format);
        Ok(Self {
            level: AtomicU32::new(level),
            recorded: AtomicU32::new(level),
            dir: dir.map(Path::to_owned),
        })
    }

    pub fn get(&self) -> FeatureLevel {
        FeatureLevel::of(self.level.load(Ordering::Acquire))
    }

    /// The level that an older program would find.
    pub fn recorded(&self) -> FeatureLevel {
        FeatureLevel::of(self.recorded.load(Ordering::Acquire))
    }

    /// Records a committed level, before anything of that level is applied or installed. Blocks once for each
    /// new level.
    pub fn raise(&self, level: FeatureLevel) {
        if level <= self.get() {
            return;
        }
        if let Some(dir) = &self.dir
            && let Err(error) = update(dir, |identity| identity.format = identity.format.max(level.get()))
        {
            // A full disk must not stop the master. An older program still stops at the first batch, and the
            // next start tries again.
            tracing::error!(%error, %level, "cannot record the feature level in IDENTITY");
        } else {
            self.recorded.fetch_max(level.get(), Ordering::AcqRel);
        }
        self.level.fetch_max(level.get(), Ordering::AcqRel);
    }
}

/// Why a data directory is not this master's.
#[derive(Debug, thiserror::Error)]
enum IdentityMismatch {
    #[error("it has format {0}, this program knows 1 to {newest}", newest = FeatureLevel::NEWEST.get())]
    Format(i64),
    #[error("its IDENTITY is damaged: {}", .0.message().replace('\n', " "))]
    Damaged(#[from] toml::de::Error),
    #[error("it belongs to cluster {found}, the cluster key is that of {expected}")]
    Cluster { found: String, expected: String },
    #[error("it belongs to a {0}, not to a {ROLE}")]
    Role(String),
    #[error("it belongs to master {found}, this is master {expected}")]
    Node { found: u64, expected: u64 },
}

/// Checks that the identity is this master's, and returns its group.
fn check(text: &str, cluster: &str, node: u64) -> Result<u64, IdentityMismatch> {
    // The format first: a later one may have keys that this program does not know.
    let format = toml::from_str::<toml::Table>(text).ok().and_then(|keys| keys.get("format")?.as_integer());
    let newest = FeatureLevel::NEWEST.get();
    if let Some(format) = format.filter(|format| !(1..=i64::from(newest)).contains(format)) {
        return Err(IdentityMismatch::Format(format));
    }

    let found: Identity = toml::from_str(text)?;
    if found.cluster != cluster {
        Err(IdentityMismatch::Cluster { found: found.cluster, expected: cluster.to_owned() })
    } else if found.role != ROLE {
        Err(IdentityMismatch::Role(found.role))
    } else if found.node != node {
        Err(IdentityMismatch::Node { found: found.node, expected: node })
    } else {
        Ok(found.group)
    }
}

/// Refuses a directory that has no identity and is not empty.
///
/// # Errors
/// `Usage` when there is, `Failed` when it cannot be read.
pub fn refuse_foreign(dir: &Path) -> Result<(), StartError> {
    if dir.join(RECOVERY).exists() {
        let why = "a recovery in it did not finish: repeat it";
        return Err(StartError::Usage(format!("data directory {}: {why}", dir.display())));
    }
    let found = foreign(dir).map_err(|error| failed(dir, "cannot read the data directory", &error))?;
    let Some(name) = found else { return Ok(()) };
    let why = if dir.join(RESTORING).exists() {
        "a restore into it did not finish: repeat it".to_owned()
    } else {
        format!("it has no IDENTITY but holds {name}: refusing to use it")
    };
    Err(StartError::Usage(format!("data directory {}: {why}", dir.display())))
}

/// The name of an entry that a new data directory would not have, if any.
pub fn foreign(dir: &Path) -> io::Result<Option<String>> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let of_a_recovery = name == RECOVERY || name == BEFORE;
        let harmless = name == "LOCK"
            || name == "lost+found"
            || name == "IDENTITY.tmp"
            || name == founding_marker::FILE
            || name == dfs_transport::tls::authority::SEEDS_FILE
            || name.to_string_lossy().starts_with(dfs_transport::tls::known_masters::FILE_PREFIX)
            || of_a_recovery;
        if !harmless && !join_marker::is_marker(&name) {
            return Ok(Some(name.to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

/// The file that a recovery restores, and the directory that keeps the previous data.
pub const RECOVERY: &str = "RECOVERY";
pub const BEFORE: &str = "before-recovery";

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(result: Result<Claimed, StartError>) -> String {
        match result.map(|claimed| claimed.group) {
            Err(StartError::Usage(line)) if !line.contains('\n') => line,
            other => panic!("expected one line about wrong use, got {other:?}"),
        }
    }

    #[test]
    fn a_level_that_cannot_be_written_is_known_but_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let _claimed = claim(dir.path(), "c", 1, false).unwrap();
        let level = KnownLevel::open(Some(dir.path())).unwrap();
        level.raise(FeatureLevel::V6);

        fs::create_dir(dir.path().join("IDENTITY.tmp")).unwrap();
        level.raise(FeatureLevel::V7);
        assert_eq!((level.get(), level.recorded()), (FeatureLevel::V7, FeatureLevel::V6));
    }

    #[test]
    fn a_lock_ends_although_a_child_shares_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock(dir.path()).unwrap();
        let _inherited = first.0.try_clone().unwrap();

        drop(first);
        assert!(lock(dir.path()).is_ok());
    }

    #[test]
    fn a_directory_is_for_one_master_of_one_cluster_and_one_process() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("a/b");
        let lock = claim(&dir, "c1", 1, false).unwrap();
        let busy = claim(&dir, "c1", 1, false);
        assert!(matches!(busy, Err(StartError::Failed(line)) if line.contains("in use by another process")));
        drop(lock);
        assert_eq!(claim(&dir, "c1", 1, false).unwrap().group, 0);

        set_group(&dir, 7).unwrap();
        assert_eq!(claim(&dir, "c1", 1, false).unwrap().group, 7);
        assert!(usage(claim(&dir, "c2", 1, false)).contains("belongs to cluster c1"));
        assert!(usage(claim(&dir, "c1", 2, false)).contains("belongs to master 1"));

        let text = fs::read_to_string(dir.join("IDENTITY")).unwrap();
        fs::write(dir.join("IDENTITY"), text.replace("master", "chunkd")).unwrap();
        assert!(usage(claim(&dir, "c1", 1, false)).contains("belongs to a chunkd"));
        fs::write(dir.join("IDENTITY"), text.replace("format = 1", "format = 9\nnew = true")).unwrap();
        assert!(usage(claim(&dir, "c1", 1, false)).contains("format 9, this program knows 1 to 8"));

        fs::write(dir.join("IDENTITY"), "format = ").unwrap();
        assert!(usage(claim(&dir, "c1", 1, false)).contains("damaged"));
    }

    #[test]
    fn the_feature_level_becomes_the_format_and_survives_a_restart() {
        let home = tempfile::tempdir().unwrap();
        let text = || fs::read_to_string(home.path().join("IDENTITY")).unwrap();
        drop(claim(home.path(), "c1", 1, false).unwrap());
        let level = KnownLevel::open(Some(home.path())).unwrap();
        level.raise(FeatureLevel::V1);
        assert_eq!(text(), "format = 1\ncluster = \"c1\"\nnode = 1\nrole = \"master\"\n");
        level.raise(FeatureLevel::V2);
        set_group(home.path(), 7).unwrap();
        assert!(text().starts_with("format = 2\n"), "{}", text());
        assert_eq!(claim(home.path(), "c1", 1, false).unwrap().group, 7);
        assert_eq!(KnownLevel::open(Some(home.path())).unwrap().get(), FeatureLevel::V2);
    }

    #[test]
    fn a_directory_with_other_things_in_it_is_refused() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("thesis.txt"), "").unwrap();
        assert!(usage(claim(home.path(), "c1", 1, false)).contains("thesis.txt"));
    }
}
