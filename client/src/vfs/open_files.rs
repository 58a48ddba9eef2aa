//! Open file table: one [`OpenFile`] for each open, one [`FileState`] for each open inode.

use super::HandleErrors;
use super::ops::file::WalIndex;
use super::quota_credit::RangeCredit;
use super::sharing::WritePattern;
use crate::data::read::ReadState;
use crate::session::{Fence, Fences};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::Cred;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// How a file is opened; as in open(2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFlags {
    /// For reading.
    pub read: bool,
    /// For writing.
    pub write: bool,
    /// For [`crate::Client::append`] (O_APPEND): so an append-only file can be opened to write.
    pub append: bool,
    /// The file is cut to nothing (O_TRUNC).
    pub truncate: bool,
    /// Opened to be executed: needs the right to execute, not to read.
    pub exec: bool,
    /// Every write returns when it is durable (O_SYNC, O_DSYNC).
    pub sync: bool,
}

impl OpenFlags {
    /// Only such an open can be delegated.
    pub(super) fn is_plain_read(self) -> bool {
        self == Self { read: true, ..Self::default() }
    }

    pub(super) fn writes(self) -> bool {
        self.write || self.append
    }
}

/// What a write does to set-user-id, set-group-id and file capabilities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Privileges {
    /// A writer with `CAP_FSETID` keeps them, unless the masters squash this client's root.
    Keep,
    /// Any other user's write clears them. The credential matters: set-group-id without execute permission
    /// stays for members of the group.
    EndedBy(Cred),
}

impl Privileges {
    /// What a write by a process does.
    #[must_use]
    pub fn of_writer(cred: &Cred) -> Self {
        if cred.uid == 0 { Self::Keep } else { Self::EndedBy(cred.clone()) }
    }
}

/// An open file. Close it with [`crate::Client::release`]: dropping it does not close it at the master.
pub struct OpenFile {
    /// Its inode.
    pub ino: InodeNo,
    /// How it was opened.
    pub flags: OpenFlags,
    /// The user that opened it, for `dfs top`. 0 after a takeover.
    pub(super) uid: u32,
    /// Whether a write through it has cleared privileges yet.
    pub(super) has_cleared_privileges: AtomicBool,
    /// Its O_TRUNC has emptied a file with versions, and none has been kept since.
    pub(super) has_emptied: AtomicBool,
    /// Reading through it does not update the access time.
    pub(super) noatime: AtomicBool,
    pub(super) state: Arc<FileState>,
    /// Where the last reads were, for readahead.
    pub(super) read_state: ReadState,
    fence: Fence,
    errors: HandleErrors,
}

impl OpenFile {
    pub(super) fn new(state: Arc<FileState>, flags: OpenFlags, uid: u32, fences: &Arc<Fences>) -> Arc<Self> {
        if flags.writes() {
            state.written.store(true, Ordering::Relaxed);
            state.writers.fetch_add(1, Ordering::SeqCst);
            state.was_read_write.fetch_or(flags.read, Ordering::Relaxed);
        }

        Arc::new(Self {
            ino: state.ino,
            fence: fences.watch(state.ino),
            errors: HandleErrors::default(),
            flags,
            uid,
            has_cleared_privileges: AtomicBool::new(false),
            has_emptied: AtomicBool::new(false),
            noatime: AtomicBool::new(false),
            state,
            read_state: ReadState::default(),
        })
    }

    /// It is raised if this client loses a lock on the file while this is open. Reads, writes and flushes
    /// then fail. Calls that take only an inode must be run under it.
    #[must_use]
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// The errors that this handle has yet to report.
    #[must_use]
    pub fn errors(&self) -> &HandleErrors {
        &self.errors
    }

    /// This range will be read in order. Readahead begins at once, and fetches nothing around it.
    pub(crate) fn will_read(&self, range: std::ops::Range<u64>) {
        self.read_state.expect(range);
    }

    /// From now on reading through it does not update the access time (O_NOATIME).
    pub fn leave_atime(&self) {
        self.noatime.store(true, Ordering::Relaxed);
    }
}

/// What all opens of one inode share.
pub(super) struct FileState {
    pub ino: InodeNo,
    /// Held while an append finds the end and writes there: appends of this client do not overlap. A
    /// truncation holds it too, or an append at the former end would leave a hole.
    pub append: tokio::sync::Mutex<()>,
    /// Advances when a truncation begins and when it ends. A read that overlaps either starts again, or it
    /// could combine the old size with the new layout, which has a hole there.
    pub truncations: AtomicU64,
    /// The last name is gone: data that is still buffered at the last close need not be written.
    unlinked: AtomicBool,
    /// How many of the opens are for writing, have succeeded and are not released.
    writers: AtomicUsize,
    /// The directory and the name with which one of these opens created it.
    first_name: OnceLock<(InodeNo, Bytes)>,
    /// One of the opens is for writing.
    pub written: AtomicBool,
    /// One of the opens is for reading and writing, as a database's or a writable mapping's is.
    pub was_read_write: AtomicBool,
    /// It was read since a write last asked for a lease.
    pub was_read: AtomicBool,
    pub write_pattern: Mutex<WritePattern>,
    /// The size up to which its quotas let it be written under the current write lease; the maximum if it has
    /// no credit of its own.
    pub credit: AtomicU64,
    pub range_credit: RangeCredit,
    /// The generation of the write window that does not apply to it, because its own quotas are far.
    pub exempt_from: AtomicU64,
    pub keeps_versions: AtomicBool,
    /// It was written since its last version was kept.
    pub modified: AtomicBool,
    pub wal_index: WalIndex,
    /// Cloned by each write-back of a mapping that has to wait.
    pub write_backs: Arc<()>,
}

impl FileState {
    pub fn writer_released(&self) {
        let _none_left = self.writers.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
    }

    pub fn has_writer(&self) -> bool {
        self.writers.load(Ordering::SeqCst) > 0
    }

    pub fn has_credit(&self, size: u64) -> bool {
        size <= self.credit.load(Ordering::Relaxed)
    }

    pub fn is_near_quota(&self) -> bool {
        !self.has_credit(u64::MAX)
    }

    pub fn is_unlinked(&self) -> bool {
        self.unlinked.load(Ordering::Relaxed)
    }

    pub fn created_as(&self, dir: InodeNo, name: Bytes) {
        // A file is created only once.
        let _known = self.first_name.set((dir, name));
    }

    pub fn first_name(&self) -> Option<(InodeNo, Bytes)> {
        self.first_name.get().cloned()
    }

    pub fn home(&self) -> Option<InodeNo> {
        self.first_name.get().map(|(dir, _)| *dir)
    }
}

/// What is left of an inode after a close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterClose {
    /// It is still open in this client.
    Open,
    /// It has names and is not open in this client.
    Named,
    /// It has no name either.
    Nothing,
}

/// The inodes that are open, and how often. An inode leaves when its last open has been flushed and closed,
/// so bytes that are not committed belong to an inode in here.
#[derive(Default)]
pub(super) struct OpenFiles {
    open: Mutex<HashMap<InodeNo, (Arc<FileState>, usize)>>,
}

impl OpenFiles {
    /// Counts one more open of an inode.
    pub fn opened(&self, ino: InodeNo) -> Arc<FileState> {
        let mut open = self.lock();
        let (state, count) = open.entry(ino).or_insert_with(|| {
            let state = FileState {
                ino,
                append: tokio::sync::Mutex::new(()),
                truncations: AtomicU64::new(0),
                unlinked: AtomicBool::new(false),
                writers: AtomicUsize::new(0),
                first_name: OnceLock::new(),
                written: AtomicBool::new(false),
                was_read_write: AtomicBool::new(false),
                was_read: AtomicBool::new(false),
                write_pattern: Mutex::default(),
                credit: AtomicU64::new(u64::MAX),
                range_credit: RangeCredit::default(),
                exempt_from: AtomicU64::new(0),
                keeps_versions: AtomicBool::new(false),
                modified: AtomicBool::new(false),
                wal_index: WalIndex::default(),
                write_backs: Arc::default(),
            };
            (Arc::new(state), 0)
        });
        *count += 1;
        Arc::clone(state)
    }

    /// Counts one open less and returns what is left. After the last close, `last` runs before the inode can
    /// be opened again; it must not access this table.
    pub fn closed(&self, ino: InodeNo, last: impl FnOnce()) -> AfterClose {
        let mut open = self.lock();
        // An inode that is not in the table was already closed.
        let Some((state, count)) = open.get_mut(&ino) else { return AfterClose::Open };
        *count -= 1;
        if *count > 0 {
            return AfterClose::Open;
        }
        let unlinked = state.unlinked.load(Ordering::Relaxed);
        open.remove(&ino);
        last();
        if unlinked { AfterClose::Nothing } else { AfterClose::Named }
    }

    /// The inode lost its last name. Returns whether this client has it open.
    pub fn unlinked(&self, ino: InodeNo) -> bool {
        match self.lock().get(&ino) {
            Some((state, _)) => {
                state.unlinked.store(true, Ordering::Relaxed);
                true
            }
            None => false,
        }
    }

    /// The inode has a name again (linkat of an O_TMPFILE).
    pub fn linked(&self, ino: InodeNo) {
        if let Some((state, _)) = self.lock().get(&ino) {
            state.unlinked.store(false, Ordering::Relaxed);
        }
    }

    /// The state of an open inode.
    pub fn state(&self, ino: InodeNo) -> Option<Arc<FileState>> {
        self.lock().get(&ino).map(|(state, _)| Arc::clone(state))
    }

    /// How often an inode is open.
    pub fn opens_of(&self, ino: InodeNo) -> usize {
        self.lock().get(&ino).map_or(0, |(_, count)| *count)
    }

    /// Whether an inode is open.
    pub fn is_open(&self, ino: InodeNo) -> bool {
        self.lock().contains_key(&ino)
    }

    /// Whether an inode is open, and any open since it entered the table was for writing.
    pub fn is_written(&self, ino: InodeNo) -> bool {
        self.lock().get(&ino).is_some_and(|(state, _)| state.written.load(Ordering::Relaxed))
    }

    /// Whether nothing is open.
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<InodeNo, (Arc<FileState>, usize)>> {
        self.open.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_close_of_an_unlinked_inode_is_reported() {
        let files = OpenFiles::default();
        let ino = InodeNo(5);
        assert!(!files.unlinked(ino) && files.is_empty());

        let first = files.opened(ino);
        let second = files.opened(ino);
        assert!(Arc::ptr_eq(&first, &second));
        assert!(files.unlinked(ino));
        assert_eq!(files.closed(ino, || ()), AfterClose::Open);
        assert_eq!(files.closed(ino, || ()), AfterClose::Nothing);
        assert!(files.is_empty());

        files.opened(ino);
        files.unlinked(ino);
        files.linked(ino);
        assert_eq!(files.closed(ino, || ()), AfterClose::Named);
    }
}
