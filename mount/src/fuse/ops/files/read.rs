//! READ: a direct read for a program, or a fill of the kernel's pages.

use super::File;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use fuser::{ReplyData, Request};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Where the data of a READ goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadKind {
    /// Into the kernel's pages.
    Fill,
    /// Into a program's buffer.
    Direct,
    /// The same with O_DIRECT and FUSE_ASYNC_DIO, so that one thread may have many in flight.
    Asynchronous,
}

impl MountState {
    pub fn serve_read(
        self: &Arc<Self>,
        request: &Request,
        file: Arc<File>,
        range: Range<u64>,
        kind: ReadKind,
        reply: ReplyData,
    ) {
        if kind == ReadKind::Fill || file.inode.has_pages() {
            self.inodes.kernel_size(file.open.ino, |size| size.saw_request(request.pid()));
        }
        if kind != ReadKind::Fill {
            return self.serve(request, reply, InterruptPolicy::ProcessEnds, move |fs, answer| async move {
                fs.read_directly(&file, range, kind, &answer).await;
            });
        }

        let id = request.request_id().0;
        self.serve(request, reply, InterruptPolicy::KilledInBackground, move |fs, answer| async move {
            let reply = |read| answer.send_result(read, |reply, bytes: bytes::Bytes| reply.data(&bytes));
            // A killed thread gets its reply before the fill completes, and then holds no pages.
            tokio::select! {
                biased;
                () = fs.cache.fill(id, (&file.inode, &file.open), range, reply) => {}
                () = answer.interrupted() => {}
            }
        });
    }

    async fn read_directly(
        &self,
        file: &File,
        range: Range<u64>,
        kind: ReadKind,
        answer: &Responder<ReplyData>,
    ) {
        let open = &file.inode;
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        if kind == ReadKind::Asynchronous {
            open.is_asynchronous.store(true, Ordering::SeqCst);
        }

        let _slot = tokio::select! {
            biased;
            slot = open.read_slots.acquire() => slot,
            () = answer.interrupted() => return,
        };
        let read = self.client.read(&file.open, range.start, length).await;

        // The program may go on to use these bytes through a mapping.
        if open.has_pages() && read.as_ref().is_ok_and(|bytes| !bytes.is_empty()) {
            self.cache.catch_up(open).await;
        }

        let mut quiet = None;
        if kind == ReadKind::Asynchronous {
            self.cache.prepare_completion(open).await;
            quiet = Some(open.quiet.read().await);
        }
        answer.send_result(read, |reply, bytes| reply.data(&bytes));
        drop(quiet);
    }
}
