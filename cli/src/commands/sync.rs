//! `dfs sync`: flushes whole mounts.
//!
//! Most kernels send no SYNCFS to FUSE, so sync(1) may not reach dfs-mount. An fsync of the mount's root
//! does, and dfs-mount returns from it when everything written through the mount is durable.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError, print_error};
use crate::{Result, json};
use dfs_client::discovery::mount_table;
use dfs_client::{InodeNo, mount_ioctl};
use nix::unistd::{AccessFlags, access};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long is waited if nobody says how long: mounts may wait for their cluster as long as it takes.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Where dfs is mounted, or any directory there (default: every dfs mount that you can use)
    #[arg(value_name = "MOUNTPOINT")]
    mountpoints: Vec<PathBuf>,
}

pub async fn run(context: &Context, args: Args) -> Result {
    let is_implied = args.mountpoints.is_empty();
    let wanted = if is_implied {
        mount_table::dfs_mounts().about(dfs_env::mountinfo::OWN)?
    } else {
        args.mountpoints.clone()
    };
    for dir in &args.mountpoints {
        let full = std::path::absolute(dir).about(dir.display())?;
        let is_below = || full.canonicalize().is_ok_and(|full| mount_table::dfs_mount_of(&full).is_some());
        if !mount_table::is_dfs_mount(&full) && !is_below() {
            return Err(CliError::failed(dir.display(), "no dfs is mounted there"));
        }
    }

    let mut each = Each::new();
    let mut done = Vec::new();
    let limit = context.choices.timeout_s.map(Duration::from_secs);
    for (point, synced) in sync_mounts(wanted, limit, sync_mount).await {
        // The user has written nothing through a mount that is closed to them.
        let is_closed = || access(&point, AccessFlags::X_OK).is_err();
        if is_implied
            && synced.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
            && is_closed()
        {
            continue;
        }

        if each.record(synced.about(point.display()))?.is_some() {
            done.push(json::Name::new(point.as_os_str().as_bytes()));
        }
    }

    let line = format!("synced {} mount(s)", done.len());
    context.output.summary(&json::Synced { synced: done }, &line)?;
    each.finish()
}

fn sync_mount(dir: &Path) -> io::Result<()> {
    let dir = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir)?;
    if dir.metadata()?.ino() == InodeNo::ROOT.get() {
        return dir.sync_all();
    }

    // A bind mount does not show the root, and a user may not be allowed to open it.
    match mount_ioctl::sync_mount(&dir) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTTY) => {
            print_error("warning: an earlier release serves this mount, and flushes it only from its root");
            dir.sync_all()
        }
        synced => synced,
    }
}

/// Syncs all at once: one whose cluster is gone may take as long as it is, and keeps no other one from being
/// synced.
async fn sync_mounts(
    points: Vec<PathBuf>,
    limit: Option<Duration>,
    sync: impl Fn(&Path) -> io::Result<()> + Copy + Send + 'static,
) -> Vec<(PathBuf, io::Result<()>)> {
    let end = Instant::now() + limit.unwrap_or(DEFAULT_TIMEOUT);
    let begin = |point: PathBuf| {
        let path = point.clone();
        (point, tokio::task::spawn_blocking(move || sync(&path)))
    };
    let running: Vec<_> = points.into_iter().map(begin).collect();

    let mut results = Vec::with_capacity(running.len());
    for (point, syncing) in running {
        let synced = match timeout_at(end, syncing).await {
            Ok(synced) => synced.map_err(io::Error::other).and_then(|result| result),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "not everything was written in time")),
        };
        results.push((point, synced));
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_mount_that_hangs_keeps_no_other_from_being_synced() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let points = vec![dir.path().join("hangs"), dir.path().join("works")];
        let sync = |point: &Path| {
            if point.ends_with("hangs") {
                std::thread::sleep(Duration::from_secs(2));
            }
            std::fs::write(point, "")
        };
        let results = sync_mounts(points.clone(), Some(Duration::from_secs(1)), sync).await;
        let kinds = results.iter().map(|(_, synced)| synced.as_ref().err().map(io::Error::kind));
        assert_eq!(kinds.collect::<Vec<_>>(), [Some(io::ErrorKind::TimedOut), None]);
        assert!(points[1].exists());
    }
}
