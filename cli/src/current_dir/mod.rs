//! The directory of `dfs cd`. Like that of `cd`, it belongs to one shell or script, and what that starts
//! inherits it as it is then.
//!
//! A command cannot change its parent, so each shell has a file, `cd/ID_SPACE/SESSION/SCOPE/PID-START`. It
//! lists the shell's changes in order. A command takes the last one that precedes the start of its own branch
//! of the process tree, so a later `dfs cd` moves no script that is already running.
//!
//! A `dfs cd` that is a whole stage of a pipeline, or the last command of a subshell, also moves the shell
//! around it.

mod processes;

use crate::Result;
use crate::error::{About, CliError};
use dfs_client::discovery;
use dfs_transport::tls::private_file::PrivateFile;
use processes::{Birth, Caller, Process};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Replaces the stored directory, and turns off the translation of mount paths.
pub const CWD_VARIABLE: &str = "DFS_CWD";
const CHANGES_MAX: usize = 256;

#[derive(Clone)]
pub struct CurrentDir {
    /// The cluster and the identity.
    scope: String,
}

/// What a `dfs cd DIR` has chosen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Choice {
    /// An absolute path of the cluster.
    pub path: Vec<u8>,
    /// Where the shell was on this machine.
    local: Option<Vec<u8>>,
}

impl Choice {
    pub fn shell_has_moved(&self) -> bool {
        self.local != local_dir()
    }
}

#[derive(Serialize, Deserialize)]
struct Change {
    by: Birth,
    /// None: `dfs cd` without a directory.
    choice: Option<Choice>,
}

impl CurrentDir {
    /// Identities can have different roots, so each has its own.
    pub fn of(cluster: &str, identity: &str) -> Self {
        Self { scope: format!("{cluster}-{identity}").replace('/', "_") }
    }

    pub fn from_environment() -> Option<Vec<u8>> {
        std::env::var_os(CWD_VARIABLE).filter(|path| !path.is_empty()).map(OsStringExt::into_vec)
    }

    /// None: no `dfs cd` applies.
    pub fn get(&self) -> Result<Option<Choice>> {
        let Ok(sessions) = sessions_dir() else { return Ok(None) };
        let callers = processes::callers();
        let mut later = Vec::new();

        for caller in &callers {
            let file = self.file_of(&sessions, caller.process);
            let changes = read(&file).about(file.display())?;
            let is_complete = changes.len() < CHANGES_MAX;
            if let Some(change) = changes.into_iter().rfind(|change| change.by <= caller.child) {
                return Ok(change.choice);
            }
            if is_complete {
                later.push(file);
            }
        }

        // A subshell may have meant it for its parent, and a job may have outlived the shell that it inherits from.
        let Some(top) = callers.last() else { return Ok(None) };
        if files_in(&self.dir_of(&sessions, top.process))
            .any(|file| !later.contains(&file) && has_choice(&file))
        {
            return Err(CliError::Usage(
                "the last `dfs cd` here was that of another shell or script: give an absolute path, or run \
                 `dfs cd` in this one"
                    .to_owned(),
            ));
        }
        Ok(None)
    }

    /// None: forgets the directory.
    pub fn set(&self, path: Option<Vec<u8>>) -> Result {
        if Self::from_environment().is_some() {
            return Err(CliError::Usage(format!(
                "{CWD_VARIABLE} sets the current directory: unset it first"
            )));
        }

        let sessions = sessions_dir().about(format!(
            "cannot store the current directory, which needs HOME and /proc (set {CWD_VARIABLE} instead)"
        ))?;

        // What has a file was a shell before its exec(3).
        let is_shell =
            |caller: &Caller| !caller.is_wrapper || self.file_of(&sessions, caller.process).exists();
        let Some(shell) = processes::callers().into_iter().find(is_shell) else {
            return Err(CliError::Usage(format!(
                "no shell or script has started this `dfs cd`, so it would apply to nothing: set {CWD_VARIABLE}"
            )));
        };

        let file = self.file_of(&sessions, shell.process);
        let is_choice = path.is_some();
        let change = Change { by: shell.child, choice: path.map(|path| Choice { path, local: local_dir() }) };
        append(&file, change).about(file.display())?;

        if let Err(error) = self.remove_ended(&sessions, shell.process, is_choice) {
            tracing::debug!(%error, "cannot remove the directories of shells that have ended");
        }
        Ok(())
    }

    fn dir_of(&self, sessions: &Path, member: Process) -> PathBuf {
        sessions.join(member.session.to_string()).join(&self.scope)
    }

    fn file_of(&self, sessions: &Path, shell: Process) -> PathBuf {
        self.dir_of(sessions, shell).join(format!("{}-{}", shell.birth.pid, shell.birth.ticks))
    }

    /// The choice of an ended shell warns the jobs that outlive it, so it stays until another one does that.
    fn remove_ended(&self, sessions: &Path, shell: Process, with_choices: bool) -> io::Result<()> {
        // Listed before the processes, so that the files of a new shell are not among them.
        let all_sessions: Vec<_> = files_in(sessions).collect();
        let shells: Vec<_> = files_in(&self.dir_of(sessions, shell)).collect();
        let alive: Vec<_> = Process::all()?.into_iter().map(|one| self.file_of(sessions, one)).collect();

        for session in all_sessions {
            if !alive.iter().any(|file| file.starts_with(&session)) {
                fs::remove_dir_all(session)?;
            }
        }
        let ended = shells.iter().filter(|file| !alive.contains(file));
        ended.filter(|file| with_choices || !has_choice(file)).try_for_each(fs::remove_file)
    }
}

fn sessions_dir() -> io::Result<PathBuf> {
    let dir = discovery::user_dir().ok_or_else(|| io::Error::other("HOME is not set"))?;
    Ok(dir.join("cd").join(processes::id_space()?))
}

fn local_dir() -> Option<Vec<u8>> {
    std::env::current_dir().ok().map(|dir| OsString::from(dir).into_vec())
}

/// Without the temporary files of other commands.
fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let is_final = |name: OsString| name.into_vec().iter().all(|byte| byte.is_ascii_digit() || *byte == b'-');
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(move |entry| is_final(entry.file_name())).map(|entry| entry.path())
}

fn read(file: &Path) -> io::Result<Vec<Change>> {
    if !file.exists() {
        return Ok(Vec::new());
    }
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

/// Whether the shell may ever have chosen a directory.
fn has_choice(file: &Path) -> bool {
    let Ok(changes) = read(file) else { return true };
    changes.len() >= CHANGES_MAX || changes.iter().any(|change| change.choice.is_some())
}

fn append(file: &Path, change: Change) -> io::Result<()> {
    let mut changes = read(file).unwrap_or_default();
    changes.push(change);
    let kept = &changes[changes.len().saturating_sub(CHANGES_MAX)..];

    fs::create_dir_all(file.with_file_name(""))?;
    PrivateFile::replace(file)?.commit(&serde_json::to_vec(kept)?)
}
