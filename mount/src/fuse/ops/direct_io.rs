//! Direct I/O write errors: keeps the kernel from truncating data that other clients have written.
//!
//! When a direct write beyond the kernel's cached size fails, the kernel truncates the file to that size
//! (`fuse_direct_IO` in fs/fuse/file.c). Another client may have extended the file, and the request looks
//! like ftruncate(2).
//!
//! ```text
//!   O_DIRECT   direct write ──► it fails: the error is kept, 0 bytes were written
//!              the same through the kernel's pages ──► the error; nothing is cut
//!
//!   O_APPEND   direct write ──► the error
//!              a size, after aio and io_uring ──► EINTR; nothing is cut
//! ```
//!
//! Files opened for append (FOPEN_DIRECT_IO) get no second write: the program would see a write of 0 bytes.
//! For them, the next size change may be the program's own truncation to undo a partial write. `/proc` shows
//! whether the thread is in ftruncate(2). If that is unknown, or the request comes from io_uring, the reply
//! is EINTR: a program can retry, and the kernel ignores the error. The kernel holds the inode lock from the
//! write to the request that follows it, so no other write of a program comes between them.
//!
//! A write from a bad address fails before it reaches dfs-mount. Its truncation is recognized by the system
//! call that the thread is in.

use super::files::{File, WriteTo};
use super::locks::in_call;
use crate::fuse::caller::Caller;
use crate::fuse::interrupt::ErrorReply;
use crate::fuse::invalidation::refused_write::WrittenPages;
use crate::fuse::state::MountState;
use dfs_proto::FsResult;
use dfs_proto::takeover::FailedWrite;
use dfs_proto::v1::{Attr, ErrorCode};
use fuser::{Errno, ReplyWrite, WriteFlags};
use parking_lot::Mutex;
use std::sync::Arc;

/// The system calls that may end with a size of the kernel's.
const WRITES: &[libc::c_long] = &[
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_io_submit,
];

const CRASHED: (u64, Errno) = (u64::MAX, Errno::EIO);

/// The offset and error of the last write through an open file, if that was a failed direct write.
#[derive(Default)]
pub struct FailedDirectWrite(Mutex<Option<(u64, Errno)>>);

impl FailedDirectWrite {
    fn replace(&self, refused: Option<(u64, Errno)>) -> Option<(u64, Errno)> {
        std::mem::replace(&mut *self.0.lock(), refused)
    }

    pub fn save(&self) -> Option<FailedWrite> {
        let (offset, errno) = (*self.0.lock())?;
        Some(FailedWrite { offset, errno: errno.code() })
    }

    pub fn restore(saved: Option<FailedWrite>) -> Self {
        Self(Mutex::new(saved.map(|failed| (failed.offset, Errno::from_i32(failed.errno)))))
    }

    /// A crash may have failed a write at any offset.
    pub fn assume_crashed(&self) {
        self.replace(Some(CRASHED));
    }

    fn take_crashed(&self) -> bool {
        self.0.lock().take_if(|failed| *failed == CRASHED).is_some()
    }

    /// A write begins. Answers the error of the last one if that began in the same place.
    fn begin(&self, offset: u64) -> Option<Errno> {
        self.replace(None).filter(|(from, _)| *from == offset).map(|(_, errno)| errno)
    }

    /// Call before a truncation. Returns whether the kernel may have issued it: an append begins at the
    /// kernel's cached size.
    fn may_be_kernels(&self, size: u64) -> bool {
        self.replace(None).is_some_and(|(from, _)| size >= from)
    }
}

/// The reply to a write.
pub struct WriteReply {
    reply: ReplyWrite,
    /// Of a direct write: through which file, and where it begins.
    direct: Option<(Arc<File>, u64)>,
    /// Of a program's write through the page cache.
    pages: Option<WrittenPages>,
}

impl WriteReply {
    /// None: it was the second write after one that had failed, and has got the error.
    pub fn begin(reply: ReplyWrite, file: &Arc<File>, to: WriteTo, pages: WrittenPages) -> Option<Self> {
        // Pages of a mapping come at any time, and through any file.
        if to.write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            return Some(Self { reply, direct: None, pages: None });
        }

        let refused = file.refusal.begin(to.offset);
        // The kernel names a lock owner only for direct writes.
        if to.write_flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) {
            return Some(Self { reply, direct: Some((Arc::clone(file), to.offset)), pages: None });
        }

        let reply = Self { reply, direct: None, pages: Some(pages) };
        match refused {
            Some(errno) => {
                reply.refuse(errno);
                None
            }
            None => Some(reply),
        }
    }

    /// Fails a write through a descriptor that was lost in a crash. Such a descriptor cannot truncate either.
    pub fn refuse_lost(reply: ReplyWrite, to: WriteTo, pages: WrittenPages) {
        let is_copied =
            !to.write_flags.intersects(WriteFlags::FUSE_WRITE_CACHE | WriteFlags::FUSE_WRITE_LOCKOWNER);
        Self { reply, direct: None, pages: is_copied.then_some(pages) }.refuse(Errno::EIO);
    }

    pub fn written(self, bytes: u32) {
        self.reply.written(bytes);
    }
}

impl ErrorReply for WriteReply {
    fn refuse(self, errno: Errno) {
        if let Some(pages) = self.pages {
            return pages.discard(errno, move || self.reply.error(errno));
        }

        let mut again = false;
        if let Some((file, offset)) = self.direct {
            file.refusal.replace(Some((offset, errno)));
            again = !file.is_direct();
        }
        if again {
            self.reply.written(0);
        } else {
            self.reply.error(errno);
        }
    }
}

impl MountState {
    /// The reply to a truncation through a handle, if the kernel may have issued it. None: the program issued
    /// it.
    pub async fn intercept_kernel_truncate(
        &self,
        caller: Caller,
        file: &File,
        size: u64,
    ) -> FsResult<Option<Attr>> {
        // Its last write may never have come here.
        if caller.is_killed() {
            return Err(ErrorCode::ErrorInterrupted.into());
        }

        let follows_failure =
            file.refusal.take_crashed() || (file.is_direct() && file.refusal.may_be_kernels(size));
        let is_kernels = if follows_failure {
            !in_call(caller.thread, &[libc::SYS_ftruncate]).await
        } else {
            file.writes_directly && in_call(caller.thread, WRITES).await
        };
        if !is_kernels {
            return Ok(None);
        }

        let attr = self.client.getattr(file.open.ino).await?;
        if attr.size == size { Ok(Some(attr)) } else { Err(ErrorCode::ErrorInterrupted.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_for_the_next_write_from_the_same_place() {
        let refusal = FailedDirectWrite::default();
        assert_eq!(refusal.begin(4096), None);
        refusal.replace(Some((4096, Errno::ENOSPC)));
        assert_eq!((refusal.begin(4096), refusal.begin(4096)), (Some(Errno::ENOSPC), None));
        refusal.replace(Some((4096, Errno::ENOSPC)));
        assert_eq!((refusal.begin(0), refusal.begin(4096)), (None, None), "its program was killed");
    }

    #[test]
    fn only_the_next_size_may_be_the_kernels_and_only_from_the_end_that_it_knew() {
        let refusal = FailedDirectWrite::default();
        assert!(!refusal.may_be_kernels(4096));
        refusal.replace(Some((4096, Errno::EIO)));
        assert!(refusal.may_be_kernels(4096) && !refusal.may_be_kernels(4096));
        refusal.replace(Some((4096, Errno::EIO)));
        assert!(!refusal.may_be_kernels(4095), "a program takes back what it has written");
    }
}
