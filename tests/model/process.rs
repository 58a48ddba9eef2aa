//! Starts the processes that make the calls, and talks to them.

use super::act::Outcome;
use super::op::Op;
use super::rights::{Rights, User};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// A process that carries out steps.
pub struct Actor {
    process: Child,
    steps: ChildStdin,
    outcomes: BufReader<ChildStdout>,
}

impl Actor {
    pub fn start(roots: &[File; 2], user: User, rights: &Rights) -> std::io::Result<Self> {
        let User { uid, gid, groups } = user;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("actor").args(roots.iter().map(|root| root.as_raw_fd().to_string()));
        command.arg(serde_json::to_string(rights)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let kept = roots.each_ref().map(AsRawFd::as_raw_fd);
        // SAFETY: only system calls that are allowed between fork and exec, and no memory is taken.
        unsafe {
            command.pre_exec(move || {
                for fd in kept {
                    if libc::fcntl(fd, libc::F_SETFD, 0) != 0 {
                        return Err(std::io::Error::last_os_error());
                    }
                }
                let all = libc::setgroups(groups.len(), groups.as_ptr()) == 0
                    && libc::setgid(gid) == 0
                    && libc::setuid(uid) == 0;
                if all { Ok(()) } else { Err(std::io::Error::last_os_error()) }
            });
        }

        let mut process = command.spawn()?;
        let steps = process.stdin.take().expect("piped");
        let outcomes = BufReader::new(process.stdout.take().expect("piped"));
        Ok(Self { process, steps, outcomes })
    }

    pub fn step(&mut self, op: &Op) -> std::io::Result<[Outcome; 2]> {
        let mut line = serde_json::to_string(op)?;
        line.push('\n');
        self.steps.write_all(line.as_bytes())?;
        line.clear();
        self.outcomes.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Ends the process, which closes its files.
    pub fn finish(mut self) -> std::io::Result<()> {
        drop(self.steps);
        self.process.wait().map(drop)
    }
}
