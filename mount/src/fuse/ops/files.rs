//! File operations: open, create, read, write, flush, release, and the other requests that take a file
//! handle.

use super::direct_io::failure::{FailedDirectWrite, WriteReply};
use super::direct_io::queue::EarlierWrites;
use super::direct_io::table::DirectFile;
use super::lock_owners::LockOwners;
use crate::fuse::caller::Caller;
use crate::fuse::convert::open_flags;
use crate::fuse::file_growth::GrowthGuard;
use crate::fuse::interrupt::{ErrorReply, InterruptPolicy};
use crate::fuse::invalidation::refused_write::WrittenPages;
use crate::fuse::reply::{Responder, bad_handle};
use crate::fuse::state::{Dfs, MountState};
use crate::kernel_cache::names::NameReply;
use bytes::Bytes;
use dfs_client::leases::Term;
use dfs_client::{Closing, DataError, DataResult, OpenFile, Privileges, SeekKind};
use dfs_proto::attr::{CAPABILITY, FLAG_APPEND};
use dfs_proto::v1::{self, Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use fuser::{
    Errno, FileHandle, FopenFlags, Generation, InitFlags, Owner, ReplyCreate, ReplyData, ReplyEmpty,
    ReplyLseek, ReplyOpen, ReplyWrite, Request, WriteFlags,
};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The most one copy_file_range answers for; the kernel takes 32 bits and asks again for the rest.
const COPY_MAX: u64 = 1 << 31;

/// How often a read begins again because its lease was wanted elsewhere.
const READ_ATTEMPTS: usize = 4;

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

/// The data of a write, and the position that the kernel assumes for it.
#[derive(Clone, Copy)]
pub struct WriteTo {
    pub ino: InodeNo,
    pub handle: FileHandle,
    pub offset: u64,
    pub write_flags: WriteFlags,
    pub open_flags: i32,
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

    /// Opened for direct I/O: nothing that is read or written stays in the kernel.
    pub fn is_direct(&self) -> bool {
        self.append
    }
}

impl Dfs {
    /// Serves CREATE and TMPFILE.
    pub fn serve_create(
        &self,
        request: &Request,
        owner: Owner,
        create: v1::Create,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let caller = Caller::creating(request, owner);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.create(caller, create, flags, answer).await;
        });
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

    pub async fn open(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeNo,
        flags: i32,
        earlier: EarlierWrites,
        answer: Responder<ReplyOpen>,
    ) {
        let wanted = open_flags(flags);
        let only_reads = !wanted.write && !wanted.truncate && !wanted.exec;
        // Before any wait: the thread id of a killed caller can pass to another program.
        let cred = if only_reads { caller.reader(self) } else { caller.cred(self) };
        if wanted.exec && self.may_keep_privileges(ino).await {
            return answer.refuse(Errno::ETXTBSY);
        }

        if flags & libc::O_TRUNC != 0 {
            earlier.wait().await;
            // Else the kernel could bring them back into the emptied file.
            self.write_back_mapped_pages(ino).await;
        }

        let ends_privileges = flags & libc::O_TRUNC != 0 && self.may_end_privileges(caller, ino);
        match self.open_unless_fenced(caller, &cred, ino, wanted).await {
            Ok(open) => {
                if ends_privileges {
                    self.invalidate_privileges(ino);
                }

                // Before it is asked what it wants: with O_NOATIME that is nothing.
                let (handle, open_mode) = self.opened(Arc::clone(&open), flags, caller);
                if self.client.wants_a_read(&open) && self.may_update_atimes(caller.thread) {
                    // The mount does not see reads from the page cache. Nearly every reader begins with the
                    // first page.
                    self.drop_pages_of(ino, 0..1).await;
                }

                if !answer.send(|reply| reply.opened(handle, open_mode)) {
                    self.close_unused(handle).await;
                }
            }
            Err(error) => answer.fail(&error),
        }
    }

    async fn create(&self, caller: Caller, create: v1::Create, flags: i32, answer: Responder<ReplyCreate>) {
        let parent = InodeNo(create.parent);
        let name = create.name.clone();
        let anonymous = create.anonymous;
        let _locked = self.inodes.names.request_in(parent);
        let entry = self.create_unless_fenced(caller, create, open_flags(flags)).await;
        self.changed_by(caller.thread, [parent]);

        let (entry, open) = match entry {
            Ok(entry) => entry,
            Err(error) => return answer.fail(&error),
        };
        let (handle, open_mode) = self.opened(open, flags, caller);

        match self.kernel_attr(&entry.attr) {
            Ok(shown) => {
                let ino = InodeNo(entry.attr.ino);
                self.inodes.looked_up(ino, false, caller.thread);
                // One time-out for both.
                let delivery = NameReply::to(caller.thread);

                let mut ttl = self.ttl(&entry.attr);
                if !anonymous {
                    let name = self.created_name(parent, &name, &entry.attr);
                    ttl = ttl.min(self.name_ttl(&delivery, name, &entry.attr));
                }

                // As with a link: what was there before, the kernel may know better by now.
                let ttl = if entry.created { ttl } else { Duration::ZERO };
                self.record_entry_reply(caller.thread, &entry.attr, ttl, ttl);

                let generation = Generation(self.inodes.ids.generation(&entry.attr));
                if !answer.send(|reply| reply.created(&ttl, &shown, generation, handle, open_mode)) {
                    self.inodes.forget(ino, 1);
                    self.close_unused(handle).await;
                }
            }
            Err(error) => {
                answer.fail(&error);
                self.close_unused(handle).await;
            }
        }
    }

    fn opened(&self, open: Arc<OpenFile>, flags: i32, caller: Caller) -> (FileHandle, FopenFlags) {
        // FOPEN_DIRECT_IO keeps the parts of a long write(2) sequential, so they need no memory here. Only
        // kernels with this capability write mapped pages back before such a write.
        let streams = flags & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_WRONLY | libc::O_DIRECT
            && self.has_capabilities(InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        let append = flags & libc::O_APPEND != 0
            || streams
            || open.fence().is_raised()
            || self.has_fenced_descriptors(open.ino);

        // An append-only open adds no pages to the kernel's cache.
        let has_pages = !append || open.flags.read;
        let known = self.inodes.known(open.ino);
        let had_pages = known.is_some_and(|known| known.has_pages);
        let keep = has_pages && self.inodes.opened(open.ino, self.client.lease_term(open.ino));
        if had_pages && !keep {
            // By itself, when it has the answer.
            self.requests.pages_dropped(open.ino);
        }

        let open_mode = match (append, keep) {
            // The kernel's idea of the end is not asked for: every write comes here, and lands where the end
            // is.
            (true, _) => FopenFlags::FOPEN_DIRECT_IO,
            (false, true) => FopenFlags::FOPEN_KEEP_CACHE,
            (false, false) => FopenFlags::empty(),
        };

        let ino = open.ino;
        let file = File::new(open, flags, append, caller.thread);
        // A create brings them. An open follows a permission check, but the lease may have ended since.
        let has_current_attr = || known.is_none() || keep || self.inodes.unexpired(ino).attr;
        // Now, or a request could overtake the first write.
        if flags & libc::O_DIRECT != 0
            && let Some(direct) = self.direct_file(&file)
            && !self.needs_refresh(ino)
            && has_current_attr()
        {
            direct.stored.lock().term = self.client.lease_term(ino);
        }

        let handle = self.files.insert(file);
        self.crash.file_opened(ino, handle, flags, append, caller);
        (handle, open_mode)
    }

    /// Closes a file whose handle never reached the kernel.
    async fn close_unused(&self, handle: FileHandle) {
        let Some(file) = self.files.remove(handle) else { return };
        self.crash.released(file.open.ino, handle);
        if let Err(error) = self.client.release(Arc::clone(&file.open)).await {
            tracing::warn!(ino = %file.open.ino, %error, "a file could not be closed");
        }
    }

    /// Buffers a write at once if the buffer has space; otherwise continues on the runtime.
    pub fn write(self: &Arc<Self>, request: &Request, to: WriteTo, data: &[u8], reply: ReplyWrite) {
        let ino = to.ino;
        let id = request.request_id().0;
        self.crash.saw_request(id);

        let range = to.offset..to.offset.saturating_add(data.len() as u64);
        let pages = WrittenPages { fs: Arc::clone(self), ino, id, range: range.clone() };
        let Ok(file) = self.file(to.handle) else { return WriteReply::refuse_lost(reply, to, pages) };
        let Some(reply) = WriteReply::begin(reply, &file, to, pages) else { return };

        // Shared pages are written back through any handle, at their own place.
        let write_back = to.write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let ends_privileges = to.write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let caller = Caller::of(request);
        let ended_by = |cred: &dyn Fn() -> Cred| {
            if ends_privileges { Privileges::EndedBy(cred()) } else { Privileges::Keep }
        };
        let direct = file.is_direct() && !write_back;
        let written = u32::try_from(data.len()).expect("a write is below 16 MiB");

        let earlier = if write_back { EarlierWrites::default() } else { self.writes_before(request, ino) };
        if !direct && earlier.are_done() {
            let _runtime = self.runtime.enter();
            // Which groups the writer is in is asked for when it counts.
            let privileges = ended_by(&|| caller.without_groups());
            let now = AssertUnwindSafe(|| {
                if let Err(error) = file.open.fence().check() {
                    Some(Err(error))
                } else if write_back {
                    self.client.try_write_back(ino, to.offset, data)
                } else {
                    self.client.try_write(&file.open, to.offset, data, &privileges)
                }
            });

            match std::panic::catch_unwind(now) {
                Ok(Some(Ok(()))) => {
                    self.crash.changed(ino);
                    if write_back || !self.requests.written_at_once(ino, id, &range) {
                        return reply.written(written);
                    }

                    let waiting = self.register_write(ino, id, &range);
                    let term = self.client.lease_term(ino);
                    return self.serve(
                        request,
                        reply,
                        InterruptPolicy::Killed,
                        move |fs, answer| async move {
                            fs.invalidate_written_pages(ino, id, &range).await;
                            drop(waiting);
                            answer.send(|reply| reply.written(written));
                            fs.drop_pages_unless_leased(ino, term, range).await;
                        },
                    );
                }
                Ok(Some(Err(error))) => {
                    return self.serve(request, reply, InterruptPolicy::Endless, |_, answer| async move {
                        answer.fail(&error);
                    });
                }
                Ok(None) => {}
                // The panic hook has logged it.
                Err(_) => return reply.refuse(Errno::EIO),
            }
        }

        let policy = if write_back { InterruptPolicy::Endless } else { InterruptPolicy::Killed };
        let data = Bytes::copy_from_slice(data);
        let privileges = ended_by(&|| caller.cred(self));

        // Register the write before an invalidation can wait for its pages. Write-back under a lease waits
        // only for memory, and must be buffered before the lease ends: later it would overwrite other
        // clients' data.
        let has_lease = write_back && self.client.is_leased(ino);
        let waiting = (!direct && !has_lease).then(|| self.register_write(ino, id, &range));

        self.serve(request, reply, policy, move |fs, answer| async move {
            let before = fs.client.lease_term(ino);
            let ends_privileges = !write_back && fs.may_end_privileges(caller, ino);
            let write = async {
                earlier.wait().await;
                if direct {
                    fs.write_directly(&file, to, &data, &privileges).await
                } else if write_back {
                    file.open.fence().cancel(pin!(fs.client.write_back(ino, to.offset, &data))).await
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

            if !direct && !write_back && fs.requests.written(ino, id) {
                fs.invalidate_written_pages(ino, id, &range).await;
            }
            drop(waiting);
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

            if !direct {
                fs.drop_pages_unless_leased(ino, before, range).await;
            }
        });
    }

    /// Call after the reply to a write. If its lease has ended, the invalidation skipped its pages. Around
    /// the written range they may hold data that another client has changed since.
    async fn drop_pages_unless_leased(self: &Arc<Self>, ino: InodeNo, term: Option<Term>, range: Range<u64>) {
        if term.is_none() || self.client.lease_term(ino) != term {
            self.drop_pages_of(ino, range).await;
        }
    }

    fn register_write(self: &Arc<Self>, ino: InodeNo, id: u64, range: &Range<u64>) -> InflightGuard {
        self.requests.begin_write(ino, id, range.clone());
        InflightGuard { fs: Arc::clone(self), ino, id }
    }

    /// Reads. What stays in the kernel was read under a lease that lasts.
    pub async fn read(
        self: &Arc<Self>,
        id: u64,
        file: &File,
        offset: u64,
        size: u32,
        answer: Responder<ReplyData>,
    ) {
        let ino = file.open.ino;
        let range = offset..offset.saturating_add(size.into());
        self.requests.begin_read(ino, id, range.clone());
        // A killed thread gets its reply before the read completes, and then holds no pages.
        let waiting = InflightGuard { fs: Arc::clone(self), ino, id };
        tokio::select! {
            biased;
            () = self.read_under_lease(waiting, file, range, &answer) => {}
            () = answer.interrupted() => {}
        }
    }

    async fn read_under_lease(
        self: &Arc<Self>,
        waiting: InflightGuard,
        file: &File,
        range: Range<u64>,
        answer: &Responder<ReplyData>,
    ) {
        let ino = waiting.ino;
        let id = waiting.id;
        let offset = range.start;
        let length = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
        for _ in 0..READ_ATTEMPTS {
            let term = self.client.read_lease(ino).await;
            let read = self.client.read(&file.open, offset, length).await;
            let lasts = || term.is_some() && self.client.lease_term(ino) == term;
            let stays = self.requests.end_read_if(ino, id, lasts);
            self.client.has_read(ino);

            let shows_end = stays && read.as_ref().is_ok_and(|bytes| bytes.len() < length);
            if shows_end && self.needs_refresh(ino) && !Box::pin(self.refresh_before_end(ino)).await {
                self.requests.begin_read(ino, id, range.clone());
                continue;
            }
            if stays || read.is_err() {
                drop(waiting);
                return answer.send_result(read, |reply, bytes| reply.data(&bytes));
            }
        }

        let read = self.client.read(&file.open, offset, length).await;
        drop(waiting);
        answer.send_result(read, |reply, bytes| reply.data(&bytes));
        self.inodes.pages_dropped(ino);
        self.drop_pages_of(ino, range).await;
    }

    pub(super) async fn drop_pages_of(self: &Arc<Self>, ino: InodeNo, range: Range<u64>) {
        if let Ok(node) = self.inodes.node(ino) {
            self.requests.pages_dropped(ino);
            self.drop_pages(node, range.start, range.end.saturating_sub(range.start).max(1)).await;
        }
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

        if to.open_flags & libc::O_APPEND == 0 && self.client.getattr(ino).await?.flags & FLAG_APPEND != 0 {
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

        let (offset, mut growth_guard) = if to.open_flags & libc::O_APPEND == 0 {
            self.client.write(&file.open, to.offset, data, privileges).await?;
            (to.offset, None)
        } else {
            // A file that this mount does not read can report its size without waiting for the disks.
            let mark = || self.inodes.is_read(ino).then(|| GrowthGuard::new(self, ino));
            self.client.append_marked(&file.open, data, privileges, mark).await?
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
            if to.open_flags & libc::O_APPEND == 0 {
                self.client.fsync(ino).await?;
            } else {
                self.client.sync_append(ino, offset, data).await?;
            }
        }
        Ok(())
    }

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
                if let Err(error) = &flushed {
                    self.record_close_error(ino, error);
                }
                file.open
                    .errors()
                    .catch_up(&self.client, ino)
                    .report_close(flushed, |closed| answer.deliver(self, ino, closed.and(unlocked)))
            };
            self.client.close_classified_for(&file.open, respond).await;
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
        self.client.fsync_classified_for(ino, respond).await;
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
            Ok(u32::try_from(copied?).expect("not more than was asked for"))
        };
        answer.send_result(copied.await, ReplyWrite::written);
    }
}
