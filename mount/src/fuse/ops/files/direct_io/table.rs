//! The files that have descriptors for asynchronous direct I/O.

use super::queue::WriteQueue;
use crate::id_map::IdMap;
use dfs_client::leases::Term;
use dfs_proto::InodeNo;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use tokio::sync::{OnceCell, Semaphore};

/// How many direct reads of one file run at once. Each may hold 1 MiB.
const READS_MAX: usize = 128;

/// What the descriptors of one file share.
pub struct DirectFile {
    pub writes: WriteQueue,
    pub read_slots: Semaphore,
    /// It has had a read or write with O_DIRECT, which may be asynchronous.
    pub has_requests: AtomicBool,
    /// Set once the first of them may complete.
    pub started: OnceCell<()>,
    /// A refresh locks this, so that no direct request completes.
    pub replies: tokio::sync::RwLock<()>,
    pub stored: Mutex<StoredAttr>,
    /// The helper of the current refresh, once it has reached the file.
    pub helper: Mutex<Option<u32>>,
}

/// The attributes of the last refresh.
#[derive(Default)]
pub struct StoredAttr {
    /// The lease under which they were read.
    pub term: Option<Term>,
    pub version_and_size: Option<(u64, u64)>,
}

#[derive(Default)]
pub struct DirectFiles(RwLock<IdMap<InodeNo, Weak<DirectFile>>>);

impl DirectFiles {
    pub fn get(&self, ino: InodeNo) -> Option<Arc<DirectFile>> {
        self.0.read().get(&ino)?.upgrade()
    }

    pub fn get_or_insert(&self, ino: InodeNo) -> Arc<DirectFile> {
        let mut files = self.0.write();
        if let Some(file) = files.get(&ino).and_then(Weak::upgrade) {
            return file;
        }

        // Closed files go when the table would have to grow.
        if files.len() == files.capacity() {
            files.retain(|_, file| file.strong_count() > 0);
        }

        let file = Arc::new(DirectFile {
            writes: WriteQueue::default(),
            read_slots: Semaphore::new(READS_MAX),
            has_requests: AtomicBool::new(false),
            started: OnceCell::new(),
            replies: tokio::sync::RwLock::default(),
            stored: Mutex::default(),
            helper: Mutex::default(),
        });
        files.insert(ino, Arc::downgrade(&file));
        file
    }
}
