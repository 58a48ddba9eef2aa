//! Finds, starts and stops the processes of a home.
//!
//! A process id may have been reused, so a process counts only if its program and its arguments are the
//! home's.

use super::home::Home;
use crate::error::{About, CliError, print_error};
use crate::machine::wait_until;
use crate::{Result, machine};
use dfs_client::discovery::mount_table;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;

pub const MOUNT: &str = "mount";
/// How long a killed process may take to close its files.
const EXIT_TIMEOUT_S: u64 = 30;
/// How much of a log is searched for its last line.
const LOG_TAIL_BYTES: u64 = 4096;

pub fn program(name: &str) -> Result<PathBuf> {
    machine::program(name).ok_or_else(|| {
        CliError::Failed(format!("{name} is missing: install the package dfs-server, or check DFS_BIN_DIR"))
    })
}

/// A program without the variables that would replace the home's settings, as in the container image.
pub fn command(name: &str) -> Result<Command> {
    let mut command = Command::new(program(name)?);
    for (variable, _) in std::env::vars_os() {
        let is_server_setting = variable.to_str().is_some_and(|name| {
            name.starts_with("DFS_") && name.contains("__") && !name.starts_with("DFS_CLIENT__")
        });
        if is_server_setting {
            command.env_remove(variable);
        }
    }
    Ok(command)
}

fn program_name(process: &str) -> String {
    format!("dfs-{}", process.split('-').next().unwrap_or_default())
}

#[derive(Clone, Copy)]
pub struct Process(pub i32);

impl Process {
    pub fn all() -> impl Iterator<Item = Self> {
        fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Self))
    }

    pub fn file(self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0).into()
    }

    fn read(self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.file(name)).unwrap_or_default()).into_owned()
    }

    pub fn name(self) -> String {
        self.read("comm").trim_end().to_owned()
    }

    fn has_argument(self, argument: impl AsRef<OsStr>) -> bool {
        self.read("cmdline").split('\0').any(|word| word == argument.as_ref().to_string_lossy())
    }

    pub fn serves(self, point: &Path) -> bool {
        matches!(self.name().as_str(), "dfs-mount" | "mount.fuse.dfs")
            && self.has_argument(point)
            && !["--unmount", "--takeover", "--assist"].iter().any(|flag| self.has_argument(flag))
    }

    /// Whether a mount's command line, or else its environment, names one of the home's masters.
    pub fn uses_masters_of(self, home: &Home) -> bool {
        let mut text = self.read("cmdline");
        if !text.contains("\0--masters") {
            text += &self.read("environ");
        }
        let masters = home.masters();
        text.split(['\0', ',', '+', '=', '#', '/'])
            .any(|word| masters.iter().any(|master| master == word.trim_end_matches(':')))
    }

    /// A zombie whose other threads are still closing files keeps its ports and locks.
    pub fn has_ended(self) -> bool {
        let is_zombie =
            self.read("stat").rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']));
        is_zombie && fs::read_dir(self.file("task")).map_or(0, Iterator::count) <= 1
    }

    fn ends_on(self, signal: Signal, seconds: u64) -> bool {
        let is_sent = kill(Pid::from_raw(self.0), signal).is_ok();
        wait_until(if is_sent { seconds } else { 0 }, || self.has_ended())
    }
}

/// The running process of this name.
pub fn find(home: &Home, name: &str) -> Option<Process> {
    let recorded =
        fs::read_to_string(home.pid_file(name)).ok().and_then(|text| text.trim().parse().ok()).map(Process);
    if name != MOUNT {
        return recorded.filter(|process| {
            process.name() == program_name(name) && process.has_argument(home.config(name))
        });
    }
    // A takeover replaces the mount's process.
    let point = home.mountpoint()?;
    let others = mount_table::is_dfs_mount(&point).then(Process::all).into_iter().flatten();
    recorded.into_iter().chain(others).find(|process| process.serves(&point) && process.uses_masters_of(home))
}

/// Returns whether the process was running.
pub fn stop(home: &Home, name: &str, seconds: u64) -> Result<bool> {
    let process = find(home, name);
    if let Some(process) = process.filter(|process| !process.ends_on(Signal::SIGTERM, seconds)) {
        if !process.ends_on(Signal::SIGKILL, EXIT_TIMEOUT_S) {
            return Err(CliError::Failed(format!("{name} (process {}) cannot be killed", process.0)));
        }
        print_error(&format!(
            "warning: {name} did not stop within {seconds} s and was killed; see {}",
            home.log(name).display()
        ));
    }
    home.remove(home.pid_file(name))?;
    Ok(process.is_some())
}

pub fn record(home: &Home, name: &str, pid: impl std::fmt::Display) -> Result {
    home.write(home.pid_file(name), 0o644, format!("{pid}\n"))
}

/// What the processes of a home get in their environment.
pub struct Environment {
    pub has_gateway: bool,
    /// The contents of `cluster.env`.
    pub variables: BTreeMap<&'static str, String>,
    /// By process name.
    pub metrics_ports: BTreeMap<String, String>,
}

pub struct Launcher<'h> {
    pub home: &'h Home,
    pub environment: &'h Environment,
    pub started: Vec<(String, Child)>,
}

impl Launcher<'_> {
    /// Starts a process in a session of its own, unless it is running.
    pub fn start(&mut self, name: &str, arguments: &[&OsStr]) -> Result {
        if let Some(process) = find(self.home, name) {
            return record(self.home, name, process.0);
        }

        let path = self.home.log(name);
        let mut log = File::options().create(true).append(true).open(&path).about(path.display())?;
        writeln!(log, "---- started at {}", humantime::format_rfc3339_seconds(SystemTime::now()))
            .about(path.display())?;

        let mut command = command(&program_name(name))?;
        command.args(arguments).envs(&self.environment.variables).env("NO_COLOR", "1");
        command.env("DFS_METRICS", self.environment.metrics_ports.get(name).map_or("off", String::as_str));
        command.env(
            "RUST_LOG",
            std::env::var_os("DFS_LOG").filter(|level| !level.is_empty()).unwrap_or_else(|| "info".into()),
        );
        command.stdin(Stdio::null()).stdout(log.try_clone().about(path.display())?).stderr(log);

        // SAFETY: setsid(2) is async-signal-safe, and the closure allocates nothing.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        let mut child = command.spawn().about(format!("cannot start {name}"))?;
        // Without its pid file, nothing could stop the process.
        record(self.home, name, child.id()).inspect_err(|_| drop(child.kill()))?;
        self.started.push((name.to_owned(), child));
        Ok(())
    }

    pub fn first_ended(&mut self) -> Option<String> {
        self.started
            .iter_mut()
            .find_map(|(name, child)| child.try_wait().ok().flatten().map(|_| name.clone()))
    }

    /// Fails with the last line of a log if a process has ended, or else if the process `awaited` is not
    /// ready.
    pub fn check(&mut self, is_ready: bool, awaited: &str, timeout: &str) -> Result {
        let (name, cause) = match self.first_ended() {
            Some(name) => (name.clone(), format!("{name} ended")),
            None if is_ready => return Ok(()),
            None => (awaited.to_owned(), timeout.to_owned()),
        };
        let log = self.home.log(&name);
        let home = machine::quoted(&self.home.dir);
        let last = last_line(&log).unwrap_or_default();
        Err(CliError::Failed(format!(
            "{cause}; {} ends with: {last} (`dfs local down --home {home}` stops the rest)",
            log.display()
        )))
    }
}

fn last_line(log: &Path) -> std::io::Result<String> {
    let mut file = File::open(log)?;
    let mut tail = Vec::new();
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;
    file.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).lines().last().unwrap_or_default().to_owned())
}
