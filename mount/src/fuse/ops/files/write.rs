//! Writes through the kernel's pages: the write-back of mappings, and writes through cached descriptors.
//!
//! FUSE does not pass on `RWF_APPEND` and `RWF_NOAPPEND`. The first writes at the size that the kernel knows,
//! and the second has no effect.

use super::File;
use super::direct_io::failure::WriteReply;
use crate::fuse::caller::Caller;
use crate::fuse::file_cache::cached_writes::WrittenPages;
use crate::fuse::file_cache::write_queue::EarlierWrites;
use crate::fuse::interrupt::{ErrorReply, InterruptPolicy};
use crate::fuse::state::MountState;
use crate::kernel_cache::inflight_io::page_size;
use crate::kernel_cache::size::KernelSize;
use bytes::Bytes;
use dfs_client::Privileges;
use dfs_proto::v1::{Cred, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use fuser::{Errno, FileHandle, ReplyWrite, Request, WriteFlags};
use futures::future::OptionFuture;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

/// The data of a write, and the position that the kernel assumes for it.
#[derive(Clone, Copy)]
pub struct WriteTo {
    pub ino: InodeNo,
    pub handle: FileHandle,
    pub offset: u64,
    pub write_flags: WriteFlags,
    pub open_flags: i32,
}

impl WriteTo {
    /// Whether the descriptor has O_APPEND now, from open(2) or fcntl(2). The kernel's offset is then only
    /// its cached size.
    pub fn appends(self) -> bool {
        self.open_flags & libc::O_APPEND != 0 && !self.is_write_back()
    }

    /// The kernel writes the pages of a shared mapping back through any handle, at their own offset.
    pub fn is_write_back(self) -> bool {
        self.write_flags.contains(WriteFlags::FUSE_WRITE_CACHE)
    }

    pub(super) fn privileges(self, writer: impl FnOnce() -> Cred) -> Privileges {
        let ends_them = self.write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        if ends_them { Privileges::EndedBy(writer()) } else { Privileges::Keep }
    }
}

/// A write, and what it has to wait for.
struct Write<'a> {
    to: WriteTo,
    file: Arc<File>,
    data: &'a [u8],
    range: Range<u64>,
    earlier: EarlierWrites,
}

impl Write<'_> {
    fn length(&self) -> u32 {
        u32::try_from(self.range.end - self.range.start).expect("a write is below 16 MiB")
    }
}

impl MountState {
    /// Buffers a write at once if the buffer has space; otherwise continues on the runtime.
    pub fn write(self: &Arc<Self>, request: &Request, to: WriteTo, data: &[u8], reply: ReplyWrite) {
        let ino = to.ino;
        let id = request.request_id().0;
        self.crash.saw_request(id);

        let range = to.offset..to.offset.saturating_add(data.len() as u64);
        let pages = WrittenPages { cache: Arc::clone(&self.cache), ino, id, range: range.clone() };
        let Ok(file) = self.file(to.handle) else { return WriteReply::refuse_lost(reply, to, pages) };
        let Some(reply) = WriteReply::begin(reply, &file, to, pages, self.connection.has_async_dio()) else {
            return;
        };

        let write = if to.is_write_back() {
            Write { to, file, data: self.within_file(to, data), range, earlier: EarlierWrites::default() }
        } else {
            file.inode.may_have_pages_to(range.end);
            Write { to, file, data, range, earlier: self.writes_before(request, ino) }
        };
        if write.data.is_empty() {
            return reply.written(write.length());
        }

        match std::panic::catch_unwind(AssertUnwindSafe(|| self.try_buffer(request, &write))) {
            Ok(Some(Ok(()))) => self.reply_to_buffered(request, write, reply),
            Ok(Some(Err(error))) => {
                self.serve(request, reply, InterruptPolicy::Endless, |_, answer| async move {
                    answer.fail(&error);
                });
            }
            Ok(None) => self.write_on_runtime(request, write, reply),
            // The panic hook has logged it.
            Err(_) => reply.refuse(Errno::EIO),
        }
    }

    /// The part of a write-back before the end of the file. A mapping never extends a file, but the kernel
    /// cuts its pages at its own size, which can be larger.
    fn within_file<'d>(&self, to: WriteTo, data: &'d [u8]) -> &'d [u8] {
        let Some(size) = self.client.leased_size(to.ino) else { return data };
        let left = usize::try_from(size.saturating_sub(to.offset)).unwrap_or(usize::MAX);
        &data[..left.min(data.len())]
    }

    /// None: the write has to wait.
    fn try_buffer(&self, request: &Request, write: &Write<'_>) -> Option<FsResult<()>> {
        let Write { to, file, data, .. } = write;
        if to.appends() || !write.earlier.are_done() {
            return None;
        }

        let _runtime = self.runtime.enter();
        if let Err(error) = file.open.fence().check() {
            Some(Err(error))
        } else if to.is_write_back() {
            self.client.try_write_back(to.ino, to.offset, data)
        } else if !self.client.has_write_lease(to.ino) {
            // A range lease does not cover the written pages, so they must be invalidated.
            None
        } else {
            let _quiet = file.inode.quiet.try_read().ok()?;
            // The client declines if the writer's groups matter.
            let privileges = to.privileges(|| Caller::of(request).without_groups());
            self.client.try_write(&file.open, to.offset, data, &privileges)
        }
    }

    fn reply_to_buffered(self: &Arc<Self>, request: &Request, write: Write<'_>, reply: WriteReply) {
        let written = write.length();
        let Write { to, range, .. } = write;
        let ino = to.ino;
        let id = request.request_id().0;

        self.crash.changed(ino);
        if to.is_write_back() || !self.cache.requests.written_at_once(ino, id, &range) {
            return reply.written(written);
        }

        let waiting = self.cache.register_write(ino, id, &range);
        self.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.cache.invalidate_written_pages(ino, id, &range).await;
            drop(waiting);
            answer.send(|reply| reply.written(written));
        });
    }

    fn write_on_runtime(self: &Arc<Self>, request: &Request, write: Write<'_>, reply: WriteReply) {
        let written = write.length();
        let Write { to, file, data, range, earlier } = write;
        let ino = to.ino;
        let id = request.request_id().0;
        let write_back = to.is_write_back();

        let policy = if write_back { InterruptPolicy::Endless } else { InterruptPolicy::Killed };
        let data = Bytes::copy_from_slice(data);
        let caller = Caller::of(request);
        let privileges = to.privileges(|| caller.cred(self));

        // Register the write before an invalidation can wait for its pages. Write-back under a lease waits
        // only for memory, and must be buffered before the lease ends: later it would overwrite other
        // clients' data. That of stale pages is checked only until their invalidation ends.
        let is_awaited = write_back && (self.client.is_leased(ino) || self.client.has_stale_pages(ino));
        let waiting = (!is_awaited).then(|| self.cache.register_write(ino, id, &range));

        self.serve(request, reply, policy, move |fs, answer| async move {
            let term = fs.client.lease_term(ino);
            let ends_privileges = !write_back && fs.may_end_privileges(caller, ino);
            let mut offset = to.offset;
            let mut hidden = None;

            let write = async {
                earlier.wait().await;
                let _quiet = OptionFuture::from((!write_back).then(|| file.inode.quiet.read())).await;
                if to.appends() && fs.cache.may_have_valid_page(ino, &range) {
                    hidden = Some(file.inode.hide_pages().await);
                }

                if write_back {
                    file.open.fence().cancel(pin!(fs.client.write_back(ino, to.offset, &data))).await
                } else if to.appends() {
                    offset = fs.client.append(&file.open, &data, &privileges).await?;
                    fs.end_capability(&file, &privileges).await
                } else {
                    fs.client.write(&file.open, to.offset, &data, &privileges).await?;
                    fs.end_capability(&file, &privileges).await
                }
            };

            let done = tokio::select! {
                biased;
                // What still waits when it is given up is never written: it would come over what others write
                // from here on.
                () = answer.interrupted(), if !write_back => Err(ErrorCode::ErrorInterrupted.into()),
                done = write => done,
            };

            if offset != to.offset {
                fs.inodes.kernel_size(ino, KernelSize::mark_stale);
            }

            // Also after an error: a part of the data may have been buffered.
            let is_invalidated =
                !write_back && fs.cache.invalidate_before_reply(ino, id, &range, offset, term).await;
            drop(waiting);
            drop(hidden);
            if ends_privileges {
                fs.invalidate_privileges(ino);
            }

            fs.crash.changed(ino);
            answer.send_result(done, |reply, ()| reply.written(written));

            // A recall has skipped its pages. Around the written range, they may hold data that another
            // client has changed since.
            if !is_invalidated && !fs.cache.lease_lasts(ino, term) {
                let pages = range.start / page_size()..range.end.div_ceil(page_size());
                fs.cache.invalidate_page_range(ino, &pages).await;
            }
        });
    }
}
