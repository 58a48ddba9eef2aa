//! Watches the settings file for new data directories. All other settings need a restart.

use crate::{Config, Daemon};
use dfs_env::Env;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The inode number and the time of the last change. None: there is no regular file.
type Version = Option<(u64, i64, i64)>;

fn version_of(path: &Path) -> Version {
    let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
    Some((file.ino(), file.ctime(), file.ctime_nsec()))
}

/// A settings file, and the version of it that is known.
pub struct SettingsFile {
    path: PathBuf,
    version: Version,
}

impl SettingsFile {
    /// Call this before the file is read.
    #[must_use]
    pub fn watch(path: &Path) -> Self {
        Self { path: path.to_owned(), version: version_of(path) }
    }

    /// Adds the marked directories of `data`, and then those of each new version. It never returns.
    pub async fn add_disks(mut self, env: &Env, daemon: &mut Daemon, mut data: Vec<PathBuf>) {
        loop {
            daemon.add_marked_disks(&data).await;
            data = self.next(env).await.data;
        }
    }

    /// Waits for a new version that is valid.
    async fn next(&mut self, env: &Env) -> Config {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let known = self.version;
            let path = self.path.clone();
            let reader = env.clone();
            let load = move || {
                let version = version_of(&path);
                Ok((version.is_some() && version != known).then(|| (version, Config::load(&reader, &path))))
            };

            let Ok(Some((version, config))) = env.blocking(load).await else { continue };
            self.version = version;
            match config {
                Ok(config) => return config,
                Err(error) => {
                    tracing::warn!(%error, "the settings have changed, and the next start would fail");
                }
            }
        }
    }
}
