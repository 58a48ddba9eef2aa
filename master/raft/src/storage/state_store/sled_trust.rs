//! The file `STATE`: which directory `state-N` holds the sled store, and whether a start may trust it.
//!
//! sled's flush is not an fdatasync, so nothing relies on it across a power loss. A store is trusted only if
//! the machine has not rebooted since it was opened, or if it was closed cleanly (flushed, then every file
//! fsynced).

use dfs_env::Disk;
use dfs_env::defect::{self, Defect};
use dfs_env::disk::if_exists;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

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
fn trusted_generation(contents: &[u8], boot: &str) -> Result<u64, RebuildReason> {
    let state: StateFile = toml::from_str(str::from_utf8(contents)?)?;
    // Without a boot id no store is trusted after an unclean stop, which is slow but correct.
    let is_same_boot = !boot.is_empty() && state.boot == boot;

    if ![FORMAT, FORMAT_WITHOUT_PIECES].contains(&state.format) {
        Err(RebuildReason::Format(state.format))
    } else if state.generation == 0 {
        Err(RebuildReason::Failed)
    } else if !state.clean && !is_same_boot && !defect::has(Defect::RebootUnnoticed) {
        Err(RebuildReason::UncleanReboot)
    } else {
        Ok(state.generation)
    }
}

/// The generation that a start may use, or why there is none.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Result<u64, RebuildReason>> {
    let contents = if_exists(disk.read(&dir.join(FILE)))?;
    Ok(contents.map_or(Err(RebuildReason::New), |contents| trusted_generation(&contents, &disk.machine())))
}

pub(super) fn mark_in_use(disk: &dyn Disk, dir: &Path, generation: u64) -> io::Result<()> {
    write(disk, dir, generation, false)
}

pub(super) fn mark_clean(disk: &dyn Disk, dir: &Path, generation: u64) -> io::Result<()> {
    write(disk, dir, generation, true)
}

fn write(disk: &dyn Disk, dir: &Path, generation: u64, clean: bool) -> io::Result<()> {
    let state = StateFile { format: FORMAT, generation, boot: disk.machine(), clean };
    let text = toml::to_string(&state).map_err(io::Error::other)?;
    disk.replace(&dir.join(FILE), text.as_bytes())
}
