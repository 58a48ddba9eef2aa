//! Opens and creates files, and chooses how the kernel caches them.

use crate::fuse::cache_mode::{self, CacheMode};
use crate::fuse::caller::Caller;
use crate::fuse::convert::open_flags;
use crate::fuse::file_cache::write_queue::EarlierWrites;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::overlay::Access;
use crate::fuse::reply::Responder;
use crate::fuse::state::{Dfs, MountState};
use crate::kernel_cache::names::NameReply;
use crate::kernel_cache::size::KernelSize;
use dfs_client::OpenFile;
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use dfs_proto::{InodeNo, v1};
use fuser::{Errno, FileHandle, FopenFlags, Generation, InitFlags, Owner, ReplyCreate, ReplyOpen, Request};
use std::sync::Arc;
use std::time::Duration;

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
        let caller = Caller::creating(request, owner).within(&self.0, InodeNo(create.parent), Access::Change);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.create(caller, create, flags, answer).await;
        });
    }
}

impl MountState {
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

        let truncates = flags & libc::O_TRUNC != 0;
        if truncates {
            earlier.wait().await;
            // Else the kernel could bring them back into the emptied file.
            self.cache.write_back_mapped_pages(ino).await;
        }

        let ends_privileges = truncates && self.may_end_privileges(caller, ino);
        self.hint_name(ino);
        let opening = self.open_unless_fenced(caller, &cred, ino, wanted);
        let opened =
            if truncates { self.cache.truncate(ino, caller.thread, 0, opening).await } else { opening.await };
        match opened {
            Ok(open) => {
                if ends_privileges {
                    self.invalidate_privileges(ino);
                }

                // Before it is asked what it wants: with O_NOATIME that is nothing.
                let (handle, open_mode) = self.opened(Arc::clone(&open), flags, caller).await;
                let is_cached = !open_mode.contains(FopenFlags::FOPEN_DIRECT_IO);
                let wants_a_read = || {
                    self.client.policy_wants_a_read(&open)
                        || (self.client.wants_a_read(&open) && self.may_update_atimes(caller.thread))
                };
                if is_cached && !truncates && wants_a_read() {
                    // The mount does not see reads from the page cache. Nearly every reader begins with the
                    // first page. After a truncation the kernel drops it, and a read of it waits for this reply.
                    self.cache.invalidate_page_range(ino, &(0..1)).await;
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
        let (handle, open_mode) = self.opened(open, flags, caller).await;

        match self.kernel_attr(&entry.attr) {
            Ok(shown) => {
                let ino = InodeNo(entry.attr.ino);
                self.inodes.looked_up(ino, false, caller.thread);
                // One time-out for both.
                let delivery = NameReply::to(caller.thread);

                let mut ttl = self.ttl(&entry.attr);
                if !anonymous {
                    let name = self.names.created_name(parent, &name, &entry.attr);
                    ttl = ttl.min(self.names.name_ttl(&delivery, name, &entry.attr));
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

    async fn opened(&self, open: Arc<OpenFile>, flags: i32, caller: Caller) -> (FileHandle, FopenFlags) {
        let ino = open.ino;
        let is_direct = self.is_opened_directly(&open, flags).await;
        let file = self.new_file(open, flags, is_direct, caller.thread);

        let term = self.client.lease_term(ino);
        let had_pages = self.cache.has_pages(ino);
        // Pages that were filled under a read lease must not be changed through a mapping.
        let needs_write_lease = file.open.flags.read && file.open.flags.write;
        let is_current = self.inodes.opened(ino, term, !is_direct);
        let keeps_pages = is_current && (!needs_write_lease || self.client.has_write_lease(ino));
        if had_pages && !keeps_pages {
            // By itself, when it has the answer.
            self.cache.requests.pages_dropped(ino);
        }
        if term.is_none() {
            self.inodes.kernel_size(ino, KernelSize::mark_stale);
        }
        if self.cache.is_size_stale(ino) {
            self.cache.follow(&file.inode);
        }
        if !is_direct && file.open.flags.write {
            // A helper that is running has not seen this writer.
            self.cache.wait_for_helper(ino).await;
        }

        let mut open_mode = FopenFlags::empty();
        open_mode.set(FopenFlags::FOPEN_DIRECT_IO, is_direct);
        open_mode.set(FopenFlags::FOPEN_KEEP_CACHE, keeps_pages);

        let handle = self.files.insert(file);
        self.crash.file_opened(ino, handle, flags, is_direct, caller);
        (handle, open_mode)
    }

    /// Whether `read` and `write` through a new descriptor bypass the kernel's pages.
    async fn is_opened_directly(&self, open: &OpenFile, flags: i32) -> bool {
        // A fenced descriptor must find nothing in the page cache.
        if open.fence().is_raised() || self.has_fenced_descriptors(open.ino) {
            return true;
        }

        match self.connection.cache_mode() {
            CacheMode::Exact => !self.is_unchanging(open).await,
            CacheMode::Kernel => {
                // FOPEN_DIRECT_IO keeps the parts of a long write(2) sequential, so they need no memory here.
                let streams = flags & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_WRONLY | libc::O_DIRECT
                    && self
                        .connection
                        .has_capabilities(InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
                // Every append must come here, to land where the file ends.
                streams || flags & libc::O_APPEND != 0
            }
        }
    }

    /// Whether a descriptor reads a file that does not change: a program, a shared library, an immutable file
    /// or one in a snapshot.
    async fn is_unchanging(&self, open: &OpenFile) -> bool {
        let ino = open.ino;
        if open.flags.write || open.flags.truncate {
            return false;
        }
        if open.flags.exec || (!ino.is_live() && ino.is_leasable()) {
            return true;
        }

        // Without a lease, another client is writing it.
        let Some((attr, _)) = self.client.cached_attr(ino) else { return false };
        if attr.flags & FLAG_IMMUTABLE != 0 {
            return true;
        }

        let is_named_as_library = self.inodes.aliases.latest(ino, cache_mode::is_library_name).is_some();
        is_named_as_library
            && !self.is_open_for_writing(ino)
            && Box::pin(self.client.peek(open, cache_mode::ELF_MAGIC.len()))
                .await
                .is_ok_and(|start| start == cache_mode::ELF_MAGIC)
    }

    /// Closes a file whose handle never reached the kernel.
    async fn close_unused(&self, handle: FileHandle) {
        let Some(file) = self.files.remove(handle) else { return };
        self.crash.released(file.open.ino, handle);
        if let Err(error) = self.client.release(Arc::clone(&file.open)).await {
            tracing::warn!(ino = %file.open.ino, %error, "a file could not be closed");
        }
    }
}
