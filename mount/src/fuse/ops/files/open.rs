//! Opens and creates files, and chooses how the kernel caches them.

use super::File;
use super::direct_io::queue::EarlierWrites;
use crate::fuse::caller::Caller;
use crate::fuse::convert::open_flags;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::reply::Responder;
use crate::fuse::state::{Dfs, MountState};
use crate::kernel_cache::names::NameReply;
use dfs_client::OpenFile;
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
        let caller = Caller::creating(request, owner);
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
            self.write_back_mapped_pages(ino).await;
        }

        let _truncation = truncates.then(|| self.begin_truncation(ino, caller.thread, 0));
        let ends_privileges = truncates && self.may_end_privileges(caller, ino);
        match self.open_unless_fenced(caller, &cred, ino, wanted).await {
            Ok(open) => {
                if truncates {
                    self.inodes.kernel_size(ino, |size| size.truncated(0));
                }
                if ends_privileges {
                    self.invalidate_privileges(ino);
                }

                // Before it is asked what it wants: with O_NOATIME that is nothing.
                let (handle, open_mode) = self.opened(Arc::clone(&open), flags, caller);
                if !truncates && self.client.wants_a_read(&open) && self.may_update_atimes(caller.thread) {
                    // The mount does not see reads from the page cache. Nearly every reader begins with the
                    // first page. After a truncation the kernel drops it, and a read of it waits for this reply.
                    self.drop_pages_of(ino, 0..1).await;
                }

                self.wait_for_earlier_helper(handle).await;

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
        self.wait_for_earlier_helper(handle).await;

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
}
