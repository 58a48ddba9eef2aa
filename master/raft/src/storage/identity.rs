//! The identity of a data directory: a lock keeps out a second process, and the file `IDENTITY` names the
//! cluster and master that own it.
//!
//! The format of `IDENTITY` is the feature level of the directory's contents. An older program therefore
//! refuses the directory before it opens the log, a checkpoint or the state store.

use super::{founding_marker, join_marker};
use crate::storage::start_error::StartError;
use dfs_env::Disk;
use dfs_env::disk::if_exists;
use dfs_proto::FeatureLevel;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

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

const FILE: &str = "IDENTITY";
const ROLE: &str = "master";

/// The lock on a data directory.
pub type DirLock = Box<dyn Any + Send + Sync>;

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
pub fn lock(disk: &dyn Disk, dir: &Path) -> Result<DirLock, StartError> {
    disk.create_dir_all(dir).map_err(|error| failed(dir, "cannot make the data directory", &error))?;
    if let Err(error) = disk.overwrite_in_place(dir) {
        tracing::warn!(%error, "cannot turn copy-on-write off: a full disk may stop this master");
    }

    disk.lock(&dir.join("LOCK")).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => {
            StartError::Failed(format!("{} is in use by another process", dir.display()))
        }
        _ => failed(dir, "cannot write to the data directory", &error),
    })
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
pub fn claim(
    disk: &dyn Disk,
    dir: &Path,
    cluster: &str,
    node: u64,
    others: bool,
) -> Result<Claimed, StartError> {
    let lock = lock(disk, dir)?;
    let path = dir.join(FILE);
    let found = if_exists(disk.read(&path))
        .map_err(|error| failed(dir, "cannot read IDENTITY in the data directory", &error))?;
    if let Some(bytes) = found {
        let group = check(&bytes, cluster, node)
            .map_err(|reason| StartError::Usage(format!("data directory {}: {reason}", dir.display())))?;
        return Ok(Claimed { lock, group });
    }

    refuse_foreign(disk, dir)?;
    if others {
        join_marker::create(disk, dir)
            .map_err(|error| failed(dir, "cannot write to the data directory", &error))?;
    }
    disk.replace(&path, text(cluster, node, 0, FeatureLevel::V1)?.as_bytes())
        .map_err(|error| failed(dir, "cannot write IDENTITY into the data directory", &error))?;
    Ok(Claimed { lock, group: 0 })
}

/// Whether a master has ever used the directory.
pub fn exists(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    disk.exists(&dir.join(FILE))
}

/// Records that the directory belongs to a group that began with a restore or a recovery.
///
/// # Errors
/// When it cannot be written.
pub fn set_group(disk: &dyn Disk, dir: &Path, group: u64) -> io::Result<()> {
    update(disk, dir, |identity| identity.group = group)
}

fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Identity> {
    toml::from_slice(&disk.read(&dir.join(FILE))?).map_err(io::Error::other)
}

fn update(disk: &dyn Disk, dir: &Path, change: impl FnOnce(&mut Identity)) -> io::Result<()> {
    // Different tasks set the group and the level. This is a leaf lock.
    static UPDATING: Mutex<()> = Mutex::new(());
    let _updating = UPDATING.lock();
    let mut identity = read(disk, dir)?;
    change(&mut identity);
    disk.replace(&dir.join(FILE), toml::to_string(&identity).map_err(io::Error::other)?.as_bytes())
}

/// The highest feature level that this master knows to be committed, and its copy in `IDENTITY`.
#[derive(Default)]
pub struct KnownLevel {
    level: AtomicU32,
    /// Lower than `level` if `IDENTITY` could not be written.
    recorded: AtomicU32,
    /// None: it is recorded nowhere.
    dir: Option<(Arc<dyn Disk>, PathBuf)>,
}

impl KnownLevel {
    /// The level of a claimed data directory.
    ///
    /// # Errors
    /// When `IDENTITY` cannot be read.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let level = read(&**disk, dir)?.format;
        Ok(Self {
            level: AtomicU32::new(level),
            recorded: AtomicU32::new(level),
            dir: Some((Arc::clone(disk), dir.to_owned())),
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
        if let Some((disk, dir)) = &self.dir
            && let Err(error) =
                update(&**disk, dir, |identity| identity.format = identity.format.max(level.get()))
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
    #[error("its IDENTITY is damaged: not text")]
    NotText(#[from] std::str::Utf8Error),
    #[error("it belongs to cluster {found}, the cluster key is that of {expected}")]
    Cluster { found: String, expected: String },
    #[error("it belongs to a {0}, not to a {ROLE}")]
    Role(String),
    #[error("it belongs to master {found}, this is master {expected}")]
    Node { found: u64, expected: u64 },
}

/// Checks that the identity is this master's, and returns its group.
fn check(bytes: &[u8], cluster: &str, node: u64) -> Result<u64, IdentityMismatch> {
    let text = str::from_utf8(bytes)?;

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
pub fn refuse_foreign(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    let unreadable = |error| failed(dir, "cannot read the data directory", &error);
    if disk.exists(&dir.join(RECOVERY)).map_err(unreadable)? {
        let why = "a recovery in it did not finish: repeat it";
        return Err(StartError::Usage(format!("data directory {}: {why}", dir.display())));
    }

    let Some(name) = foreign(disk, dir).map_err(unreadable)? else { return Ok(()) };
    let why = if disk.exists(&dir.join(RESTORING)).map_err(unreadable)? {
        "a restore into it did not finish: repeat it".to_owned()
    } else {
        format!("it has no IDENTITY but holds {name}: refusing to use it")
    };
    Err(StartError::Usage(format!("data directory {}: {why}", dir.display())))
}

/// The name of an entry that a new data directory would not have, if any.
pub fn foreign(disk: &dyn Disk, dir: &Path) -> io::Result<Option<String>> {
    for path in disk.list(dir)? {
        let name = path.file_name().unwrap_or_default();
        let of_a_recovery = name == RECOVERY || name == BEFORE;
        let harmless = name == "LOCK"
            || name == "lost+found"
            || name == "IDENTITY.tmp"
            || name == founding_marker::FILE
            || name == dfs_transport::tls::authority::SEEDS_FILE
            || name.to_string_lossy().starts_with(dfs_transport::tls::known_masters::FILE_PREFIX)
            || of_a_recovery;
        if !harmless && !join_marker::is_marker(name) {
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
    use dfs_env::Env;
    use dfs_env::disk::RealDisk;
    use std::fs;

    fn usage(result: Result<Claimed, StartError>) -> String {
        match result.map(|claimed| claimed.group) {
            Err(StartError::Usage(line)) if !line.contains('\n') => line,
            other => panic!("expected one line about wrong use, got {other:?}"),
        }
    }

    #[test]
    fn a_level_that_cannot_be_written_is_known_but_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let _claimed = claim(&RealDisk, dir.path(), "c", 1, false).unwrap();
        let level = KnownLevel::open(&Env::real().disk, dir.path()).unwrap();
        level.raise(FeatureLevel::V6);

        fs::create_dir(dir.path().join("IDENTITY.tmp")).unwrap();
        level.raise(FeatureLevel::V7);
        assert_eq!((level.get(), level.recorded()), (FeatureLevel::V7, FeatureLevel::V6));
    }

    #[test]
    fn a_directory_is_for_one_master_of_one_cluster_and_one_process() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("a/b");
        let lock = claim(&RealDisk, &dir, "c1", 1, false).unwrap();
        let busy = claim(&RealDisk, &dir, "c1", 1, false);
        assert!(matches!(busy, Err(StartError::Failed(line)) if line.contains("in use by another process")));
        drop(lock);
        assert_eq!(claim(&RealDisk, &dir, "c1", 1, false).unwrap().group, 0);

        set_group(&RealDisk, &dir, 7).unwrap();
        assert_eq!(claim(&RealDisk, &dir, "c1", 1, false).unwrap().group, 7);
        assert!(usage(claim(&RealDisk, &dir, "c2", 1, false)).contains("belongs to cluster c1"));
        assert!(usage(claim(&RealDisk, &dir, "c1", 2, false)).contains("belongs to master 1"));

        let text = fs::read_to_string(dir.join("IDENTITY")).unwrap();
        fs::write(dir.join("IDENTITY"), text.replace("master", "chunkd")).unwrap();
        assert!(usage(claim(&RealDisk, &dir, "c1", 1, false)).contains("belongs to a chunkd"));
        fs::write(dir.join("IDENTITY"), text.replace("format = 1", "format = 9\nnew = true")).unwrap();
        assert!(
            usage(claim(&RealDisk, &dir, "c1", 1, false)).contains("format 9, this program knows 1 to 8")
        );

        fs::write(dir.join("IDENTITY"), "format = ").unwrap();
        assert!(usage(claim(&RealDisk, &dir, "c1", 1, false)).contains("damaged"));
    }

    #[test]
    fn the_feature_level_becomes_the_format_and_survives_a_restart() {
        let home = tempfile::tempdir().unwrap();
        let text = || fs::read_to_string(home.path().join("IDENTITY")).unwrap();
        drop(claim(&RealDisk, home.path(), "c1", 1, false).unwrap());
        let level = KnownLevel::open(&Env::real().disk, home.path()).unwrap();
        level.raise(FeatureLevel::V1);
        assert_eq!(text(), "format = 1\ncluster = \"c1\"\nnode = 1\nrole = \"master\"\n");
        level.raise(FeatureLevel::V2);
        set_group(&RealDisk, home.path(), 7).unwrap();
        assert!(text().starts_with("format = 2\n"), "{}", text());
        assert_eq!(claim(&RealDisk, home.path(), "c1", 1, false).unwrap().group, 7);
        assert_eq!(KnownLevel::open(&Env::real().disk, home.path()).unwrap().get(), FeatureLevel::V2);
    }

    #[test]
    fn a_directory_with_other_things_in_it_is_refused() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("thesis.txt"), "").unwrap();
        assert!(usage(claim(&RealDisk, home.path(), "c1", 1, false)).contains("thesis.txt"));
    }
}
