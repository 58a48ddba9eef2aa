//! Data directory identity: the file `IDENTITY`, which binds a directory to one daemon and cluster, and the
//! lock against a second daemon.

use super::cluster_history::History;
use super::directory_list::DirectoryList;
use super::disk_states;
use super::term_fence::TermFence;
use crate::store::dirs::DataDir;
use crate::store::durable;
use dfs_env::Env;
use dfs_env::disk::Disk;
use dfs_proto::storage::NEW_DISK;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The format of data directories that this program knows.
const FORMAT: u32 = 1;
const ROLE: &str = "chunkd";

/// Why a daemon did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// What it was given makes no sense: exit status 2.
    #[error("{0}")]
    Usage(String),
    /// It makes sense and did not work: exit status 1.
    #[error("{0}")]
    Failed(String),
}

/// The text of an IDENTITY file.
#[derive(Serialize, Deserialize, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
struct Identity {
    format: u32,
    cluster: String,
    node: u64,
    role: String,
}

/// The data directories that this daemon has verified and locked.
pub struct Claim {
    pub node: u64,
    pub dirs: Vec<Arc<DataDir>>,
    pub terms: TermFence,
    pub history: History,
    pub locks: Locks,
}

/// Dropping it frees the directories for another daemon.
pub struct Locks(Vec<Arc<DataDir>>);

impl Locks {
    pub fn add(&mut self, dir: Arc<DataDir>) {
        self.0.push(dir);
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        for dir in &self.0 {
            drop(dir.lock.lock().take());
        }
    }
}

/// The result of inspecting one directory.
enum Seen {
    Ours(u64),
    New,
    Failed(String),
}

/// Data directories by whether their disks respond. Waiting for a hung disk would keep the others out of use.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct DiskProbe {
    pub good: Vec<PathBuf>,
    pub hung: Vec<PathBuf>,
    /// One of the good ones has an identity. Else it is with a disk that hangs, or there is none yet.
    pub has_identity: bool,
}

/// Which disks answer within `patience`.
pub async fn answering(env: &Env, paths: &[PathBuf], patience: Duration) -> DiskProbe {
    let asked = paths.iter().map(|path| {
        let env = env.clone();
        let path = path.clone();
        async move {
            let disk = Arc::clone(&env.disk);
            let answer = env.blocking(move || {
                // What comes back is judged when the directory is claimed.
                let has_identity = disk.read(&path.join("IDENTITY")).is_ok();
                let _synced = disk.sync_dir(&path);
                Ok(has_identity)
            });
            tokio::time::timeout(patience, answer).await.ok()
        }
    });

    let answered = futures::future::join_all(asked).await;
    let mut found = DiskProbe::default();
    for (path, answer) in paths.iter().zip(answered) {
        let kind = if answer.is_some() { &mut found.good } else { &mut found.hung };
        kind.push(path.clone());
        found.has_identity |= matches!(answer, Some(Ok(true)));
    }
    found
}

/// Takes possession of the data directories; new ones get the node's identity. Blocks.
///
/// # Errors
/// Usage: a directory belongs to another cluster, node or kind of daemon, or holds chunks of nobody. Failed:
/// another process has it, or no directory can be used.
pub fn claim(env: &Env, paths: &[PathBuf], cluster: &str) -> Result<Claim, StartError> {
    let disk = &*env.disk;
    let mut locks = Vec::new();
    let mut seen = Vec::new();
    for path in paths {
        let mut lock = None;
        seen.push(inspect(disk, path, cluster, &mut lock)?);
        locks.push(lock);
    }

    let node = agree_on_node(env, paths, &seen)?;
    let mut siblings = DirectoryList::default();
    for (path, _) in paths.iter().zip(&seen).filter(|(_, seen)| matches!(seen, Seen::Ours(_))) {
        siblings.read(disk, path);
    }

    let mut dirs = Vec::new();
    for ((path, seen), lock) in paths.iter().zip(seen).zip(locks) {
        let seen = match seen {
            Seen::New => siblings.refusal_reason(disk, path).map_or(Seen::New, Seen::Failed),
            Seen::Ours(_) | Seen::Failed(_) => seen,
        };
        let is_new = matches!(seen, Seen::New);
        let failed = match seen {
            Seen::Failed(cause) => Some(cause),
            Seen::Ours(_) => durable::make_chunk_dirs(disk, path).err().map(|error| error.to_string()),
            Seen::New => initialize(disk, path, cluster, node).err().map(|error| error.to_string()),
        };

        let dir = DataDir::new(path.clone(), failed);
        // Nobody looks at its files, and they may come back with it.
        dir.set_unread(dir.has_failed() && !is_new);
        if !dir.has_failed() {
            *dir.lock.lock() = lock;
        }
        dirs.push(dir);
    }

    if dirs.iter().all(|dir| dir.failure().is_some()) {
        let causes: Vec<String> = dirs
            .iter()
            .map(|dir| format!("{}: {}", dir.path.display(), dir.failure().unwrap_or_default()))
            .collect();
        return Err(StartError::Failed(format!("no data directory can be used: {}", causes.join("; "))));
    }

    // If no directory is usable, the startup error reports the causes instead.
    for dir in &dirs {
        if let Some(cause) = dir.failure() {
            tracing::error!(dir = %dir.path.display(), cause, "this data directory is out of use");
        }
    }

    let history = History::open(env.clone(), &dirs)?;
    siblings.store(disk, &dirs);
    let terms = TermFence::open(env.clone(), &dirs);
    Ok(Claim { node, locks: Locks(dirs.clone()), dirs, terms, history })
}

/// Takes possession of a further directory for a running daemon. True: it had the identity already, and so may
/// hold chunks. Blocks.
///
/// # Errors
/// As [`claim`].
pub fn claim_further(
    disk: &dyn Disk,
    path: &Path,
    cluster: &str,
    node: u64,
) -> Result<(Arc<DataDir>, bool), StartError> {
    let mut lock = None;
    let seen = inspect(disk, path, cluster, &mut lock)?;
    let prepared = match &seen {
        Seen::Failed(cause) => return Err(StartError::Failed(cause.clone())),
        Seen::Ours(other) if *other != node => {
            return Err(StartError::Usage(format!("it belongs to chunk daemon {other:016x}")));
        }
        Seen::Ours(_) => durable::make_chunk_dirs(disk, path),
        Seen::New => initialize(disk, path, cluster, node),
    };
    prepared.map_err(|error| StartError::Failed(error.to_string()))?;

    let dir = DataDir::new(path.to_owned(), None);
    *dir.lock.lock() = lock;
    Ok((dir, matches!(seen, Seen::Ours(_))))
}

/// The daemon that a directory belongs to, whatever its cluster; None if it has no identity. Blocks.
///
/// # Errors
/// Usage: it is no data directory of a chunk daemon. Failed: it cannot be read.
pub fn node_in(disk: &dyn Disk, path: &Path) -> Result<Option<u64>, StartError> {
    let file = path.join("IDENTITY");
    match disk.read(&file) {
        Ok(text) => parse(&file, &text).map(|identity| Some(identity.node)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StartError::Failed(format!("{}: {error}", file.display()))),
    }
}

fn parse(file: &Path, text: &[u8]) -> Result<Identity, StartError> {
    let refuse = |what: String| Err(StartError::Usage(format!("{}: {what}", file.display())));
    let identity: Identity = match std::str::from_utf8(text).map(toml::from_str) {
        Ok(Ok(identity)) => identity,
        _ => return refuse("this is no identity of a data directory".to_owned()),
    };
    if identity.format != FORMAT {
        return refuse(format!("format {}, this program knows format {FORMAT}", identity.format));
    }
    if identity.role != ROLE {
        return refuse(format!("this directory belongs to a {}, not to a {ROLE}", identity.role));
    }
    Ok(identity)
}

/// The directories that have an identity must have the same one; without any this daemon gets a new number.
fn agree_on_node(env: &Env, paths: &[PathBuf], seen: &[Seen]) -> Result<u64, StartError> {
    let mut node: Option<(u64, &Path)> = None;
    for (path, seen) in paths.iter().zip(seen) {
        let Seen::Ours(number) = seen else { continue };
        match node {
            Some((other, first)) if other != *number => {
                return Err(StartError::Usage(format!(
                    "{} belongs to node {number}, but {} to node {other}",
                    path.display(),
                    first.display()
                )));
            }
            _ => node = Some((*number, path)),
        }
    }

    // 48 bits: also a number in JSON and TOML, and never by chance the same in one cluster.
    Ok(node.map_or_else(|| (env.random() >> 16).max(1), |(node, _)| node))
}

fn inspect(
    disk: &dyn Disk,
    path: &Path,
    cluster: &str,
    lock: &mut Option<Box<dyn Any + Send + Sync>>,
) -> Result<Seen, StartError> {
    if let Err(error) = disk.create_dir_all(path) {
        return Ok(Seen::Failed(error.to_string()));
    }

    match disk.lock(&path.join("LOCK")) {
        Ok(held) => *lock = Some(held),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(StartError::Failed(format!("{} is in use by another daemon", path.display())));
        }
        Err(error) => return Ok(Seen::Failed(error.to_string())),
    }

    let file = path.join("IDENTITY");
    let text = match disk.read(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return inspect_new(disk, path),
        Err(error) => return Ok(Seen::Failed(format!("IDENTITY: {error}"))),
    };

    let identity = parse(&file, &text)?;
    if identity.cluster != cluster {
        let is_empty = matches!(inspect_new(disk, path), Ok(Seen::New));
        let hint =
            if is_empty { "; it holds no chunks: remove it if it was made with a wrong key" } else { "" };
        return Err(StartError::Usage(format!(
            "{}: this directory belongs to cluster {}, the cluster key is for {cluster}{hint}",
            file.display(),
            identity.cluster
        )));
    }

    Ok(Seen::Ours(identity.node))
}

/// A directory without an identity must not hold chunks: whose would they be?
fn inspect_new(disk: &dyn Disk, path: &Path) -> Result<Seen, StartError> {
    match first_chunk_file(disk, path) {
        Ok(None) => {}
        Ok(Some(_)) => {
            let text = format!("{} holds chunks, but its IDENTITY is missing", path.display());
            return Err(StartError::Usage(text));
        }
        Err(error) => return Ok(Seen::Failed(error.to_string())),
    }

    // While the other disks are not mounted, it would become the disk of a new daemon.
    let has = |name: &str| disk.read(&path.join(name)).is_ok();
    if has(disk_states::FILE) && !has(NEW_DISK) {
        let remedy = format!("run `dfs disk add`, or create the file {NEW_DISK} in it");
        return Ok(Seen::Failed(format!("it was removed from a chunk daemon: {remedy}")));
    }
    Ok(Seen::New)
}

/// Any file among the chunks of a data directory. Blocks.
///
/// # Errors
/// What its disk says.
pub fn first_chunk_file(disk: &dyn Disk, path: &Path) -> io::Result<Option<PathBuf>> {
    for byte in 0..=255_u8 {
        match disk.list(&path.join("chunks").join(format!("{byte:02x}"))) {
            Ok(found) if found.is_empty() => {}
            Ok(found) => return Ok(found.into_iter().next()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// The directories for chunks first, the identity last: with it the directory is complete.
fn initialize(disk: &dyn Disk, path: &Path, cluster: &str, node: u64) -> io::Result<()> {
    durable::make_chunk_dirs(disk, path)?;
    let identity = Identity { format: FORMAT, cluster: cluster.to_owned(), node, role: ROLE.to_owned() };
    let text = toml::to_string(&identity).map_err(io::Error::other)?;
    tracing::info!(dir = %path.display(), node, cluster, "a new data directory");
    durable::replace(disk, &path.join("IDENTITY"), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::disk::TestDisk;

    fn dirs(root: &Path, names: &[&str]) -> Vec<PathBuf> {
        names.iter().map(|name| root.join(name)).collect()
    }

    fn refusal(env: &Env, paths: &[PathBuf], cluster: &str) -> (bool, String) {
        match claim(env, paths, cluster).map(|_| ()).expect_err("refused") {
            StartError::Usage(text) => (true, text),
            StartError::Failed(text) => (false, text),
        }
    }

    #[test]
    fn all_directories_get_one_identity_and_keep_it() {
        let env = Env::real();
        let root = tempfile::tempdir().expect("temporary directory");
        let both = dirs(root.path(), &["a", "b"]);
        let node = claim(&env, &both[..1], "c1").expect("new").node;
        assert!(node > 0 && node < 1 << 48);
        assert_eq!(claim(&env, &both, "c1").expect("one more").node, node);
        assert_eq!(claim(&env, &both[1..], "c1").expect("known").node, node);
    }

    #[test]
    fn what_belongs_to_others_is_refused_in_one_line() {
        let env = Env::real();
        let root = tempfile::tempdir().expect("temporary directory");
        let all = dirs(root.path(), &["a", "b", "m", "n", "o"]);
        claim(&env, &all[..1], "c1").expect("new");
        claim(&env, &all[1..2], "c1").expect("new");

        for (path, text) in [
            (&all[2], "format = 1\ncluster = \"c1\"\nnode = 1\nrole = \"master\"\n"),
            (&all[3], "format = 2\ncluster = \"c1\"\nnode = 1\nrole = \"chunkd\"\n"),
            (&all[4], "\0\0\0"),
        ] {
            env.disk.create_dir_all(path).expect("made");
            env.disk.replace(&path.join("IDENTITY"), text.as_bytes()).expect("written");
        }

        for (paths, cluster, word) in [
            (&all[..1], "c2", "cluster c1"),
            (&all[..2], "c1", "belongs to node"),
            (&all[2..3], "c1", "belongs to a master"),
            (&all[3..4], "c1", "format 2"),
            (&all[4..], "c1", "no identity"),
        ] {
            let (usage, text) = refusal(&env, paths, cluster);
            assert!(usage && text.contains(word) && !text.contains('\n'), "{text}");
        }

        std::fs::write(all[0].join("chunks/07/0000000000000007.chunk"), b"x").expect("written");
        std::fs::remove_file(all[0].join("IDENTITY")).expect("removed");
        assert!(refusal(&env, &all[..1], "c1").1.contains("IDENTITY is missing"));
    }

    #[test]
    fn a_directory_that_was_in_use_and_is_empty_stays_out_of_use_until_it_is_declared_new() {
        let env = Env::real();
        let root = tempfile::tempdir().expect("temporary directory");
        let both = dirs(root.path(), &["a", "b"]);
        claim(&env, &both, "c1").expect("new");
        std::fs::remove_dir_all(&both[1]).expect("removed");
        for _ in 0..2 {
            let claimed = claim(&env, &both, "c1").expect("one is enough");
            assert!(claimed.dirs[1].failure().is_some_and(|cause| cause.contains("mount its disk")));
            assert!(claimed.dirs[0].failure().is_none() && !both[1].join("IDENTITY").exists());
        }
        std::fs::write(both[1].join("NEW-DISK"), b"").expect("written");
        assert!(claim(&env, &both, "c1").expect("both").dirs[1].failure().is_none());
        assert!(both[1].join("IDENTITY").exists() && !both[1].join("NEW-DISK").exists());
    }

    #[test]
    fn a_second_daemon_is_kept_out() {
        let env = Env::real();
        let root = tempfile::tempdir().expect("temporary directory");
        let paths = dirs(root.path(), &["a"]);
        let held = claim(&env, &paths, "c1").expect("free");
        let (usage, text) = refusal(&env, &paths, "c1");
        assert!(!usage && text.contains("in use by another daemon"), "{text}");
        drop(held);
        claim(&env, &paths, "c1").expect("free again");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_disk_that_hangs_at_startup_is_distinguished_from_the_others() {
        let disk = TestDisk::default();
        let env = Env { disk: Arc::new(disk.clone()), ..Env::real() };
        let paths = dirs(Path::new("/"), &["a", "b"]);
        *disk.faults.hung.lock() = Some(paths[0].clone());
        let found = answering(&env, &paths, Duration::from_secs(2)).await;
        disk.faults.go_on();
        let good = vec![paths[1].clone()];
        let hung = vec![paths[0].clone()];
        assert_eq!(found, DiskProbe { good, hung, has_identity: false });
    }

    #[test]
    fn a_directory_that_cannot_be_used_does_not_stop_the_others() {
        let env = Env::real();
        let root = tempfile::tempdir().expect("temporary directory");
        let paths = dirs(root.path(), &["a", "file/b"]);
        std::fs::write(root.path().join("file"), b"").expect("written");
        let claim = super::claim(&env, &paths, "c1").expect("one is enough");
        assert!(claim.dirs[0].failure().is_none() && claim.dirs[1].failure().is_some());
        assert!(!claim.dirs[0].is_unread() && claim.dirs[1].is_unread());
        assert!(refusal(&env, &paths[1..], "c1").1.contains("no data directory"));
    }
}
