//! What a transfer remembers of the inodes that have several names.

use crate::Result;
use crate::error::About;
use crate::transfer::sync::spill_map::SpillMap;
use crate::transfer::sync::tree::InodeId;
use std::cell::RefCell;
use tokio::sync::{Mutex, MutexGuard, OnceCell};

const LOCKS: usize = 1021;
const TABLE: &str = "the table of hard links in the temporary directory";

pub struct Links {
    /// For an inode of the source, the id of its copy, followed by one of its paths.
    copies: RefCell<SpillMap>,
    /// For an inode of the source, a path where an earlier run has left a current copy.
    earlier: RefCell<SpillMap>,
    pub surveyed: OnceCell<()>,
    /// The inodes of the target with several names that already serve as a copy.
    claimed: RefCell<SpillMap>,
    /// The names of one source inode take turns. Taken after an entry's slot, and before any other lock.
    turns: Vec<Mutex<()>>,
}

impl Default for Links {
    fn default() -> Self {
        Self {
            copies: RefCell::default(),
            earlier: RefCell::default(),
            surveyed: OnceCell::new(),
            claimed: RefCell::default(),
            turns: std::iter::repeat_with(Mutex::default).take(LOCKS).collect(),
        }
    }
}

impl Links {
    pub async fn take_turn(&self, [_, number]: InodeId) -> MutexGuard<'_, ()> {
        self.turns[number as usize % LOCKS].lock().await
    }

    /// False: it is the copy of another inode.
    pub fn claim(&self, target: InodeId) -> Result<bool> {
        let mut claimed = self.claimed.borrow_mut();
        let is_free = claimed.get(target).about(TABLE)?.is_none();
        if is_free {
            claimed.insert(target, &[]).about(TABLE)?;
        }
        Ok(is_free)
    }

    pub fn note_earlier_copy(&self, source: InodeId, path: &[u8]) -> Result {
        self.earlier.borrow_mut().insert(source, path).about(TABLE)
    }

    pub fn earlier_copy(&self, source: InodeId) -> Result<Option<Vec<u8>>> {
        self.earlier.borrow_mut().get(source).about(TABLE)
    }

    pub fn note_copy(&self, source: InodeId, target: InodeId, path: &[u8]) -> Result {
        let value = [target.map(u64::to_ne_bytes).as_flattened(), path].concat();
        self.copies.borrow_mut().insert(source, &value).about(TABLE)
    }

    pub fn copy_of(&self, source: InodeId) -> Result<Option<(InodeId, Vec<u8>)>> {
        let value = self.copies.borrow_mut().get(source).about(TABLE)?;
        Ok(value.and_then(|value| {
            let (device, rest) = value.split_first_chunk()?;
            let (number, path) = rest.split_first_chunk()?;
            Some(([*device, *number].map(u64::from_ne_bytes), path.to_vec()))
        }))
    }
}
