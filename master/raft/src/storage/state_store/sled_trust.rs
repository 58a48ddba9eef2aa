//! The file `STATE`: which directory `state-N` holds the sled store, and whether a start may trust it.
//!
//! sled's flush is not an fdatasync, so nothing relies on it across a power loss. A store is trusted only if
//! the machine has not rebooted since it was opened, or if it was closed cleanly (flushed, then every file
//! fsynced).

use crate::storage::files::replace_file;
use dfs_env::Disk;
use dfs_env::disk::RealDisk;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};

pub(super) const FILE: &str = "STATE";

/// The contents of `STATE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StateFile {
    pub format: u32,
    /// Which `state-N` holds the state; 0: none.
    pub generation: u64,
    /// The machine's boot id when the store was last opened.
    pub boot: String,
    pub clean: bool,
}

/// The store may have rows in pieces (`long_rows.rs`).
const FORMAT: u32 = 2;
/// It has none.
pub(super) const FORMAT_WITHOUT_PIECES: u32 = 1;

fn boot_id() -> String {
    // Without a boot id no store is trusted after an unclean stop, which is slow but correct.
    RealDisk.machine()
}

/// Why the store must be rebuilt from a checkpoint and the log.
#[derive(Debug, thiserror::Error)]
pub enum RebuildReason {
    #[error("there is none yet")]
    New,
    #[error("STATE is damaged: it is not text")]
    NotText(#[from] std::str::Utf8Error),
    #[error("STATE is damaged: {}", .0.message().replace('\n', " "))]
    Malformed(#[from] toml::de::Error),
    #[error("it has format {0}, this program knows {FORMAT_WITHOUT_PIECES} to {FORMAT}")]
    Format(u32),
    #[error("it failed in use")]
    Failed,
    #[error("the machine was restarted without a clean stop")]
    UncleanReboot,
    #[error("its directory is missing")]
    NoDirectory,
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("it ends before the log begins")]
    BehindLog,
    #[error("it is older than the newest checkpoint")]
    BehindCheckpoint,
}

/// The generation that the contents of `STATE` name, if its files can be trusted.
fn trusted_generation(contents: &[u8]) -> Result<u64, RebuildReason> {
    let state: StateFile = toml::from_str(str::from_utf8(contents)?)?;
    let is_same_boot = || !state.boot.is_empty() && state.boot == boot_id();

    if ![FORMAT, FORMAT_WITHOUT_PIECES].contains(&state.format) {
        Err(RebuildReason::Format(state.format))
    } else if state.generation == 0 {
        Err(RebuildReason::Failed)
    } else if !state.clean && !is_same_boot() {
        Err(RebuildReason::UncleanReboot)
    } else {
        Ok(state.generation)
    }
}

/// The generation that a start may use, or why there is none.
pub(super) fn read(dir: &Path) -> io::Result<Result<u64, RebuildReason>> {
    match fs::read(dir.join(FILE)) {
        Ok(bytes) => Ok(trusted_generation(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Err(RebuildReason::New)),
        Err(error) => Err(error),
    }
}

pub(super) fn mark_in_use(dir: &Path, generation: u64) -> io::Result<()> {
    write(dir, generation, false)
}

pub(super) fn mark_clean(dir: &Path, generation: u64) -> io::Result<()> {
    write(dir, generation, true)
}

fn write(dir: &Path, generation: u64, clean: bool) -> io::Result<()> {
    let state = StateFile { format: FORMAT, generation, boot: boot_id(), clean };
    let text = toml::to_string(&state).map_err(io::Error::other)?;
    replace_file(&dir.join(FILE), text.as_bytes())
}
