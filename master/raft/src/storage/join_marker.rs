//! The join marker: the file `JOINING` records durably that this master may not vote yet.
//! `raft/voter/joining.rs` interprets it.

use super::files::write_marker;
use dfs_env::Disk;
use std::io;
use std::path::Path;

pub const FILE: &str = "JOINING";
/// The file's content once the master has voted for the founder. It is empty otherwise.
pub const FOUNDING: &[u8] = b"founding\n";

/// Durably marks the directory as a joining master's. Call it before anything else is written there.
///
/// # Errors
/// When the file cannot be made.
pub fn create(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    write_marker(disk, dir, FILE, b"")
}

/// Whether a name in a data directory is the join marker.
pub fn is_marker(name: &std::ffi::OsStr) -> bool {
    name == FILE
}
