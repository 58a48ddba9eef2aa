//! Mounts and unmounts a home. Another home may be mounted where this one was, and is left alone.

use super::home::{Home, MOUNTPOINT_FILE};
use super::process::{self, Launcher, MOUNT, Process};
use crate::error::{About, CliError};
use crate::machine::wait_until;
use crate::{Result, machine};
use dfs_client::discovery::mount_table::{self, is_dfs_mount};
use nix::unistd::{AccessFlags, access, geteuid};
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

const DEFAULT_MOUNTPOINT: &str = "/mnt/dfs";
/// After a crash, a mount first replays its journal, which may wait for the old session to expire.
const MOUNT_TIMEOUT_S: u64 = 90;
/// How long an unmounted dfs-mount may take to flush and exit.
const FLUSH_TIMEOUT_S: u64 = 60;

/// Returns the mount point, which is free or has this home's mount.
pub fn prepare(home: &Home, wanted: Option<&Path>) -> Result<PathBuf> {
    if let Some(last) = home.mountpoint() {
        match process::find(home, MOUNT) {
            Some(_) if is_dfs_mount(&last) && wanted.is_none_or(|wanted| resolved(wanted) == last) => {
                return Ok(last);
            }
            Some(_) if is_dfs_mount(&last) => {
                return Err(CliError::Failed(format!(
                    "{} is mounted on {} already",
                    home.dir.display(),
                    last.display()
                )));
            }
            Some(process) if !wait_until(FLUSH_TIMEOUT_S, || process.has_ended()) => {
                return Err(CliError::Failed(format!("the dfs-mount of {} does not end", last.display())));
            }
            _ => detach_if_dead(&last)?,
        }
    }

    let may_write = |dir: &Path| geteuid().is_root() || access(dir, AccessFlags::W_OK).is_ok();
    let default = Path::new(DEFAULT_MOUNTPOINT);
    let point = wanted
        .or_else(|| may_write(default).then_some(default))
        .map_or_else(|| home.dir.join("mnt"), resolved);
    detach_if_dead(&point)?;

    let shown = point.display();
    if mount_table::all().about(dfs_env::mountinfo::OWN)?.iter().any(|(mounted, _)| *mounted == point) {
        return Err(CliError::Failed(format!("something is mounted on {shown} already")));
    }
    if point.exists() && !point.is_dir() {
        return Err(CliError::Usage(format!("{shown} is not a directory")));
    }
    if std::fs::create_dir_all(&point).is_err() || !may_write(&point) {
        return Err(CliError::Failed(format!("cannot write {shown}; give a MOUNTPOINT that you may write")));
    }

    let point = point.canonicalize().about(&shown)?;
    // The servers would wait for themselves at their next file access.
    let hides_home = home.dir.starts_with(&point)
        || ["conf", "data", "log", "run"].iter().any(|name| point.starts_with(home.dir.join(name)));
    if hides_home {
        return Err(CliError::Usage(format!(
            "{shown} would hide the home {}; give another MOUNTPOINT",
            home.dir.display()
        )));
    }
    Ok(point)
}

/// The absolute path without symlinks, also of a dead mount.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let by_parent = path
        .parent()
        .and_then(|parent| Some(parent.canonicalize().ok()?.join(path.file_name()?)))
        .unwrap_or(path);
    if is_dfs_mount(&by_parent) { by_parent } else { by_parent.canonicalize().unwrap_or(by_parent) }
}

fn detach_if_dead(point: &Path) -> Result {
    let is_dead = |error: std::io::Error| {
        matches!(error.kind(), ErrorKind::NotConnected | ErrorKind::ConnectionAborted)
    };
    if is_dfs_mount(point) && machine::probe_mount(point).is_err_and(is_dead) {
        unmount(point, true)
    } else {
        Ok(())
    }
}

fn unmount(point: &Path, lazy: bool) -> Result {
    let (program, flag, detach) =
        if geteuid().is_root() { ("umount", "-i", "-l") } else { ("fusermount3", "-u", "-z") };
    match machine::output(Command::new(program).arg(flag).args(lazy.then_some(detach)).arg("--").arg(point)) {
        Err(cause) if is_dfs_mount(point) => {
            Err(CliError::Failed(format!("cannot unmount {}: {cause}", point.display())))
        }
        _ => Ok(()),
    }
}

pub fn start(launcher: &mut Launcher<'_>, point: &Path, options: Option<&str>) -> Result {
    launcher.home.write(MOUNTPOINT_FILE, 0o644, point.as_os_str().as_encoded_bytes())?;
    let masters = launcher.home.masters().join(",");
    let journal = journal_option(launcher.home);
    let options = journal.as_deref().into_iter().chain(options);
    let options = options.filter(|options| !options.is_empty()).flat_map(|options| ["-o", options]);
    let arguments = ["--foreground", "--masters", &masters].into_iter().chain(options).map(OsStr::new);
    launcher.start(MOUNT, &arguments.chain([point.as_os_str()]).collect::<Vec<_>>())?;
    let is_ready = wait_until(MOUNT_TIMEOUT_S, || {
        launcher.first_ended().is_some() || (is_dfs_mount(point) && machine::probe_mount(point).is_ok())
    });
    launcher.check(is_ready, MOUNT, &format!("{} was not usable within {MOUNT_TIMEOUT_S} s", point.display()))
}

/// Keeps the journal in the home, so that it goes with the cluster. `None`: an option cannot spell that path.
fn journal_option(home: &Home) -> Option<String> {
    let dir = home.dir.to_str().filter(|dir| !dir.contains('"'))?;
    Some(format!("journal_dir=\"{dir}/run\""))
}

/// Unmounts, and returns the mount point when the mount's data is flushed.
pub fn stop(home: &Home, force: bool) -> Result<Option<PathBuf>> {
    let Some(point) = home.mountpoint() else { return Ok(None) };
    if let Some(server) = process::find(home, MOUNT) {
        process::record(home, MOUNT, server.0).or_else(|error| if force { Ok(()) } else { Err(error) })?;
        match is_dfs_mount(&point).then(|| unmount(&point, false)).transpose() {
            Ok(unmounted) => {
                wait_until(unmounted.map_or(0, |()| FLUSH_TIMEOUT_S), || server.has_ended());
            }
            // The kernel does not tell dfs-mount of a lazy unmount. SIGTERM does.
            Err(_) if force => unmount(&point, true)?,
            Err(error) => {
                let cause = error.line().unwrap_or_default();
                return Err(CliError::Failed(format!(
                    "{cause}; in use by:{}. Nothing was stopped (--force does it anyway)",
                    users_of(&point)
                )));
            }
        }
    }

    process::stop(home, MOUNT, FLUSH_TIMEOUT_S)?;
    detach_if_dead(&point)?;
    home.remove(MOUNTPOINT_FILE)?;
    Ok(Some(point).filter(|point| !is_dfs_mount(point)))
}

/// The processes whose working directory or open files are in a mount.
fn users_of(point: &Path) -> String {
    let uses = |process: &Process| {
        let files =
            std::fs::read_dir(process.file("fd")).into_iter().flatten().flatten().map(|entry| entry.path());
        files
            .chain([process.file("cwd")])
            .any(|link| link.read_link().is_ok_and(|path| path.starts_with(point)))
    };
    Process::all()
        .filter(uses)
        .map(|process| format!(" {}({})", process.name(), process.0))
        .collect::<Vec<_>>()
        .concat()
}
