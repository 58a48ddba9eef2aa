//! The join marker: the file `JOINING` records durably that this master may not vote yet.
//! `raft/voter/joining.rs` interprets it.

use super::files::sync_dir;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

pub const FILE: &str = "JOINING";
/// The file's content once the master has voted for the founder. It is empty otherwise.
pub(crate) const FOUNDING: &[u8] = b"founding\n";

pub(crate) fn write_note(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()?;
    sync_dir(path.parent().unwrap_or(path))
}

/// Durably marks the directory as a joining master's. Call it before anything else is written there.
///
/// # Errors
/// When the file cannot be made.
pub fn create(dir: &Path) -> io::Result<()> {
    write_note(&dir.join(FILE), b"")
}

/// Whether a name in a data directory is the join marker.
pub fn is_marker(name: &std::ffi::OsStr) -> bool {
    name == FILE
}
