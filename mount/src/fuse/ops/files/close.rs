//! Flush, fsync and release, which report deferred errors.

use super::File;
use crate::fuse::caller::Caller;
use crate::fuse::file_cache::write_queue::EarlierWrites;
use crate::fuse::reply::{Responder, bad_handle};
use crate::fuse::state::MountState;
use dfs_client::{Closing, DataError, DataResult};
use dfs_proto::{FsResult, InodeNo};
use fuser::{Errno, FileHandle, ReplyEmpty};
use std::sync::Arc;

impl MountState {
    /// Serves close(2): releases the closing process's locks, and flushes as the client's close policy says.
    pub async fn flush(
        self: &Arc<Self>,
        thread: u32,
        ino: InodeNo,
        handle: FileHandle,
        owner: u64,
        earlier: EarlierWrites,
        answer: Responder<ReplyEmpty>,
    ) {
        self.inodes.kernel_size(ino, |size| size.saw_request(thread));
        let is_writable = || self.files.get(handle).is_some_and(|file| file.open.flags.write);
        if !earlier.are_done() && (is_writable() || self.client.may_have_locks(ino, owner)) {
            earlier.wait().await;
        }

        let mut unlocked = self.client.release_locks(ino, owner).await;
        let Ok(file) = self.file(handle) else {
            // Not logged: each child of a shell closes the shell's descriptors.
            let was_written = self.crash.close_lost(ino, handle, thread);
            return if was_written { answer.refuse(Errno::EIO) } else { answer.empty(unlocked) };
        };

        if file.open.fence().is_raised() {
            unlocked = unlocked.and(Box::pin(self.close_fenced(thread, ino, &file.lockers.save())).await);
        }
        if file.open.flags.write {
            let respond = |flushed: DataResult<()>| {
                match &flushed {
                    Ok(()) => self.crash.closed(ino),
                    Err(error) => self.record_close_error(ino, error),
                }
                file.open
                    .errors()
                    .catch_up(&self.client, ino)
                    .report_close(flushed, |closed| answer.deliver(self, ino, closed.and(unlocked)))
            };
            self.client.close_for(&file.open, respond).await;
        } else {
            answer.empty(unlocked);
        }
    }

    /// Records the error on every handle that has the file open for writing, for its next close or fsync.
    fn record_close_error(&self, ino: InodeNo, error: &DataError) {
        self.files.each(|file| {
            if file.open.ino == ino && file.open.flags.write {
                file.open.errors().record(error);
            }
        });
    }

    pub async fn fsync(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeNo,
        handle: FileHandle,
        answer: Responder<ReplyEmpty>,
    ) {
        let Some(file) = self.files.get(handle) else {
            return answer.empty(self.report_crash_to_sync(ino).and(Err(bad_handle())));
        };

        self.sync_file(caller, &file, |synced| answer.deliver(self, ino, synced)).await;
    }

    /// `deliver` returns false for an error that no program saw.
    pub(super) async fn sync_file(
        &self,
        caller: Caller,
        file: &File,
        deliver: impl FnOnce(FsResult<()>) -> bool,
    ) {
        let ino = file.open.ino;
        let began = self.crash.begin_sync(ino);
        // A former holder may have opened the file once more, as sync(1) does.
        let check_fences = |file: &File| file.open.fence().check().and(self.fence_for(caller, ino).check());
        let respond = |synced: DataResult<()>| {
            file.open.errors().catch_up(&self.client, ino).report_fsync(synced, |synced| {
                let synced = synced.inspect(|()| self.record_sync(ino, began));
                let checked = synced.and(check_fences(file)).and_then(|()| self.report_crash_to_sync(ino));
                deliver(checked)
            })
        };
        self.client.fsync_for(ino, respond).await;
    }

    /// The last close of an open file; `locks`: those to be given up with it.
    pub async fn release(&self, handle: FileHandle, locks: Vec<Closing>, answer: Responder<ReplyEmpty>) {
        let Some(file) = self.files.remove(handle) else {
            return answer.refuse(Errno::EBADF);
        };
        self.remember_direct_reads(&file);

        let mut unlocked = Ok(());
        for closing in locks {
            unlocked = unlocked.and(self.client.close_locks(closing).await);
        }
        let released = self.client.release(Arc::clone(&file.open)).await;
        answer.empty(released.and(unlocked));
    }
}
