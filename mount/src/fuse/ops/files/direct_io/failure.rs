//! Direct I/O write errors: keeps the kernel from truncating data that other clients have written.
//!
//! When a direct write beyond the kernel's cached size fails, the kernel truncates the file to that size
//! (`fuse_direct_IO` in fs/fuse/file.c). Another client may have extended the file, and the request looks
//! like ftruncate(2).
//!
//! Without FUSE_ASYNC_DIO:
//!
//! ```text
//!   O_DIRECT   direct write ──► it fails: the error is kept, 0 bytes were written
//!              the same through the kernel's pages ──► the error; nothing is cut
//!
//!   O_APPEND   direct write ──► the error
//!              a size, after aio and io_uring ──► EINTR; nothing is cut
//! ```
//!
//! Descriptors with FOPEN_DIRECT_IO get no second write: the program would see a write of 0 bytes.
//! For them, the next size change may be the program's own truncation to undo a partial write. `/proc` shows
//! whether the thread is in ftruncate(2). If that is unknown, or the request comes from io_uring, the reply
//! is EINTR: a program can retry, and the kernel ignores the error. The kernel holds the inode lock from the
//! write to the request that follows it, so no other write of a program comes between them.
//!
//! With FUSE_ASYNC_DIO a short write is an error too, so every failed write is treated like an append. The
//! kernel has by then sent the call's later parts. Those that would leave a gap in the file get the same
//! error.
//!
//! A write from a bad address fails before it reaches dfs-mount. Its truncation is recognized by the system
//! call that the thread is in.

use crate::fuse::caller::Caller;
use crate::fuse::file_cache::cached_writes::WrittenPages;
use crate::fuse::interrupt::ErrorReply;
use crate::fuse::ops::files::{File, WriteTo};
use crate::fuse::ops::locks::in_call;
use crate::fuse::state::MountState;
use dfs_proto::FsResult;
use dfs_proto::takeover::FailedWrite;
use dfs_proto::v1::{Attr, ErrorCode};
use fuser::{Errno, ReplyWrite, WriteFlags};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;

/// The system calls that may end with a size of the kernel's.
const WRITES: &[libc::c_long] = &[
    libc::SYS_io_submit,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
];
const SYNCHRONOUS_WRITES: &[libc::c_long] = WRITES.split_at(1).1;

const CRASHED: Failure = Failure { offset: u64::MAX, errno: Errno::EIO, part: None };

/// One request of a direct write under FUSE_ASYNC_DIO.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Part {
    pub id: u64,
    pub thread: u32,
    /// For an append, the offset that the kernel assumes.
    pub start: u64,
    pub length: u32,
    pub appends: bool,
}

impl Part {
    pub fn range(self) -> Range<u64> {
        self.start..self.start.saturating_add(self.length.into())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Failure {
    offset: u64,
    errno: Errno,
    /// None without FUSE_ASYNC_DIO, and after a takeover.
    part: Option<Part>,
}

/// The last call that wrote through an open file, if that was a failed direct write.
#[derive(Default)]
pub struct FailedDirectWrite(Mutex<Option<Failure>>);

impl FailedDirectWrite {
    fn replace(&self, refused: Option<(u64, Errno)>) -> Option<Failure> {
        let failure = refused.map(|(offset, errno)| Failure { offset, errno, part: None });
        std::mem::replace(&mut *self.0.lock(), failure)
    }

    pub fn save(&self) -> Option<FailedWrite> {
        let Failure { offset, errno, .. } = (*self.0.lock())?;
        Some(FailedWrite { offset, errno: errno.code() })
    }

    pub fn restore(saved: Option<FailedWrite>) -> Self {
        let restored = Self::default();
        restored.replace(saved.map(|failed| (failed.offset, Errno::from_i32(failed.errno))));
        restored
    }

    /// A crash may have failed a write at any offset.
    pub fn assume_crashed(&self) {
        *self.0.lock() = Some(CRASHED);
    }

    fn take_crashed(&self) -> bool {
        self.0.lock().take_if(|failed| *failed == CRASHED).is_some()
    }

    pub fn is_recorded(&self) -> bool {
        self.0.lock().is_some_and(|failure| failure != CRASHED)
    }

    /// A write begins. Answers the error of the last one if that began in the same place.
    fn begin(&self, offset: u64) -> Option<Errno> {
        self.replace(None).filter(|failure| failure.offset == offset).map(|failure| failure.errno)
    }

    /// Keeps the latest request's failure: a call that extends the file locks out later ones.
    fn record_part(&self, part: Part, errno: Errno) {
        let mut recorded = self.0.lock();
        if recorded.and_then(|failure| failure.part).is_none_or(|failed| failed.id < part.id) {
            *recorded = Some(Failure { offset: part.start, errno, part: Some(part) });
        }
    }

    /// A part's turn has come. Returns the error of the part that it may continue, and forgets that of a call
    /// that is certainly over.
    fn begin_part(&self, part: Part) -> Option<Errno> {
        let mut recorded = self.0.lock();
        let failure = recorded.filter(|failure| *failure != CRASHED)?;
        if failure.part.is_some_and(|failed| part.id < failed.id) {
            return None;
        }

        let is_other_thread = failure.part.is_some_and(|failed| failed.thread != part.thread);
        if is_other_thread || part.start <= failure.offset {
            *recorded = None;
            return None;
        }
        failure.part.is_none_or(|failed| failed.range().end == part.start).then_some(failure.errno)
    }

    /// Call before a truncation. Returns whether the kernel may have issued it: an append begins at the
    /// kernel's cached size.
    fn may_be_kernels(&self, size: u64) -> bool {
        self.replace(None).is_some_and(|failure| size >= failure.offset)
    }
}

/// The reply to a queued direct write.
pub struct PartReply {
    pub reply: ReplyWrite,
    pub fs: Arc<MountState>,
    pub file: Arc<File>,
    pub part: Part,
}

impl PartReply {
    pub fn written(self) {
        self.reply.written(self.part.length);
    }
}

impl ErrorReply for PartReply {
    fn refuse(self, errno: Errno) {
        let Self { reply, fs, file, part } = self;
        file.refusal.record_part(part, errno);
        fs.cache.discard_unstored(file.open.ino, errno, move || reply.error(errno));
    }
}

/// The reply to any other write.
pub struct WriteReply {
    reply: ReplyWrite,
    /// Of a direct write: through which file, and where it begins.
    direct: Option<(Arc<File>, u64)>,
    /// Of a program's write through the page cache.
    pages: Option<WrittenPages>,
}

impl WriteReply {
    /// None: it was the second write after one that had failed, and has got the error.
    pub fn begin(
        reply: ReplyWrite,
        file: &Arc<File>,
        to: WriteTo,
        pages: WrittenPages,
        has_async_dio: bool,
    ) -> Option<Self> {
        // Pages of a mapping come at any time, and through any file.
        if to.is_write_back() {
            return Some(Self { reply, direct: None, pages: None });
        }

        let refused = file.refusal.begin(to.offset);
        // The kernel names a lock owner only for direct writes.
        if to.write_flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) {
            return Some(Self { reply, direct: Some((Arc::clone(file), to.offset)), pages: None });
        }

        let reply = Self { reply, direct: None, pages: Some(pages) };
        match refused {
            Some(errno) if !has_async_dio => {
                reply.refuse(errno);
                None
            }
            _ => Some(reply),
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

        match self.direct {
            Some((file, offset)) => {
                file.refusal.replace(Some((offset, errno)));
                self.reply.written(0);
            }
            None => self.reply.error(errno),
        }
    }
}

impl MountState {
    /// The error for a part that would leave a gap, because the part before it has failed.
    pub(super) async fn error_of_previous_part(&self, file: &File, part: Part) -> Option<Errno> {
        let errno = file.refusal.begin_part(part)?;
        // Under FOPEN_DIRECT_IO, such a call ends at its first error. So this is a new one.
        if file.is_direct && in_call(part.thread, SYNCHRONOUS_WRITES).await {
            return None;
        }

        let leaves_no_gap = !part.appends
            && self.client.getattr(file.open.ino).await.is_ok_and(|attr| part.start <= attr.size);
        (!leaves_no_gap).then_some(errno)
    }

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

        let follows_failure = if self.connection.has_async_dio() {
            // The call may have begun anywhere before the part that failed.
            file.refusal.replace(None).is_some()
        } else {
            file.refusal.take_crashed() || (file.is_direct && file.refusal.may_be_kernels(size))
        };
        // Without O_APPEND and O_DIRECT it can cut only what the kernel has missed.
        let may_cut = file.writes_directly || self.cache.is_size_stale(file.open.ino);
        let is_kernels = if !may_cut {
            false
        } else if follows_failure {
            !in_call(caller.thread, &[libc::SYS_ftruncate]).await
        } else {
            in_call(caller.thread, WRITES).await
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

    fn part(id: u64, start: u64) -> Part {
        Part { id, thread: 7, start, length: 10, appends: false }
    }

    #[test]
    fn a_failure_reaches_the_next_part_and_outlasts_the_call() {
        let refusal = FailedDirectWrite::default();
        refusal.record_part(part(6, 10), Errno::ENOSPC);
        refusal.record_part(part(2, 0), Errno::EIO);
        let errors = [part(4, 0), part(8, 20), part(10, 30)].map(|part| refusal.begin_part(part));
        assert_eq!(errors, [None, Some(Errno::ENOSPC), None]);
        assert!(refusal.is_recorded(), "the kernel's truncation is still to come");

        let restored = FailedDirectWrite::restore(refusal.save());
        assert_eq!(restored.begin_part(part(8, 20)), Some(Errno::ENOSPC));
    }

    #[test]
    fn a_retry_or_another_thread_begins_a_new_call() {
        for next in [part(4, 10), Part { thread: 8, ..part(4, 20) }] {
            let refusal = FailedDirectWrite::default();
            refusal.record_part(part(2, 10), Errno::ENOSPC);
            assert_eq!(refusal.begin_part(next), None);
            assert!(!refusal.is_recorded());
        }
    }
}
