//! Keeps the crash table current while the mount is served.
//!
//! A change or a lock is recorded after the client has it, and before the reply. It is struck off only while
//! the client shows none or an fsync covers it, under the same mutex. So the table has all that a program may
//! rely on.

use super::plan::{strike_off_journaled, writes};
use super::records::{Coverage, NAMES, Records, change, record};
use crate::crash_table::{CrashTable, FIRST, Word};
use crate::fuse::caller::Caller;
use crate::fuse::fencing::{is_thread_of, may_be_thread_of};
use crate::fuse::state::MountState;
use dfs_client::Client;
use dfs_proto::takeover::CrashRecord;
use dfs_proto::takeover::crash_record::Kind;
use dfs_proto::v1::{self, Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use fuser::FileHandle;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// After this, a log that nobody syncs can be rotated again.
const RECENT: Duration = Duration::from_mins(10);
/// How far request ids advance before the table gets a new one.
const REQUEST_STEP: u64 = 4096;

struct Tracked {
    client: Client,
    table: Arc<CrashTable>,
    /// Locked before the client's locks.
    records: Mutex<Records>,
    request: AtomicU64,
    began: Instant,
}

/// It does nothing without the option `recover`.
#[derive(Default)]
pub struct CrashTracker(OnceLock<Tracked>);

fn lost(what: &str) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("{what} lost when dfs-mount crashed"))
}

fn opened(kind: Kind, ino: InodeNo, handle: FileHandle, flags: i32, caller: Caller) -> CrashRecord {
    CrashRecord {
        flags,
        uid: caller.uid,
        gid: caller.gid,
        thread: caller.thread,
        ..record(kind, ino, handle.0)
    }
}

impl CrashTracker {
    pub(super) fn records(&self) -> Option<MutexGuard<'_, Records>> {
        self.0.get().map(|tracked| tracked.records.lock())
    }

    fn insert(&self, record: CrashRecord) {
        if let Some(mut records) = self.records() {
            records.insert(record);
        }
    }

    /// The watchdog searches for unanswered requests around this id.
    pub fn saw_request(&self, id: u64) {
        let Some(tracked) = self.0.get() else { return };
        // Replayed requests have ids that the kernel never reaches.
        if id < u64::MAX / 2 && id.abs_diff(tracked.request.load(Ordering::Relaxed)) > REQUEST_STEP {
            tracked.request.store(id, Ordering::Relaxed);
            let _only_a_hint = tracked.table.set(Word::Request, id);
        }
    }

    pub fn file_opened(&self, ino: InodeNo, handle: FileHandle, flags: i32, is_direct: bool, caller: Caller) {
        let Some(mut records) = self.records() else { return };
        records.insert(CrashRecord { is_direct, ..opened(Kind::File, ino, handle, flags, caller) });
        if flags & (libc::O_CREAT | libc::O_TRUNC) != 0 {
            records.insert(change(ino, Coverage::AllButOpenData));
        }
        if flags & libc::O_TRUNC != 0 {
            records.remove(&record(Kind::LostChange, ino, 0));
        }
    }

    pub fn dir_opened(&self, ino: InodeNo, handle: FileHandle, flags: i32, caller: Caller) {
        self.insert(opened(Kind::Directory, ino, handle, flags, caller));
    }

    /// Call it before a close returns successfully. The kernel releases the handle only afterwards.
    pub fn closed(&self, ino: InodeNo) {
        let Some(tracked) = self.0.get() else { return };
        let mut records = tracked.records.lock();
        if records.has(Kind::Change, ino.get()) && tracked.client.is_journaled(ino) {
            records.replace(&change(ino, Coverage::AllButOpenData), change(ino, Coverage::All));
        }
    }

    /// The cluster has everything that the journal of the crashed process had.
    pub fn journal_replayed(&self) {
        if let Some(mut records) = self.records() {
            strike_off_journaled(&mut records);
        }
    }

    pub fn released(&self, ino: InodeNo, handle: FileHandle) {
        let Some(tracked) = self.0.get() else { return };
        let mut records = tracked.records.lock();
        let was_written = records.of(Kind::File, ino.get()).any(|file| file.id == handle.0 && writes(&file));
        if was_written && records.has(Kind::Change, ino.get()) && !tracked.client.is_journaled(ino) {
            records.insert(change(ino, Coverage::Incomplete));
        }

        for kind in [Kind::File, Kind::LostFile, Kind::Directory] {
            records.remove(&record(kind, ino, handle.0));
        }
    }

    pub fn changed(&self, ino: InodeNo) {
        self.insert(change(ino, Coverage::AllButOpenData));
    }

    /// For [`MountState::record_sync`].
    pub fn begin_sync(&self, ino: InodeNo) -> u64 {
        self.records().map_or(0, |records| records.insertions(ino))
    }

    pub fn names_changed(&self) {
        self.changed(NAMES);
    }

    pub fn locked(&self, ino: InodeNo, process: u32) {
        self.insert(record(Kind::Lock, ino, process.into()));
    }

    fn has_recent_loss(&self, ino: Option<InodeNo>) -> bool {
        let Some(tracked) = self.0.get().filter(|tracked| tracked.began.elapsed() < RECENT) else {
            return false;
        };
        let records = tracked.records.lock();
        ino.map_or_else(
            || records.all(Kind::LostChange).any(|change| change.ino != NAMES.get()),
            |ino| records.has(Kind::LostChange, ino.get()),
        )
    }

    /// Keeps a file that has lost data from getting a name. One error would not do: git tries a rename after a
    /// failed link.
    pub fn check_complete(&self, ino: InodeNo) -> FsResult<()> {
        if self.has_recent_loss(Some(ino)) { Err(lost("unsynced changes were")) } else { Ok(()) }
    }

    pub fn has_lost_locks(&self) -> bool {
        self.records().is_some_and(|records| records.all(Kind::LostLock).next().is_some())
    }

    pub fn has_lost_descriptors(&self, ino: InodeNo) -> bool {
        self.records().is_some_and(|records| records.has(Kind::LostFile, ino.get()))
    }

    /// A process closes a descriptor that fails. It may then use the file's name again. Returns whether
    /// it was open for writing.
    pub fn close_lost(&self, ino: InodeNo, handle: FileHandle, thread: u32) -> bool {
        let Some(mut records) = self.records() else { return false };
        let own = records.of(Kind::LostLock, ino.get()).find(|lock| may_be_thread_of(thread, lock.id as u32));
        if let Some(lock) = own {
            records.remove(&lock);
        }

        records.of(Kind::LostFile, ino.get()).any(|file| file.id == handle.0 && writes(&file))
    }
}

impl MountState {
    /// Fails a process that has lost a lock on this file, or on any, and has not closed the file since.
    pub fn check_crashed_locks(&self, thread: u32, ino: Option<InodeNo>) -> FsResult<()> {
        let Some(records) = self.crash.records() else { return Ok(()) };
        let applies = |lock: &CrashRecord| {
            ino.is_none_or(|ino| ino.get() == lock.ino) && records.has(Kind::LostFile, lock.ino)
        };
        let locks: Vec<_> = records.all(Kind::LostLock).filter(applies).collect();
        drop(records);

        // In a shell script, the process that took an flock has exited, and others share its descriptor.
        let was_holder = |lock: &CrashRecord| {
            let taker = lock.id as u32;
            may_be_thread_of(thread, taker)
                || (!is_thread_of(taker, taker) && self.has_inherited_descriptor(thread, InodeNo(lock.ino)))
        };
        if locks.iter().any(was_holder) { Err(lost("a lock was")) } else { Ok(()) }
    }

    /// A rename commits its file's data first, so it reports a loss.
    pub async fn report_crash_to_rename(&self, cred: &Cred, dir: InodeNo, name: &[u8]) -> FsResult<()> {
        if !self.crash.has_recent_loss(None) {
            return Ok(());
        }

        let moved = Box::pin(self.client.lookup(cred, dir, name)).await?;
        if moved.kind() == v1::Kind::File { self.crash.check_complete(InodeNo(moved.ino)) } else { Ok(()) }
    }

    /// Call it before the first request is read.
    pub fn track_for_crash(self: &Arc<Self>, table: &Arc<CrashTable>) -> io::Result<()> {
        let records = Mutex::new(Records::load(Arc::clone(table))?);
        self.crash.0.get_or_init(|| Tracked {
            client: self.client.clone(),
            table: Arc::clone(table),
            records,
            began: Instant::now(),
            request: AtomicU64::new(0),
        });
        if table.generation() > FIRST {
            self.inodes.expect_unknown();
        }

        let weak = Arc::downgrade(self);
        self.runtime.spawn(async move {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                let Some(fs) = weak.upgrade() else { return };
                // During a takeover the table may already belong to the new process.
                if fs.readers.is_open() {
                    fs.sweep_crash_table();
                }
            }
        });
        Ok(())
    }

    /// An fsync has succeeded. Its data is durable, although the client shows a prepared commit until that is
    /// decided.
    pub fn record_sync(&self, ino: InodeNo, began: u64) {
        if let Some(mut records) = self.crash.records()
            && records.insertions(ino) == began
            && !self.client.has_failed_changes(ino)
        {
            for change in Vec::from_iter(records.of(Kind::Change, ino.get())) {
                records.remove(&change);
            }
        }
    }

    /// Call it before the reply to an fsync. The first one after a crash fails if the inode has lost changes.
    pub fn report_crash_to_sync(&self, ino: InodeNo) -> FsResult<()> {
        let Some(mut records) = self.crash.records() else { return Ok(()) };
        for changed in [ino, NAMES] {
            for change in Vec::from_iter(records.of(Kind::Change, changed.get())) {
                self.strike_off(&mut records, change);
            }
        }

        if records.remove(&record(Kind::LostChange, ino, 0)) {
            Err(lost("unsynced changes were"))
        } else {
            Ok(())
        }
    }

    fn sweep_crash_table(&self) {
        for kind in [Kind::Change, Kind::Lock, Kind::LostLock] {
            let all = self.crash.records().map(|records| Vec::from_iter(records.all(kind)));
            // One at a time, so that requests do not wait for the whole sweep.
            for record in all.unwrap_or_default() {
                let Some(mut records) = self.crash.records() else { return };
                self.strike_off(&mut records, record);
            }
        }
    }

    fn strike_off(&self, records: &mut Records, record: CrashRecord) {
        let ino = InodeNo(record.ino);
        let has_ended = match record.kind() {
            Kind::Change if ino == NAMES => self.client.has_stored_names(),
            Kind::Change => self.client.is_stored(ino),
            Kind::Lock => !self.client.relies_on_locks(Some(ino)),
            _ => !records.has(Kind::LostFile, record.ino),
        };

        let process = record.id as u32;
        if has_ended {
            records.remove(&record);
        } else if record.kind() == Kind::Change {
            if self.client.has_failed_changes(ino) {
                records.replace(&record, change(ino, Coverage::Incomplete));
            }
        } else if process != 0 && !is_thread_of(process, process) {
            // An flock outlasts the process that took it. One record stands for all such processes.
            records.replace(&record, CrashRecord { id: 0, ..record });
        }
    }
}
