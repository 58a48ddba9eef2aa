//! What the descriptors of one file share.

use super::helper::HelperAnswer;
use super::write_queue::WriteQueue;
use crate::id_map::IdMap;
use dfs_client::OpenFlags;
use dfs_client::internal::LeaseTerm;
use dfs_proto::InodeNo;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use tokio::sync::{OnceCell, RwLock, Semaphore};

/// How many direct reads of one file run at once. Each may hold 1 MiB.
const READS_MAX: usize = 128;

/// A file that is open on this mount.
pub struct OpenInode {
    pub ino: InodeNo,
    descriptors: AtomicUsize,
    readers: AtomicUsize,
    /// Descriptors that allow a writable shared mapping.
    mappers: AtomicUsize,
    /// Descriptors without FOPEN_DIRECT_IO.
    cached: AtomicUsize,
    /// Descriptors whose writes go through the kernel's pages.
    cached_writers: AtomicUsize,

    pub writes: WriteQueue,
    pub read_slots: Semaphore,
    /// It has had a descriptor with O_DIRECT, whose requests may be asynchronous.
    pub is_asynchronous: AtomicBool,
    /// Set once the first request with O_DIRECT may complete.
    pub started: OnceCell<()>,

    /// Set by the first fill, under `fills`. Until then direct writes share that lock.
    pub(super) has_pages: AtomicBool,
    /// No page is valid from this offset on.
    pub(super) pages_end: AtomicU64,
    /// Shared by fills while they reply, and locked by a direct write until it is buffered.
    pub(super) fills: RwLock<()>,
    /// Counts the direct writes, so that a fill detects one that has overtaken it.
    pub(super) buffered: AtomicU64,
    /// Shared from reading a size until the kernel has been raised to it. A truncation waits for that.
    pub(super) raises: RwLock<()>,
    /// The lease under which the pages after the end are about to be dropped.
    pub(super) padded_in: Mutex<Option<LeaseTerm>>,

    /// Locked until a helper has made the kernel store the attributes.
    pub(super) storing: tokio::sync::Mutex<()>,
    /// Locked until that helper has exited. Shared by whatever may extend the file or make the kernel
    /// discard the helper's replies.
    pub quiet: Arc<RwLock<()>>,
    pub(super) helper_answer: Mutex<HelperAnswer>,
    /// The current helpers that have requested the attributes.
    pub(super) asking_helpers: Mutex<BTreeSet<u32>>,
    pub(super) is_helper_exiting: AtomicBool,
    /// Cloned by requests that wait for the helper, while the kernel discards its replies because of them.
    pub(super) waiting_resizes: Arc<()>,
    pub(super) is_followed: AtomicBool,
    /// Its lease has been recalled.
    pub(super) is_shared: AtomicBool,
}

impl OpenInode {
    fn new(ino: InodeNo) -> Self {
        Self {
            ino,
            descriptors: AtomicUsize::new(0),
            readers: AtomicUsize::new(0),
            mappers: AtomicUsize::new(0),
            cached: AtomicUsize::new(0),
            cached_writers: AtomicUsize::new(0),
            writes: WriteQueue::default(),
            read_slots: Semaphore::new(READS_MAX),
            is_asynchronous: AtomicBool::new(false),
            started: OnceCell::new(),
            has_pages: AtomicBool::new(false),
            pages_end: AtomicU64::new(0),
            fills: RwLock::default(),
            buffered: AtomicU64::new(0),
            raises: RwLock::default(),
            padded_in: Mutex::default(),
            storing: tokio::sync::Mutex::default(),
            quiet: Arc::default(),
            helper_answer: Mutex::default(),
            asking_helpers: Mutex::default(),
            is_helper_exiting: AtomicBool::new(false),
            waiting_resizes: Arc::default(),
            is_followed: AtomicBool::new(false),
            is_shared: AtomicBool::new(false),
        }
    }

    pub fn has_pages(&self) -> bool {
        self.has_pages.load(SeqCst)
    }

    pub fn has_readers(&self) -> bool {
        self.readers.load(SeqCst) > 0
    }

    /// Whether a program may change pages without a request.
    pub fn may_be_mapped_for_writing(&self) -> bool {
        self.mappers.load(SeqCst) > 0
    }

    pub fn has_cached_descriptors(&self) -> bool {
        self.cached.load(SeqCst) > 0
    }

    pub fn has_cached_writers(&self) -> bool {
        self.cached_writers.load(SeqCst) > 0
    }

    /// The kernel may use pages that were filled before the file was opened here.
    pub fn inherit_pages(&self) {
        self.has_pages.store(true, SeqCst);
        self.may_have_pages_to(u64::MAX);
    }

    /// The kernel may have valid pages up to this offset.
    pub fn may_have_pages_to(&self, end: u64) {
        self.pages_end.fetch_max(end, SeqCst);
    }
}

type Table = Mutex<IdMap<InodeNo, Arc<OpenInode>>>;

/// One descriptor's share of an open file.
pub struct Descriptor {
    table: Arc<Table>,
    inode: Arc<OpenInode>,
    flags: OpenFlags,
    is_cached: bool,
}

impl Descriptor {
    /// The counters that include it.
    fn counters(&self) -> impl Iterator<Item = &AtomicUsize> {
        let OpenFlags { read, write, .. } = self.flags;
        let roles = [
            (&self.inode.descriptors, true),
            (&self.inode.readers, read),
            (&self.inode.mappers, read && write),
            (&self.inode.cached, self.is_cached),
            (&self.inode.cached_writers, write && self.is_cached),
        ];
        roles.into_iter().filter(|(_, has_role)| *has_role).map(|(counter, _)| counter)
    }
}

impl Deref for Descriptor {
    type Target = Arc<OpenInode>;

    fn deref(&self) -> &Self::Target {
        &self.inode
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        for counter in self.counters() {
            counter.fetch_sub(1, SeqCst);
        }
        if self.inode.descriptors.load(SeqCst) == 0 {
            table.remove(&self.inode.ino);
        }
    }
}

/// The files that have descriptors.
#[derive(Default)]
pub struct OpenInodes(Arc<Table>);

impl OpenInodes {
    pub fn get(&self, ino: InodeNo) -> Option<Arc<OpenInode>> {
        self.0.lock().get(&ino).cloned()
    }

    pub fn all(&self) -> Vec<Arc<OpenInode>> {
        self.0.lock().values().cloned().collect()
    }

    /// Adds a descriptor.
    pub fn add(&self, ino: InodeNo, flags: OpenFlags, is_cached: bool) -> Descriptor {
        let mut table = self.0.lock();
        let inode = table.entry(ino).or_insert_with(|| Arc::new(OpenInode::new(ino)));
        if is_cached {
            inode.has_pages.store(true, SeqCst);
        }

        let descriptor =
            Descriptor { table: Arc::clone(&self.0), inode: Arc::clone(inode), flags, is_cached };
        for counter in descriptor.counters() {
            counter.fetch_add(1, SeqCst);
        }
        descriptor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_known_by_its_descriptors_until_the_last_is_closed() {
        let open = OpenInodes::default();
        let ino = InodeNo(7);
        let add = |read, write| open.add(ino, OpenFlags { read, write, ..OpenFlags::default() }, false);

        let writer = add(false, true);
        assert!(!writer.has_readers() && !writer.may_be_mapped_for_writing());

        let mapper = add(true, true);
        assert!(writer.has_readers() && writer.may_be_mapped_for_writing() && !writer.has_pages());

        drop(mapper);
        assert!(!writer.may_be_mapped_for_writing() && open.get(ino).is_some());
        drop(writer);
        assert!(open.get(ino).is_none());
    }
}
