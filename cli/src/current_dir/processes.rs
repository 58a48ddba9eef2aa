//! The processes that have started this command, from proc_pid_stat(5).

use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::{fs, io};

const ANCESTORS_MAX: usize = 256;

/// Tells a process from later ones with its id, and orders processes by their starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Birth {
    pub ticks: u64,
    pub pid: u32,
}

impl Birth {
    const LATEST: Self = Self { ticks: u64::MAX, pid: u32::MAX };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub birth: Birth,
    pub session: u32,
    parent: u32,
}

impl Process {
    /// None: it has ended, or is hidden.
    pub fn find(pid: u32) -> Option<Self> {
        Self::parse(pid, &String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    fn parse(pid: u32, stat: &str) -> Option<Self> {
        // The name before these fields may contain any character.
        let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        Some(Self {
            birth: Birth { ticks: fields.get(19)?.parse().ok()?, pid },
            session: fields.get(3)?.parse().ok()?,
            parent: fields.get(1)?.parse().ok()?,
        })
    }

    pub fn all() -> io::Result<Vec<Self>> {
        let entries = fs::read_dir("/proc")?.flatten();
        Ok(entries.filter_map(|entry| Self::find(entry.file_name().to_str()?.parse().ok()?)).collect())
    }

    /// Whether it only passes its arguments on to this command, as sudo(8) and timeout(1) do.
    fn is_wrapper(self) -> bool {
        let mut own = Vec::new();
        for argument in std::env::args_os().skip(1).map(OsString::into_vec) {
            own.push(0);
            own.extend(argument);
        }
        own.push(0);

        fs::read(format!("/proc/{}/cmdline", self.birth.pid)).is_ok_and(|line| line.ends_with(&own))
    }
}

/// An ancestor of this command, or its own process: a shell turns into its last command with exec(3).
pub struct Caller {
    pub process: Process,
    /// Its child on the way down to this command. For the command's own process, later than any child.
    pub child: Birth,
    pub is_wrapper: bool,
}

/// This process and its ancestors, nearest first. They end with the session: what starts a terminal, a login or
/// a service does not share its directory.
pub fn callers() -> Vec<Caller> {
    let Some(mut child) = Process::find(std::process::id()) else { return Vec::new() };
    let mut is_wrapper = true;
    let mut callers = vec![Caller { process: child, child: Birth::LATEST, is_wrapper }];

    while callers.len() < ANCESTORS_MAX
        && let Some(process) = Process::find(child.parent)
    {
        is_wrapper = is_wrapper && process.is_wrapper();
        if process.session != child.session && !is_wrapper {
            break;
        }

        callers.push(Caller { process, child: child.birth, is_wrapper });
        child = process;
    }
    callers
}

/// Names the space in which process ids are unique. Machines and containers may share a home directory.
pub fn id_space() -> io::Result<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{}-{}", boot.trim(), fs::metadata("/proc/self/ns/pid")?.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_shift_the_fields() {
        let stat = "9 (a) S 1 (b) S 7 8 5 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4321 0";
        let expected = Process { birth: Birth { ticks: 4321, pid: 9 }, session: 5, parent: 7 };
        assert_eq!(Process::parse(9, stat), Some(expected));
        assert_eq!(Process::parse(9, "9 (a) S 7"), None);
    }
}
