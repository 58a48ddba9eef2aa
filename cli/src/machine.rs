//! What this machine offers: installed programs, FUSE, and mounts that answer.

use dfs_client::mount_ioctl::Description;
use nix::errno::Errno;
use nix::unistd::geteuid;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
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
            .or_else(|| find_on_path(name)),
    }
}

pub fn find_on_path(name: &str) -> Option<PathBuf> {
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
        Ok(_) if !geteuid().is_root() && find_on_path("fusermount3").is_none() => {
            Some(("fusermount3 is missing", "install the package fuse3"))
        }
        Ok(_) => None,
    }
}

/// Runs a call that may hang on another thread.
fn run_with_timeout<T: Send + 'static>(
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
    run_with_timeout(STATFS_TIMEOUT, move || Ok(nix::sys::statvfs::statvfs(&point).map(drop)?))
}

/// Asks a mount how it works.
pub fn describe_mount(point: &Path) -> io::Result<Description> {
    let point = point.to_owned();
    run_with_timeout(STATFS_TIMEOUT, move || Description::of(&point))
}

/// Why another program gave no output.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// It could not be started, or did not end in time.
    #[error("{program}: {source}")]
    Io { program: PathBuf, source: io::Error },
    /// It failed. The message is the last line of its errors.
    #[error("{}", .stderr.lines().last().map_or_else(|| .status.to_string(), str::to_owned))]
    Exited { status: ExitStatus, stderr: String },
}

/// Runs a command, and returns its standard output.
pub fn output(command: &mut Command) -> Result<String, RunError> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let output = run_with_timeout(COMMAND_TIMEOUT, || child?.wait_with_output())
        .map_err(|source| RunError::Io { program: command.get_program().into(), source })?;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(RunError::Exited { status: output.status, stderr });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_program_is_described_by_its_last_line_or_its_status() {
        let failure = |script| output(Command::new("sh").args(["-c", script])).unwrap_err().to_string();
        assert_eq!(failure("echo first >&2; echo last >&2; exit 1"), "last");
        assert_eq!(failure("exit 3"), "exit status: 3");
    }
}
