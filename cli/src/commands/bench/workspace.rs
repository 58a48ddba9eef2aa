//! The benchmark's temporary directory, reached by system calls or by the client library.

use crate::file_access::join;
use dfs_client::discovery::mount_table;
use dfs_client::{FileSystem, OpenOptions};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::{self, File};
use std::io::{Error, Read, Result, Write};
use std::path::PathBuf;
use tokio::task::consume_budget;

pub enum Workspace {
    /// Its calls block the thread, because a hand-off would cost more than many of them. `consume_budget`
    /// lets an interrupt in.
    Local(PathBuf),
    Cluster(FileSystem, Vec<u8>),
}

impl Workspace {
    pub async fn create(&self) -> Result<()> {
        match self {
            Self::Local(dir) => fs::create_dir(dir),
            Self::Cluster(fs, dir) => fs.mkdir(dir, 0o700).await.map(drop).map_err(Error::other),
        }
    }

    pub async fn destroy(&self) -> Result<()> {
        match self {
            Self::Local(dir) => fs::remove_dir_all(dir),
            Self::Cluster(fs, dir) => loop {
                let page = fs.list(dir, None, 1000).await.map_err(Error::other)?;
                for entry in page.entries {
                    fs.remove(join(dir, &entry.name)).await.map_err(Error::other)?;
                }
                if page.next.is_none() {
                    return fs.remove(dir).await.map_err(Error::other);
                }
            },
        }
    }

    pub async fn write(&self, name: &str, block: &[u8], blocks: u64) -> Result<()> {
        match self {
            Self::Local(dir) => {
                let mut file = File::create(dir.join(name))?;
                for _ in 0..blocks {
                    file.write_all(block)?;
                    consume_budget().await;
                }
            }
            Self::Cluster(fs, dir) => {
                let file = fs.create(join(dir, name.as_bytes())).await.map_err(Error::other)?;
                for number in 0..blocks {
                    file.write_at(number * block.len() as u64, block).await.map_err(Error::other)?;
                }
            }
        }

        Ok(())
    }

    /// Reads a file, and compares it with what `write` wrote.
    pub async fn holds(&self, name: &str, block: &[u8], blocks: u64) -> Result<bool> {
        let mut is_equal = true;
        match self {
            Self::Local(dir) => {
                let mut file = File::open(dir.join(name))?;
                let mut buffer = vec![0; block.len()];
                posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
                for _ in 0..blocks {
                    file.read_exact(&mut buffer)?;
                    is_equal &= buffer == block;
                    consume_budget().await;
                }
            }
            Self::Cluster(fs, dir) => {
                let file = fs
                    .open(join(dir, name.as_bytes()), OpenOptions::new().read(true))
                    .await
                    .map_err(Error::other)?;
                for number in 0..blocks {
                    is_equal &=
                        file.read_at(number * block.len() as u64, block.len()).await.map_err(Error::other)?
                            == block;
                }
            }
        }

        Ok(is_equal)
    }

    pub async fn stat(&self, name: &str) -> Result<()> {
        match self {
            Self::Local(dir) => dir.join(name).metadata().map(drop),
            Self::Cluster(fs, dir) => {
                fs.stat(join(dir, name.as_bytes())).await.map(drop).map_err(Error::other)
            }
        }
    }

    pub async fn remove(&self, name: &str) -> Result<()> {
        match self {
            Self::Local(dir) => fs::remove_file(dir.join(name)),
            Self::Cluster(fs, dir) => fs.remove(join(dir, name.as_bytes())).await.map_err(Error::other),
        }
    }

    pub async fn sync(&self) -> Result<()> {
        match self {
            // syncfs(2) does not reach dfs-mount. An fsync of its root flushes the whole mount.
            Self::Local(dir) => match mount_table::dfs_mount_of(&dir.canonicalize()?) {
                Some(point) => File::open(point)?.sync_all(),
                None => Ok(nix::unistd::syncfs(File::open(dir)?)?),
            },
            Self::Cluster(fs, _) => fs.sync().await.map_err(Error::other),
        }
    }
}
