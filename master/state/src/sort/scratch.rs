//! Where tables keep their blocks. The caller supplies it, so the sort does no I/O of its own.

use std::io;
use std::sync::{Arc, OnceLock};

/// A source of temporary files.
pub trait Scratch: Send + Sync {
    fn create(self: Arc<Self>) -> Box<dyn BlockFile>;
}

/// A sequence of blocks, the first at position 0. Dropping it frees its space. A call may sleep to slow the
/// work down, or fail to end it.
pub trait BlockFile: Send + Sync {
    /// Returns the position after the block.
    ///
    /// # Errors
    /// When the block cannot be stored.
    fn append(&mut self, block: &[u8]) -> io::Result<u64>;

    /// Returns the block at a position, and the position after it.
    ///
    /// # Errors
    /// When the block cannot be read, or is corrupt.
    fn read(&self, position: u64) -> io::Result<(Vec<u8>, u64)>;
}

struct Memory;

impl Scratch for Memory {
    fn create(self: Arc<Self>) -> Box<dyn BlockFile> {
        Box::new(MemoryFile(Vec::new()))
    }
}

struct MemoryFile(Vec<Vec<u8>>);

impl BlockFile for MemoryFile {
    fn append(&mut self, block: &[u8]) -> io::Result<u64> {
        self.0.push(block.to_vec());
        Ok(self.0.len() as u64)
    }

    fn read(&self, position: u64) -> io::Result<(Vec<u8>, u64)> {
        Ok((self.0[position as usize].clone(), position + 1))
    }
}

/// The scratch of a set of tables, and its first failure.
#[derive(Clone)]
pub struct Workspace {
    scratch: Arc<dyn Scratch>,
    failure: Arc<OnceLock<io::Error>>,
}

impl Workspace {
    pub fn new(scratch: Arc<dyn Scratch>) -> Self {
        Self { scratch, failure: Arc::default() }
    }

    pub fn in_memory() -> Self {
        Self::new(Arc::new(Memory))
    }

    /// Fails if any table may have lost records.
    pub fn status(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(io::Error::new(error.kind(), error.to_string())))
    }

    pub(super) fn create(&self) -> Box<dyn BlockFile> {
        Arc::clone(&self.scratch).create()
    }

    /// None: this call or an earlier one has failed.
    pub(super) fn attempt<T>(&self, call: impl FnOnce() -> io::Result<T>) -> Option<T> {
        if self.failure.get().is_some() {
            return None;
        }
        call().map_err(|error| self.failure.set(error)).ok()
    }
}
