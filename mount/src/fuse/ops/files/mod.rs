//! Open files, and the requests that take a file handle.

mod close;
pub mod direct_io;
mod open;
mod read;
mod write;

pub use read::ReadKind;
pub use write::WriteTo;

use super::lock_owners::LockOwners;
use crate::fuse::caller::Caller;
use crate::fuse::file_cache::open_inodes::Descriptor;
use crate::fuse::reply::{Responder, bad_handle};
use crate::fuse::state::MountState;
use dfs_client::{OpenFile, SeekKind};
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult};
use direct_io::failure::FailedDirectWrite;
use fuser::{FileHandle, InitFlags, ReplyCopyFileRange, ReplyLseek, Whence};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most one copy_file_range answers for; the kernel takes 32 bits and asks again for the rest.
const COPY_MAX: u64 = 1 << 31;

/// An open file.
pub struct File {
    pub open: Arc<OpenFile>,
    /// The thread that opened it; 0 if that is unknown.
    pub opener: u32,
    /// Opened with FOPEN_DIRECT_IO: `read` and `write` bypass the kernel's pages.
    pub is_direct: bool,
    /// Opened with O_APPEND or O_DIRECT.
    pub writes_directly: bool,
    pub lockers: LockOwners,
    /// Of the last direct write through it.
    pub refusal: FailedDirectWrite,
    pub inode: Descriptor,
}

impl MountState {
    /// `flags`: those of open(2).
    pub fn new_file(&self, open: Arc<OpenFile>, flags: i32, is_direct: bool, opener: u32) -> File {
        if flags & libc::O_NOATIME != 0 {
            open.leave_atime();
        }

        let inode = self.cache.open.add(open.ino, open.flags, !is_direct);
        // A kernel with this capability drops the earlier pages itself, before a direct write or a mapping.
        let drops_pages = self.connection.has_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        if !drops_pages && self.cache.has_pages(open.ino) {
            inode.inherit_pages();
        }
        if flags & libc::O_DIRECT != 0 && self.connection.has_async_dio() {
            // Now, or a request could overtake the first write.
            inode.is_asynchronous.store(true, Ordering::SeqCst);
        }

        let lockers = LockOwners::default();
        let refusal = FailedDirectWrite::default();
        let writes_directly = flags & (libc::O_APPEND | libc::O_DIRECT) != 0;
        File { open, opener, is_direct, writes_directly, lockers, refusal, inode }
    }

    /// The open file of a handle.
    pub fn file(&self, handle: FileHandle) -> FsResult<Arc<File>> {
        self.files.get(handle).ok_or_else(bad_handle)
    }

    pub async fn fallocate(
        &self,
        caller: Caller,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
    ) -> FsResult<()> {
        let file = self.file(handle)?;
        let known = libc::FALLOC_FL_KEEP_SIZE | libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE;
        let has = |flag: i32| mode & flag != 0;
        let punch = has(libc::FALLOC_FL_PUNCH_HOLE);
        let zero = has(libc::FALLOC_FL_ZERO_RANGE);
        let is_invalid_punch = punch && (zero || !has(libc::FALLOC_FL_KEEP_SIZE));
        if mode & !known != 0 || is_invalid_punch {
            return Err(FsError::new(ErrorCode::ErrorNotSupported, format!("fallocate mode {mode:#x}")));
        }

        let keep = has(libc::FALLOC_FL_KEEP_SIZE);
        let ends_privileges = self.may_end_privileges(caller, file.open.ino);
        let cred = caller.cred(self);
        let end = offset.saturating_add(length);
        if !keep {
            self.cache.wait_for_helper(file.open.ino).await;
            self.inodes.kernel_size(file.open.ino, |size| {
                size.may_rise_to(end);
                size.begin_growth(caller.thread, end);
            });
        }

        let allocate = pin!(self.client.fallocate(&cred, &file.open, offset, length, keep, punch, zero));
        let done = file.open.fence().guard(allocate).await;
        self.crash.changed(file.open.ino);
        if done.is_ok() && !keep {
            self.cache.allocated(file.open.ino, end).await;
        }
        if ends_privileges {
            self.invalidate_privileges(file.open.ino);
        }
        done
    }

    pub async fn lseek(
        self: &Arc<Self>,
        handle: FileHandle,
        from: u64,
        whence: Whence,
        answer: Responder<ReplyLseek>,
    ) {
        let found = async {
            let kind = match whence {
                Whence::Data => SeekKind::Data,
                Whence::Hole => SeekKind::Hole,
            };

            let file = self.file(handle)?;
            let ino = file.open.ino;
            let mut found = self.client.seek(&file.open, from, kind).await;
            // Data stays data. Only where a hole is found may be more.
            let is_certain = match (&found, whence) {
                (Ok(at), Whence::Data) => *at == from,
                (Ok(at), _) => self.client.getattr(ino).await.is_ok_and(|attr| *at >= attr.size),
                _ => false,
            };

            if !is_certain {
                self.cache.write_back_mapped_pages(ino).await;
                found = self.client.seek(&file.open, from, kind).await;
            }

            found
        };
        answer.send_result(found.await, ReplyLseek::offset);
    }

    pub async fn copy_file_range(
        &self,
        caller: Caller,
        from: (FileHandle, u64),
        to: (FileHandle, u64),
        length: u64,
        answer: Responder<ReplyCopyFileRange>,
    ) {
        let copied = async {
            let source = self.file(from.0)?;
            let target = self.file(to.0)?;
            let length = length.min(COPY_MAX);
            self.cache.wait_for_helper(target.open.ino).await;
            let furthest = to.1.saturating_add(length);
            self.inodes.kernel_size(target.open.ino, |size| size.begin_growth(caller.thread, furthest));

            let ends_privileges = self.may_end_privileges(caller, target.open.ino);
            let cred = caller.cred(self);
            let copy = pin!(self.client.copy_range(&cred, &source.open, from.1, &target.open, to.1, length));
            let copied = target.open.fence().guard(copy).await;
            self.crash.changed(target.open.ino);

            if ends_privileges {
                self.invalidate_privileges(target.open.ino);
            }

            let copied = copied?;
            let end = to.1.saturating_add(copied);
            self.inodes.kernel_size(target.open.ino, |size| {
                size.may_rise_to(end);
                size.begin_growth(caller.thread, end);
            });
            Ok(copied)
        };
        answer.send_result(copied.await, ReplyCopyFileRange::copied);
    }
}
