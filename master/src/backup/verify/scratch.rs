//! The scratch directory of a verification. It is inside the data directory, because it holds the metadata
//! in the clear, and the temporary directory may be in memory or on an unencrypted disk.

use crate::leader::context::MasterContext;
use dfs_env::Env;
use dfs_proto::units::format_bytes;
use dfs_proto::{FsError, FsResult};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

const DIRECTORY: &str = "verifying";
const BACKUP: &str = "backup";

/// Dropping it removes the directory.
pub struct Scratch {
    dir: PathBuf,
    pub backup: Arc<fs::File>,
}

fn remove(dir: &Path) {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(dir = %dir.display(), %error, "cannot remove a scratch directory");
        }
        _ => {}
    }
}

/// Removes what a crash during a verification has left in a data directory. Blocks.
pub fn remove_leftover(env: &Env, data: &Path) {
    let dir = data.join(DIRECTORY);
    if env.disk.list(&dir).is_ok_and(|files| !files.is_empty()) {
        remove(&dir);
    }
}

impl Scratch {
    /// Creates it for a backup of this size, unless the master would run short of space.
    pub async fn create(master: &MasterContext, bytes: u64) -> FsResult<Self> {
        let disk = Arc::clone(&master.env.disk);
        let data = master.settings.data.clone();
        // The file, the restored checkpoint, and the master's own next checkpoint.
        let needed = bytes.saturating_mul(3).saturating_add(master.settings.reserve_bytes);

        let created = master.env.blocking(move || {
            let dir = data.join(DIRECTORY);
            remove(&dir);
            if disk.space(&data)?.free_bytes < needed {
                return Err(io::Error::other(format!(
                    "{} needs {} free",
                    data.display(),
                    format_bytes(needed)
                )));
            }

            fs::DirBuilder::new().mode(0o700).create(&dir)?;
            Ok(Self { backup: Arc::new(fs::File::create_new(dir.join(BACKUP))?), dir })
        });
        created.await.map_err(|error| FsError::from(error).during("the leader's scratch directory"))
    }

    pub fn backup_path(&self) -> PathBuf {
        self.dir.join(BACKUP)
    }

    pub fn data_path(&self) -> PathBuf {
        self.dir.join("data")
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        remove(&self.dir);
    }
}
