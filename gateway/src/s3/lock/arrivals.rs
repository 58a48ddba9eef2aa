//! What a change of WebDAV or the console says about the files that it stores.

use dfs_client::Inode;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;

/// A path at which a change stores a file or a tree.
pub struct Arrival {
    pub path: Vec<u8>,
    /// The path that it is moved from. None: it is an upload or a copy.
    pub source: Option<Vec<u8>>,
    /// The change would replace a folder at the path, and not fail.
    pub replaces_folder: bool,
}

impl Arrival {
    /// Of a change that replaces no folder.
    pub fn new(path: Vec<u8>, source: Option<Vec<u8>>) -> Self {
        Self { path, source, replaces_folder: false }
    }
}

/// The inodes that one change has written or moved. Any other at its paths is from a concurrent writer.
#[derive(Clone, Default)]
pub struct OwnFiles(Arc<Mutex<HashSet<u64>>>);

impl OwnFiles {
    pub fn add(&self, inode: &Inode) {
        self.0.lock().insert(inode.attr().ino);
    }

    pub(super) fn contains(&self, inode: &Inode) -> bool {
        self.0.lock().contains(&inode.attr().ino)
    }
}
