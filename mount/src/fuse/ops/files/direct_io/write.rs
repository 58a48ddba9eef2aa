//! Direct writes under FUSE_ASYNC_DIO. A request does not show whether the kernel waits for it, so each is
//! treated as if it did not.
//!
//! ```text
//! queue ─▶ wait for its turn ─▶ buffer ─▶ leave the queue ─▶ invalidate ─▶ sync, if O_DSYNC ─▶ reply
//! ```

use super::failure::{Part, PartReply};
use super::queue::{EarlierWrites, Target, Turn};
use crate::fuse::caller::Caller;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::ops::files::{File, WriteTo};
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use bytes::Bytes;
use dfs_client::Privileges;
use dfs_proto::v1::{Cred, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use fuser::{ReplyWrite, Request, WriteFlags};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a reply waits for pages that are being read. Their read may be waiting for this request's slot
/// in the kernel. The invalidation continues.
const INVALIDATION_WAIT: Duration = Duration::from_secs(10);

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
    /// None: it is no direct write, or the kernel sends those one at a time.
    pub fn queue_write(&self, request: &Request, to: WriteTo, length: usize) -> Option<QueuedWrite> {
        // The kernel names a lock owner only for direct writes.
        if !to.write_flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) {
            return None;
        }

        let file = self.files.get(to.handle)?;
        let part = Part {
            id: request.request_id().0,
            thread: request.pid(),
            start: to.offset,
            length: u32::try_from(length).expect("a write is below 16 MiB"),
            appends: to.appends(),
        };

        let direct = self.direct_file(&file)?;
        if to.open_flags & libc::O_DIRECT != 0 {
            direct.has_requests.store(true, Ordering::Relaxed);
        }

        let target = if part.appends { Target::End } else { Target::Range(part.range()) };
        let turn = direct.writes.push(part.id, target);
        Some(QueuedWrite { file, to, part, caller: Caller::of(request), turn })
    }

    /// The direct writes that were submitted before a request. Call it in the request's callback.
    pub fn writes_before(&self, request: &Request, ino: InodeNo) -> EarlierWrites {
        EarlierWrites(self.direct_files.get(ino).map(|direct| {
            self.arrivals.wait_for_earlier();
            direct.writes.behind_all(request.request_id().0)
        }))
    }

    pub fn serve_queued_write(
        self: &Arc<Self>,
        request: &Request,
        write: QueuedWrite,
        data: &[u8],
        reply: ReplyWrite,
    ) {
        self.arrivals.wait_for_earlier();
        let progress = match self.buffer_at_once(&write, data) {
            Some(result) => Progress::Done(result),
            None => {
                Progress::Waiting(Bytes::copy_from_slice(data), write.privileges(|caller| caller.cred(self)))
            }
        };

        let reply =
            PartReply { reply, fs: Arc::clone(self), file: Arc::clone(&write.file), part: write.part };
        self.serve(request, reply, InterruptPolicy::ProcessEnds, move |fs, answer| async move {
            let result = match progress {
                Progress::Done(result) => result,
                Progress::Waiting(data, privileges) => {
                    fs.buffer_in_turn(&write, &data, &privileges, &answer).await
                }
            };
            fs.complete_write(write, result, &answer).await;
        });
    }

    fn buffer_at_once(&self, write: &QueuedWrite, data: &[u8]) -> Option<FsResult<()>> {
        let QueuedWrite { file, to, part, turn, .. } = write;
        if part.appends || !turn.has_come() || file.refusal.is_recorded() || self.must_end_capability(file) {
            return None;
        }

        let _runtime = self.runtime.enter();
        let privileges = write.privileges(Caller::without_groups);
        let buffer = AssertUnwindSafe(|| self.client.try_write(&file.open, to.offset, data, &privileges));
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

            if part.appends {
                return self.write_directly(file, *to, data, privileges).await;
            }
            if file.is_direct() {
                self.prepare_uncached_write(file, *to, privileges).await?;
            }
            self.client.write(&file.open, to.offset, data, privileges).await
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

    async fn complete_write(
        self: &Arc<Self>,
        write: QueuedWrite,
        result: FsResult<()>,
        answer: &Responder<PartReply>,
    ) {
        let QueuedWrite { file, to, part, caller, turn } = write;
        let ino = to.ino;
        self.crash.changed(ino);

        if let Err(error) = result {
            // First, so that the next part finds the failure.
            answer.fail(&error);
            drop(turn);

            // Some of it may have been written; of an append, at an unknown offset.
            if let Ok(node) = self.inodes.node(ino) {
                let (offset, length) = if part.appends { (0, 0) } else { (part.start, part.length.into()) };
                self.requests.pages_dropped(ino);
                self.drop_pages(node, offset, length).await;
            }
            return;
        }

        if part.appends {
            drop(turn);
            answer.send(PartReply::written);
            return;
        }

        // The kernel invalidates at submission, so only pages read since then are stale. For FOPEN_DIRECT_IO,
        // old kernels do not invalidate at all.
        let has_pages = || self.inodes.known(ino).is_some_and(|known| known.has_pages);
        let may_be_cached = self.inodes.is_read(ino) || (file.is_direct() && has_pages());
        // A buffered write that waits for this one may keep a page locked.
        drop(turn);

        // The helper of a refresh outlasts the writes that have passed here.
        if let Some(direct) = file.direct.get() {
            drop(self.wait_for_refresh(ino, direct).await);
        }

        self.invalidate_attr(ino);
        if may_be_cached {
            let _in_time =
                tokio::time::timeout(INVALIDATION_WAIT, self.drop_pages_of(ino, part.range())).await;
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
