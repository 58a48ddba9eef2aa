//! Open files, and the requests that take a file handle.

mod close;
pub mod direct_io;
mod open;
mod read;
mod write;

pub use write::WriteTo;

use super::lock_owners::LockOwners;
use crate::fuse::caller::Caller;
use crate::fuse::reply::{Responder, bad_handle};
use crate::fuse::state::MountState;
use dfs_client::{OpenFile, SeekKind};
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult, InodeNo};
use direct_io::failure::FailedDirectWrite;
use direct_io::table::DirectFile;
use fuser::{FileHandle, ReplyLseek, ReplyWrite};
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

/// The most one copy_file_range answers for; the kernel takes 32 bits and asks again for the rest.
const COPY_MAX: u64 = 1 << 31;

/// An open file.
pub struct File {
    pub open: Arc<OpenFile>,
    /// The thread that opened it; 0 if that is unknown.
    pub opener: u32,
    /// Opened with O_APPEND: what programs write goes to the end of the file as it is then. Also set if it
    /// bypasses the page cache in the same way: beside a fenced descriptor, or with O_WRONLY and O_DIRECT.
    pub append: bool,
    /// Opened with O_APPEND or O_DIRECT.
    pub writes_directly: bool,
    pub lockers: LockOwners,
    /// Of the last direct write through it.
    pub refusal: FailedDirectWrite,
    /// See [`MountState::direct_file`].
    pub direct: OnceLock<Arc<DirectFile>>,
}

/// Keeps a request registered as in flight until this is dropped, however the request ends.
struct InflightGuard {
    fs: Arc<MountState>,
    ino: InodeNo,
    id: u64,
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.fs.requests.end(self.ino, self.id);
    }
}

impl File {
    /// `flags`: those of open(2).
    pub fn new(open: Arc<OpenFile>, flags: i32, append: bool, opener: u32) -> Self {
        if flags & libc::O_NOATIME != 0 {
            open.leave_atime();
        }

        let lockers = LockOwners::default();
        let refusal = FailedDirectWrite::default();
        let writes_directly = append || flags & libc::O_DIRECT != 0;
        Self { open, opener, append, writes_directly, lockers, refusal, direct: OnceLock::new() }
    }

    /// Also with O_DIRECT, which fcntl(2) can clear.
    pub fn may_write_pages(&self) -> bool {
        self.open.flags.write && !self.is_direct()
    }

    /// Opened for direct I/O: nothing that is read or written stays in the kernel.
    pub fn is_direct(&self) -> bool {
        self.append
    }
}

impl MountState {
    /// The open file of a handle.
    pub fn file(&self, handle: FileHandle) -> FsResult<Arc<File>> {
        self.files.get(handle).ok_or_else(bad_handle)
    }

    /// The state of asynchronous direct I/O, which lasts as long as this descriptor. None without
    /// FUSE_ASYNC_DIO.
    pub fn direct_file<'f>(&self, file: &'f File) -> Option<&'f Arc<DirectFile>> {
        self.has_async_dio()
            .then(|| file.direct.get_or_init(|| self.direct_files.get_or_insert(file.open.ino)))
    }

    pub(in crate::fuse) async fn drop_pages_of(self: &Arc<Self>, ino: InodeNo, range: Range<u64>) {
        if let Ok(node) = self.inodes.node(ino) {
            self.requests.pages_dropped(ino);
            self.drop_pages(node, range.start, range.end.saturating_sub(range.start).max(1)).await;
        }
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
        if !keep {
            self.wait_for_size_helper(file.open.ino).await;
            self.inodes.kernel_size(file.open.ino, |size| size.include(offset.saturating_add(length)));
        }

        let allocate = pin!(self.client.fallocate(&cred, &file.open, offset, length, keep, punch, zero));
        let done = file.open.fence().guard(allocate).await;
        self.crash.changed(file.open.ino);
        if ends_privileges {
            self.invalidate_privileges(file.open.ino);
        }
        done
    }

    /// Makes the kernel write back the pages that programs have changed through shared mappings.
    pub(in crate::fuse) async fn write_back_mapped_pages(self: &Arc<Self>, ino: InodeNo) {
        let may_be_mapped =
            |file: &File| file.open.ino == ino && file.open.flags.read && file.open.flags.write;
        if self.client.is_written(ino)
            && self.files.any(may_be_mapped)
            && let Ok(node) = self.inodes.node(ino)
        {
            self.requests.pages_dropped(ino);
            self.invalidate_pages(ino, node).await;
        }
    }

    pub async fn lseek(
        self: &Arc<Self>,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        answer: Responder<ReplyLseek>,
    ) {
        let found = async {
            let kind = match whence {
                libc::SEEK_DATA => SeekKind::Data,
                libc::SEEK_HOLE => SeekKind::Hole,
                _ => return Err(ErrorCode::ErrorInvalid.into()),
            };

            let from = u64::try_from(offset).map_err(|_| FsError::from(ErrorCode::ErrorNoDeviceAddress))?;
            let file = self.file(handle)?;
            let ino = file.open.ino;
            let mut found = self.client.seek(&file.open, from, kind).await;
            // Data stays data. Only where a hole is found may be more.
            let is_certain = match (&found, whence) {
                (Ok(at), libc::SEEK_DATA) => *at == from,
                (Ok(at), _) => self.client.getattr(ino).await.is_ok_and(|attr| *at >= attr.size),
                _ => false,
            };

            if !is_certain {
                self.write_back_mapped_pages(ino).await;
                found = self.client.seek(&file.open, from, kind).await;
            }

            let found = found?;
            i64::try_from(found).map_err(|_| ErrorCode::ErrorOverflow.into())
        };
        answer.send_result(found.await, ReplyLseek::offset);
    }

    pub async fn copy_file_range(
        &self,
        caller: Caller,
        from: (FileHandle, u64),
        to: (FileHandle, u64),
        length: u64,
        answer: Responder<ReplyWrite>,
    ) {
        let copied = async {
            let source = self.file(from.0)?;
            let target = self.file(to.0)?;
            let length = length.min(COPY_MAX);
            let ends_privileges = self.may_end_privileges(caller, target.open.ino);
            let cred = caller.cred(self);
            let copy = pin!(self.client.copy_range(&cred, &source.open, from.1, &target.open, to.1, length));
            let copied = target.open.fence().guard(copy).await;
            self.crash.changed(target.open.ino);

            if ends_privileges {
                self.invalidate_privileges(target.open.ino);
            }

            let copied = copied?;
            self.inodes.kernel_size(target.open.ino, |size| size.include(to.1.saturating_add(copied)));
            Ok(u32::try_from(copied).expect("not more than was asked for"))
        };
        answer.send_result(copied.await, ReplyWrite::written);
    }
}
