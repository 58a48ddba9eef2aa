//! The files of a home. Scripts rely on their names.
//!
//! ```text
//! settings         the shape of the cluster; written last, it marks the home as complete
//! cluster.env      the variables for clients
//! conf/NAME.toml   data/NAME/   log/NAME.log   run/NAME.pid   for master-N, chunkd-N, mount and gateway
//! run/mountpoint   where the home was last mounted
//! run/program      the `dfs` that started it, for `scripts/quickstart --down`
//! ```

use crate::Result;
use crate::error::{About, CliError, print_error};
use crate::machine::wait_until;
use dfs_transport::tls::private_file::PrivateFile;
use nix::sys::stat::{Mode, umask};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const LOCK_TIMEOUT_S: u64 = 120;
pub const MOUNTPOINT_FILE: &str = "run/mountpoint";

/// A home that no other `dfs local` works on.
pub struct Home {
    pub dir: PathBuf,
    _lock: File,
}

impl Home {
    pub fn create(dir: &Path) -> Result<Self> {
        umask(Mode::from_bits_truncate(0o022));
        for name in ["conf", "data", "run", "log"] {
            fs::create_dir_all(dir.join(name)).about(format!("cannot make {}", dir.display()))?;
        }
        let is_nearly_full = nix::sys::statvfs::statvfs(dir)
            .is_ok_and(|disk| disk.blocks_available() * disk.fragment_size() <= 1 << 30);
        if is_nearly_full {
            print_error(&format!(
                "warning: {} has less than 1 GiB free, which chunk daemons keep in reserve: \
                 nothing can be written",
                dir.display()
            ));
        }
        Self::open(dir)
    }

    pub fn open(dir: &Path) -> Result<Self> {
        if !dir.join("conf").is_dir() {
            return Err(CliError::Failed(format!(
                "{} is not the home of a cluster; give --home",
                dir.display()
            )));
        }

        let dir = dir.canonicalize().about(dir.display())?;
        if dir.to_str().is_none_or(|text| text.contains(char::is_control)) {
            return Err(CliError::Usage(
                "--home: the path must be UTF-8 without control characters".to_owned(),
            ));
        }

        let lock = File::options().create(true).append(true).open(dir.join(".lock")).about(dir.display())?;
        if !wait_until(LOCK_TIMEOUT_S, || lock.try_lock().is_ok()) {
            return Err(CliError::Failed(format!(
                "another command has been working on {} for {LOCK_TIMEOUT_S} s",
                dir.display()
            )));
        }
        Ok(Self { dir, _lock: lock })
    }

    pub fn config(&self, name: &str) -> PathBuf {
        self.dir.join(format!("conf/{name}.toml"))
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("log/{name}.log"))
    }

    pub fn pid_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("run/{name}.pid"))
    }

    pub fn mountpoint(&self) -> Option<PathBuf> {
        fs::read(self.dir.join(MOUNTPOINT_FILE))
            .ok()
            .filter(|path| !path.is_empty())
            .map(|path| OsString::from_vec(path).into())
    }

    /// The masters and the chunk daemons, in the order in which they start.
    pub fn servers(&self) -> Vec<String> {
        [names(&self.dir, "master"), names(&self.dir, "chunkd")].concat()
    }

    pub fn masters(&self) -> Vec<String> {
        let listen = |name: &String| Some(setting(&self.dir, name, "listen")?.as_str()?.to_owned());
        names(&self.dir, "master").iter().filter_map(listen).collect()
    }

    /// Replaces a file atomically and durably. The path is absolute, or relative to the home.
    pub fn write(&self, path: impl AsRef<Path>, mode: u32, contents: impl AsRef<[u8]>) -> Result {
        let path = self.dir.join(path);
        let write = || {
            if fs::read(&path).is_ok_and(|old| old == contents.as_ref()) {
                return Ok(());
            }
            let file = PrivateFile::replace(&path)?;
            file.file().set_permissions(Permissions::from_mode(mode))?;
            file.commit(contents.as_ref())
        };
        write().about(path.display())
    }

    /// Removes a file if it exists.
    pub fn remove(&self, path: impl AsRef<Path>) -> Result {
        let path = self.dir.join(path);
        if path.symlink_metadata().is_ok() { fs::remove_file(&path).about(path.display()) } else { Ok(()) }
    }
}

/// The names of the servers of one kind, by number.
pub fn names(home: &Path, kind: &str) -> Vec<String> {
    let files = fs::read_dir(home.join("conf")).into_iter().flatten().flatten();
    let stems = files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".toml")?.to_owned()));
    let mut names: Vec<_> =
        stems.filter(|name| name.split_once('-').is_some_and(|(first, _)| first == kind)).collect();
    names.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
    names
}

/// A key of a server's settings.
pub fn setting(home: &Path, name: &str, key: &str) -> Option<toml::Value> {
    // Line by line: a mistake elsewhere in the file is for the server to report.
    let text = fs::read_to_string(home.join(format!("conf/{name}.toml"))).ok()?;
    text.lines().find_map(|line| line.parse::<toml::Table>().ok()?.remove(key))
}

/// The `KEY=VALUE` lines of a file; none if it is missing.
pub fn pairs(file: &Path) -> Result<BTreeMap<String, String>> {
    let text = if file.exists() { fs::read_to_string(file).about(file.display())? } else { String::new() };
    Ok(text
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect())
}
