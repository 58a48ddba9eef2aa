//! What this machine offers: installed programs, FUSE, and mounts that answer.

use nix::errno::Errno;
use nix::unistd::geteuid;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const STATFS_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds a program of dfs: in `DFS_BIN_DIR` if that is set, else beside this one or on the PATH.
pub fn program(name: &str) -> Option<PathBuf> {
    match std::env::var_os("DFS_BIN_DIR").filter(|dir| !dir.is_empty()) {
        Some(dir) => std::path::absolute(Path::new(&dir).join(name)).ok().filter(|path| path.is_file()),
        None => std::env::current_exe()
            .ok()
            .map(|own| own.with_file_name(name))
            .filter(|path| path.is_file())
            .or_else(|| on_path(name)),
    }
}

fn on_path(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|dir| dir.join(name))
        .find(|path| path.is_absolute() && path.is_file())
}

/// Why this user cannot mount, and the remedy.
pub fn fuse_problem() -> Option<(&'static str, &'static str)> {
    match std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            Some(("you may not open /dev/fuse", "as root, run: chmod 666 /dev/fuse"))
        }
        Err(_) => Some((
            "/dev/fuse is missing",
            "run: modprobe fuse; a container needs --device /dev/fuse --cap-add SYS_ADMIN",
        )),
        Ok(_) if !geteuid().is_root() && on_path("fusermount3").is_none() => {
            Some(("fusermount3 is missing", "install the package fuse3"))
        }
        Ok(_) => None,
    }
}

/// Runs a call that may hang on another thread.
fn within<T: Send + 'static>(
    limit: Duration,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = mpsc::channel();
    std::thread::spawn(move || drop(sender.send(call())));
    result.recv_timeout(limit).unwrap_or(Err(Errno::ETIMEDOUT.into()))
}

/// Whether a mount answers. `NotConnected`: its process has died.
pub fn probe_mount(point: &Path) -> io::Result<()> {
    let point = point.to_owned();
    within(STATFS_TIMEOUT, move || Ok(nix::sys::statvfs::statvfs(&point).map(drop)?))
}

/// The standard output of a command, or the last line of its errors.
pub fn output(command: &mut Command) -> Result<String, String> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let done = within(COMMAND_TIMEOUT, || child?.wait_with_output())
        .map_err(|error| format!("{}: {error}", command.get_program().display()))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(String::from_utf8_lossy(&done.stderr)
        .lines()
        .last()
        .map_or_else(|| done.status.to_string(), str::to_owned))
}

/// A word for any POSIX shell.
pub fn quoted(word: impl AsRef<Path>) -> String {
    let word = word.as_ref().to_string_lossy();
    shlex::try_quote(&word).expect("a path has no NUL").into_owned()
}

/// Whether a condition holds within so many seconds.
pub fn wait_until(seconds: u64, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
