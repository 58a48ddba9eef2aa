//! The write window: how much this client may acknowledge under its write leases without exceeding a quota
//! (`docs/design/history.md`).
//!
//! A session has only one window. With a budget for each quota, the client would have to know the quotas
//! above every inode, across renames by other clients.

use dfs_proto::v1::{WindowOwner, WriteWindow};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[derive(Default)]
pub(crate) struct Window {
    current: Mutex<WriteWindow>,
    /// Spares writes the lock where no quota is near.
    limits_bytes: AtomicBool,
    generation: AtomicU64,
}

impl Window {
    pub fn get(&self) -> WriteWindow {
        self.current.lock().clone()
    }

    pub fn set(&self, window: WriteWindow) {
        let mut current = self.current.lock();
        self.limits_bytes.store(window.bytes.is_some() || window.restricts_owners, Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
        *current = window;
    }

    /// How often it has changed.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    pub fn limits_bytes(&self) -> bool {
        self.limits_bytes.load(Ordering::SeqCst)
    }

    pub fn restricts_owners(&self) -> bool {
        self.current.lock().restricts_owners
    }

    /// The bytes that may be buffered when an inode of this owner grows. None: it may not be created or grow.
    pub fn bytes_for(&self, uid: u32, gid: u32) -> Option<u64> {
        if !self.limits_bytes() {
            return Some(u64::MAX);
        }
        let window = self.current.lock();
        let is_admitted = !window.restricts_owners || window.owners.contains(&WindowOwner { uid, gid });
        is_admitted.then_some(window.bytes.unwrap_or(u64::MAX))
    }
}
