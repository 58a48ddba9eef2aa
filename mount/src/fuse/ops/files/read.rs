//! Reads that fill the kernel's page cache.

use super::{File, InflightGuard};
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use fuser::ReplyData;
use std::ops::Range;
use std::sync::Arc;

/// How often a read begins again because its lease was wanted elsewhere.
const READ_ATTEMPTS: usize = 4;

impl MountState {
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
}
