//! Direct writes. A request does not show whether the kernel waits for it, so each is treated as if it did not.
//!
//! ```text
//! queue ─▶ wait for its turn ─▶ drop its pages ─▶ buffer ─▶ leave the queue ─▶ sync, if O_DSYNC ─▶ reply
//! ```

use super::failure::{Part, PartReply};
use crate::fuse::caller::Caller;
use crate::fuse::file_cache::write_queue::{EarlierWrites, Target, Turn};
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::ops::files::{File, WriteTo};
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use bytes::Bytes;
use dfs_client::Privileges;
use dfs_proto::posix::attr::{CAPABILITY, FLAG_APPEND};
use dfs_proto::v1::{Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use fuser::{ReplyWrite, Request, WriteFlags};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A direct write that has its place in the queue.
pub struct QueuedWrite {
    file: Arc<File>,
    to: WriteTo,
    part: Part,
    caller: Caller,
    turn: Turn,
}

enum Progress {
    Done(FsResult<()>),
    Waiting(Bytes, Privileges),
}

impl QueuedWrite {
    fn privileges(&self, cred: impl FnOnce(Caller) -> Cred) -> Privileges {
        self.to.privileges(|| cred(self.caller))
    }
}

impl MountState {
    /// None: it is no direct write, or one that the kernel repeats through its pages if it fails.
    pub fn queue_write(&self, request: &Request, to: WriteTo, length: usize) -> Option<QueuedWrite> {
        // The kernel names a lock owner only for direct writes.
        if !to.write_flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) {
            return None;
        }

        let file = self.files.get(to.handle)?;
        if !file.is_direct && !self.connection.has_async_dio() {
            return None;
        }

        let part = Part {
            id: request.request_id().0,
            thread: request.pid(),
            start: to.offset,
            length: u32::try_from(length).expect("a write is below 16 MiB"),
            appends: to.appends(),
        };

        if self.is_asynchronous(to) {
            file.inode.is_asynchronous.store(true, Ordering::SeqCst);
        }

        let target = if part.appends { Target::End } else { Target::Range(part.range()) };
        let turn = file.inode.writes.push(part.id, target);
        Some(QueuedWrite { file, to, part, caller: Caller::of(request), turn })
    }

    fn is_asynchronous(&self, to: WriteTo) -> bool {
        to.open_flags & libc::O_DIRECT != 0 && self.connection.has_async_dio()
    }

    /// The direct writes that were submitted before a request. Call it in the request's callback.
    pub fn writes_before(&self, request: &Request, ino: InodeNo) -> EarlierWrites {
        EarlierWrites(self.cache.open.get(ino).map(|open| {
            if open.is_asynchronous.load(Ordering::SeqCst) {
                self.arrivals.wait_for_earlier();
            }
            open.writes.behind_all(request.request_id().0)
        }))
    }

    pub fn serve_queued_write(
        self: &Arc<Self>,
        request: &Request,
        write: QueuedWrite,
        data: &[u8],
        reply: ReplyWrite,
    ) {
        // Recent kernels also send the parts of AIO and io_uring calls without O_DIRECT at once.
        let is_in_order = write.file.inode.writes.continues(write.part.range());
        if !is_in_order || write.file.inode.is_asynchronous.load(Ordering::SeqCst) {
            self.arrivals.wait_for_earlier();
        }

        let progress = match self.buffer_at_once(&write, data) {
            Some(result) => Progress::Done(result),
            None => {
                Progress::Waiting(Bytes::copy_from_slice(data), write.privileges(|caller| caller.cred(self)))
            }
        };

        let reply =
            PartReply { reply, fs: Arc::clone(self), file: Arc::clone(&write.file), part: write.part };
        self.serve(request, reply, InterruptPolicy::ProcessEnds, move |fs, answer| async move {
            let has_waited = matches!(progress, Progress::Waiting(..));
            let result = match progress {
                Progress::Done(result) => result,
                Progress::Waiting(data, privileges) => {
                    fs.buffer_in_turn(&write, &data, &privileges, &answer).await
                }
            };
            fs.complete_write(write, result, has_waited, &answer).await;
        });
    }

    fn buffer_at_once(&self, write: &QueuedWrite, data: &[u8]) -> Option<FsResult<()>> {
        let QueuedWrite { file, to, part, turn, .. } = write;
        if part.appends || !turn.has_come() || file.refusal.is_recorded() || self.must_end_capability(file) {
            return None;
        }

        let _runtime = self.runtime.enter();
        let privileges = write.privileges(Caller::without_groups);
        let buffer = || self.client.try_write(&file.open, to.offset, data, &privileges);
        let buffer = AssertUnwindSafe(|| file.inode.try_write(to.offset, buffer));
        // The panic hook has logged it.
        std::panic::catch_unwind(buffer).unwrap_or_else(|_| Some(Err(ErrorCode::ErrorIo.into())))
    }

    async fn buffer_in_turn(
        self: &Arc<Self>,
        write: &QueuedWrite,
        data: &[u8],
        privileges: &Privileges,
        answer: &Responder<PartReply>,
    ) -> FsResult<()> {
        let QueuedWrite { file, to, part, caller, turn } = write;
        let buffer = async {
            turn.wait().await;
            if let Some(errno) = self.error_of_previous_part(file, *part).await {
                answer.refuse(errno);
                return Err(ErrorCode::ErrorInterrupted.into());
            }

            self.check_append_only(file, *to).await?;
            self.end_capability(file, privileges).await?;
            if part.appends {
                self.append_directly(file, *to, caller.thread, data, privileges).await?;
            } else {
                let write = self.client.write(&file.open, to.offset, data, privileges);
                self.cache.write(&file.inode, Some(part.range()), write).await?;
            }

            // The write's lease may have shown one that another client has set.
            self.end_capability(file, privileges).await
        };

        let ends_privileges = self.may_end_privileges(*caller, to.ino);
        let result = tokio::select! {
            biased;
            // A write that was given up must not overwrite what others write from here on.
            () = answer.interrupted() => Err(ErrorCode::ErrorInterrupted.into()),
            result = buffer => result,
        };

        if ends_privileges {
            self.invalidate_privileges(to.ino);
        }
        result
    }

    /// The kernel ends a capability before root's write only if that goes through its pages, and no other
    /// client has set it since the last one.
    fn must_end_capability(&self, file: &File) -> bool {
        self.client.leased_attr(file.open.ino).is_some_and(|attr| attr.has_capability)
    }

    pub(in crate::fuse) async fn end_capability(&self, file: &File, privileges: &Privileges) -> FsResult<()> {
        let ino = file.open.ino;
        let keeps = *privileges == Privileges::Keep && self.client.taken_for(&Cred::default()).uid == 0;
        if keeps && self.must_end_capability(file) {
            match self.client.removexattr(&Cred::default(), ino, CAPABILITY).await {
                Err(error) if error.code != ErrorCode::ErrorNoData => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// The kernel does not know the append-only flag, and lets fcntl(2) clear O_APPEND.
    async fn check_append_only(&self, file: &File, to: WriteTo) -> FsResult<()> {
        let has_stopped_appending = file.open.flags.append && !to.appends();
        if has_stopped_appending && self.client.getattr(to.ino).await?.flags & FLAG_APPEND != 0 {
            return Err(FsError::new(ErrorCode::ErrorNotPermitted, "the append-only flag is set"));
        }
        Ok(())
    }

    /// Writes at the end of the file as it is at that moment.
    async fn append_directly(
        &self,
        file: &File,
        to: WriteTo,
        thread: u32,
        data: &[u8],
        privileges: &Privileges,
    ) -> FsResult<()> {
        let ino = to.ino;
        let append = async {
            let offset = self.client.append(&file.open, data, privileges).await?;
            if offset != to.offset {
                let end = to.offset.saturating_add(data.len() as u64);
                self.inodes.kernel_size(ino, |size| {
                    size.append_misplaced(thread, end);
                    if !file.inode.may_be_mapped_for_writing() {
                        // Or each fill would start helpers until this thread's next request.
                        size.appends_completed();
                    }
                });
            }
            FsResult::Ok(offset)
        };
        let offset = self.cache.write(&file.inode, None, append).await?;

        if offset > to.offset {
            self.cache.catch_up(&file.inode).await;
        }
        if to.open_flags & libc::O_DSYNC != 0 {
            self.client.sync_append(ino, offset, data).await?;
        }
        Ok(())
    }

    async fn complete_write(
        self: &Arc<Self>,
        write: QueuedWrite,
        result: FsResult<()>,
        has_waited: bool,
        answer: &Responder<PartReply>,
    ) {
        let QueuedWrite { file, to, part, caller, turn } = write;
        let ino = to.ino;
        self.crash.changed(ino);

        if let Err(error) = result {
            // First, so that the next part finds the failure.
            answer.fail(&error);
            return drop(turn);
        }

        drop(turn);
        if part.appends {
            answer.send(PartReply::written);
            return;
        }

        let is_asynchronous = self.is_asynchronous(to);
        if is_asynchronous {
            self.cache.prepare_completion(&file.inode).await;
            drop(file.inode.quiet.read().await);
        }
        // For AIO the kernel invalidates the attributes at submission, and may have fetched them again since.
        if is_asynchronous || has_waited || self.inodes.changed(ino, caller.thread) {
            self.cache.invalidate_attr(ino);
        }

        if to.open_flags & libc::O_DSYNC == 0 {
            answer.send(PartReply::written);
            return;
        }

        let deliver = |synced: FsResult<()>| match synced {
            Ok(()) => {
                answer.send(PartReply::written);
                true
            }
            Err(error) => answer.deliver_error(&error),
        };
        Box::pin(self.sync_file(caller, &file, deliver)).await;
    }
}
