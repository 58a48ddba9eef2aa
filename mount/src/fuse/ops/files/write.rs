//! Writes that the kernel waits for, and appends.

use super::direct_io::failure::WriteReply;
use super::direct_io::queue::EarlierWrites;
use super::{File, InflightGuard};
use crate::fuse::caller::Caller;
use crate::fuse::file_growth::GrowthGuard;
use crate::fuse::interrupt::{ErrorReply, InterruptPolicy};
use crate::fuse::invalidation::refused_write::WrittenPages;
use crate::fuse::state::MountState;
use crate::kernel_cache::inflight_io::page_size;
use bytes::Bytes;
use dfs_client::Privileges;
use dfs_client::leases::Term;
use dfs_proto::attr::{CAPABILITY, FLAG_APPEND};
use dfs_proto::v1::{Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use fuser::{Errno, FileHandle, ReplyWrite, Request, WriteFlags};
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
    /// A helper process is about to zero the pages after the file's end.
    follows_helper: bool,
}

impl Write<'_> {
    fn is_direct(&self) -> bool {
        self.file.is_direct() && !self.to.is_write_back()
    }

    fn length(&self) -> u32 {
        u32::try_from(self.data.len()).expect("a write is below 16 MiB")
    }
}

impl MountState {
    /// Buffers a write at once if the buffer has space; otherwise continues on the runtime.
    pub fn write(self: &Arc<Self>, request: &Request, to: WriteTo, data: &[u8], reply: ReplyWrite) {
        let ino = to.ino;
        let id = request.request_id().0;
        self.crash.saw_request(id);

        let range = to.offset..to.offset.saturating_add(data.len() as u64);
        let pages = WrittenPages { fs: Arc::clone(self), ino, id, range: range.clone() };
        let Ok(file) = self.file(to.handle) else { return WriteReply::refuse_lost(reply, to, pages) };
        let Some(reply) = WriteReply::begin(reply, &file, to, pages) else { return };

        let earlier =
            if to.is_write_back() { EarlierWrites::default() } else { self.writes_before(request, ino) };
        let follows_helper = !to.is_write_back() && self.is_helper_truncating(ino);
        let write = Write { to, file, data, range, earlier, follows_helper };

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

    /// None: the write has to wait.
    fn try_buffer(&self, request: &Request, write: &Write<'_>) -> Option<FsResult<()>> {
        let Write { to, file, data, .. } = write;
        if write.is_direct() || to.appends() || !write.earlier.are_done() || write.follows_helper {
            return None;
        }

        let _runtime = self.runtime.enter();
        if let Err(error) = file.open.fence().check() {
            Some(Err(error))
        } else if to.is_write_back() {
            self.client.try_write_back(to.ino, to.offset, data)
        } else {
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
        if to.is_write_back() || !self.requests.written_at_once(ino, id, &range) {
            return reply.written(written);
        }

        let waiting = self.register_write(ino, id, &range);
        self.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.invalidate_written_pages(ino, id, &range).await;
            drop(waiting);
            answer.send(|reply| reply.written(written));
        });
    }

    fn write_on_runtime(self: &Arc<Self>, request: &Request, write: Write<'_>, reply: WriteReply) {
        let written = write.length();
        let direct = write.is_direct();
        let Write { to, file, data, range, earlier, follows_helper } = write;
        let ino = to.ino;
        let id = request.request_id().0;
        let write_back = to.is_write_back();

        let policy = if write_back { InterruptPolicy::Endless } else { InterruptPolicy::Killed };
        let data = Bytes::copy_from_slice(data);
        let caller = Caller::of(request);
        let privileges = to.privileges(|| caller.cred(self));

        // Register the write before an invalidation can wait for its pages. Write-back under a lease waits
        // only for memory, and must be buffered before the lease ends: later it would overwrite other
        // clients' data.
        let has_lease = write_back && self.client.is_leased(ino);
        let waiting = (!direct && !has_lease).then(|| self.register_write(ino, id, &range));

        self.serve(request, reply, policy, move |fs, answer| async move {
            let term = fs.client.lease_term(ino);
            let ends_privileges = !write_back && fs.may_end_privileges(caller, ino);
            let mut offset = to.offset;
            // A larger size would show the pages that an append has filled at the wrong place.
            let fills_pages = !direct && to.appends() && fs.may_have_valid_page(ino, &range);
            let growth = fills_pages.then(|| GrowthGuard::new(&fs, ino));

            let write = async {
                earlier.wait().await;
                if follows_helper {
                    fs.wait_for_size_helper(ino).await;
                }

                if direct {
                    fs.write_directly(&file, to, &data, &privileges).await
                } else if write_back {
                    file.open.fence().cancel(pin!(fs.client.write_back(ino, to.offset, &data))).await
                } else if to.appends() {
                    offset = fs.client.append(&file.open, &data, &privileges).await?;
                    Ok(())
                } else {
                    fs.client.write(&file.open, to.offset, &data, &privileges).await
                }
            };

            let mut was_interrupted = false;
            let done = tokio::select! {
                biased;
                // What still waits when it is given up is never written: it would come over what others write
                // from here on.
                () = answer.interrupted(), if !write_back => {
                    was_interrupted = true;
                    Err(ErrorCode::ErrorInterrupted.into())
                }
                done = write => done,
            };

            // Also after an error: a part of the data may have been buffered.
            let is_cached = !direct && !write_back;
            let is_invalidated = is_cached && fs.invalidate_before_reply(ino, id, &range, offset, term).await;
            drop(waiting);
            drop(growth);
            if ends_privileges {
                fs.invalidate_privileges(ino);
            }

            fs.crash.changed(ino);
            answer.send_result(done, |reply, ()| reply.written(written));
            // The data may have been written, at an unknown offset. Invalidate as `write_directly` does, but
            // all pages.
            if direct
                && was_interrupted
                && let Ok(node) = fs.inodes.node(ino)
            {
                fs.drop_pages(node, 0, 0).await;
            }

            // A recall has skipped its pages. Around the written range, they may hold data that another
            // client has changed since.
            if !direct && !is_invalidated && !fs.lease_lasts(ino, term) {
                fs.drop_pages_of(ino, range).await;
            }
        });
    }

    /// Only a read or a write of all of it makes a page valid.
    fn may_have_valid_page(&self, ino: InodeNo, written: &Range<u64>) -> bool {
        written.end - written.start >= page_size() || self.inodes.is_read(ino)
    }

    /// Invalidates the pages of a write if they may be wrong, and returns whether it did. After the reply,
    /// that would make the kernel discard the size which the program's next read requests.
    ///
    /// The kernel has put the data at `assumed`, and the client at `offset`. `term` is from before the write.
    async fn invalidate_before_reply(
        self: &Arc<Self>,
        ino: InodeNo,
        id: u64,
        assumed: &Range<u64>,
        offset: u64,
        term: Option<Term>,
    ) -> bool {
        let is_overtaken = self.requests.written(ino, id);
        let may_be_stale = is_overtaken || !self.lease_lasts(ino, term);

        if offset != assumed.start && (may_be_stale || self.may_have_valid_page(ino, assumed)) {
            self.invalidate_misplaced_append(ino, id, assumed, offset).await;
            return true;
        }

        if may_be_stale {
            self.invalidate_written_pages(ino, id, assumed).await;
        }
        may_be_stale
    }

    fn register_write(self: &Arc<Self>, ino: InodeNo, id: u64, range: &Range<u64>) -> InflightGuard {
        self.requests.begin_write(ino, id, range.clone());
        InflightGuard { fs: Arc::clone(self), ino, id }
    }

    /// Before a write through its pages the kernel ends a capability by itself, root's, too; not under
    /// FOPEN_DIRECT_IO.
    pub(super) fn must_end_capability(&self, file: &File) -> bool {
        file.is_direct()
            && self.client.cached_attr(file.open.ino).is_some_and(|(attr, _)| attr.has_capability)
    }

    /// Does what the kernel leaves out under FOPEN_DIRECT_IO.
    pub(super) async fn prepare_uncached_write(
        &self,
        file: &File,
        to: WriteTo,
        privileges: &Privileges,
    ) -> FsResult<()> {
        let ino = file.open.ino;
        let keeps = *privileges == Privileges::Keep && self.client.taken_for(&Cred::default()).uid == 0;
        if keeps && self.must_end_capability(file) {
            match self.client.removexattr(&Cred::default(), ino, CAPABILITY).await {
                Err(error) if error.code != ErrorCode::ErrorNoData => return Err(error),
                _ => {}
            }
        }

        if !to.appends() && self.client.getattr(ino).await?.flags & FLAG_APPEND != 0 {
            return Err(FsError::new(ErrorCode::ErrorNotPermitted, "the append-only flag is set"));
        }
        Ok(())
    }

    /// Writes what does not stay in the kernel: at the end of the file as it is at that moment, unless
    /// fcntl(2) has taken O_APPEND away.
    pub(super) async fn write_directly(
        self: &Arc<Self>,
        file: &File,
        to: WriteTo,
        data: &[u8],
        privileges: &Privileges,
    ) -> FsResult<()> {
        let ino = file.open.ino;
        self.prepare_uncached_write(file, to, privileges).await?;

        let (offset, mut growth_guard) = if to.appends() {
            // A file that this mount does not read can report its size without waiting for the disks.
            let mark = || self.inodes.is_read(ino).then(|| GrowthGuard::new(self, ino));
            self.client.append_marked(&file.open, data, privileges, mark).await?
        } else {
            self.client.write(&file.open, to.offset, data, privileges).await?;
            (to.offset, None)
        };

        if self.inodes.known(ino).is_some_and(|known| known.has_pages) && self.inodes.changed(ino, 0) {
            // Answers with the old end that the kernel has not begun to take in count no more.
            self.invalidate_attr(ino);
        }
        if self.size_recipients.has(ino) {
            growth_guard.get_or_insert_with(|| GrowthGuard::new(self, ino));
            self.wait_for_size_recipients(ino).await;
        }

        if self.inodes.take_has_read_pages(ino) {
            // The kernel invalidated the range that it expected, and did so before the write. Other threads
            // may have read the old last page since, which has zeroes after the old end.
            let end = offset.max(to.offset).saturating_add(data.len() as u64);
            growth_guard.get_or_insert_with(|| GrowthGuard::new(self, ino));
            self.drop_pages_of(ino, offset.min(to.offset)..end).await;
        }
        drop(growth_guard);

        if to.open_flags & libc::O_DSYNC != 0 {
            // Of a mount with `sync`, too. After writes that it keeps the kernel asks for it by itself.
            if to.appends() {
                self.client.sync_append(ino, offset, data).await?;
            } else {
                self.client.fsync(ino).await?;
            }
        }
        Ok(())
    }
}
