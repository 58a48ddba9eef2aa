//! Reads that fill the kernel's page cache.

use super::{File, InflightGuard};
use crate::fuse::invalidation::size::{ATTEMPTS, Waiter};
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use fuser::ReplyData;
use std::ops::Range;
use std::sync::Arc;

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
        for attempt in 0..ATTEMPTS {
            let term = self.client.read_lease(ino).await;
            // Or a busy writer could make each attempt fail.
            let _pin = (attempt > 0).then(|| self.pin_for_attempt(ino, attempt));
            let read = self.client.read(&file.open, offset, length).await;
            let is_short = read.as_ref().is_ok_and(|bytes| bytes.len() < length);
            if is_short {
                self.wait_for_truncations(ino).await;
            }

            let shrunk = if is_short { self.attr_if_shrunk(ino, term).await } else { None };
            let runs_helper = shrunk.is_some_and(|attr| !self.helper_may_zero_a_write(&attr));
            let _pin = runs_helper.then(|| self.pin_for_attempt(ino, attempt));

            let stays = self.requests.end_read_if(ino, id, || self.lease_lasts(ino, term));
            self.client.has_read(ino);

            let shows_end = stays && is_short;
            if shows_end && self.needs_refresh(ino) && !Box::pin(self.refresh_before_end(ino)).await {
                self.requests.begin_read(ino, id, range.clone());
                continue;
            }
            if !stays && read.is_ok() {
                continue;
            }

            let reply = || answer.send_result(read, |reply, bytes| reply.data(&bytes));
            let Some(attr) = shrunk.filter(|_| runs_helper) else {
                drop(waiting);
                reply();
                if let Some(attr) = shrunk {
                    let fs = Arc::clone(self);
                    self.runtime.spawn(async move { fs.expire_last_pages(&attr, term).await });
                }
                return;
            };
            if Box::pin(self.lower_size(&attr, term, Waiter::Read, reply)).await {
                return;
            }
            self.requests.begin_read(ino, id, range.clone());
        }

        let read = self.client.read(&file.open, offset, length).await;
        self.wait_for_truncations(ino).await;
        drop(waiting);
        answer.send_result(read, |reply, bytes| reply.data(&bytes));
        self.inodes.pages_dropped(ino);
        self.drop_pages_of(ino, range).await;
    }
}
