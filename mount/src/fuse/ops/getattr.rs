//! GETATTR and STATX. The kernel caches both replies in the same way, so they share one handler.

use crate::fuse::caller::Caller;
use crate::fuse::file_cache::attrs::Use;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::metrics::METADATA_CACHE;
use crate::fuse::reply::AttrReply;
use crate::fuse::state::Dfs;
use crate::kernel_cache::walks::ANONYMOUS_DELAY;
use fuser::{Errno, FileHandle, Request};
use std::time::Duration;

impl Dfs {
    /// `handle`: the descriptor of a read or a seek that needs the size.
    pub fn serve_getattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: Option<FileHandle>,
        reply: impl AttrReply,
    ) {
        let ino = self.inode(node);
        let fs = &self.0;
        if fs.cache.must_stop_helper(request.pid(), ino) {
            return reply.refuse(Errno::EAGAIN);
        }

        fs.inodes.attr_asked(ino, request.pid());
        let refused_at = fs.names.walks.begin_getattr(request.pid(), ino);
        let relocation = fs.names.reach(request.pid(), ino);
        let is_retry = refused_at.is_some() || relocation.is_some();
        let purpose = if handle.is_some() { Use::StoredSize } else { Use::Attributes };

        // The kernel asks for the directory's before almost every change in it.
        if !is_retry
            && !fs.names.has_barrier(ino)
            && let Some((attr, left)) = fs.client.attr_at_once(ino)
            && !fs.cache.is_unsettled(request.pid(), &attr, purpose)
            && let Ok(shown) = fs.kernel_attr(&attr)
        {
            let ttl = if fs.is_cacheable(&attr) { left } else { Duration::ZERO };
            fs.record_attr_reply(request.pid(), &attr, ttl);
            METADATA_CACHE.count(true);
            return reply.send_attr(ttl, &attr, shown);
        }
        let caller = Caller::of(request);
        if !is_retry
            && let Some(attr) = fs.names.shared_attr(ino, caller, || caller.cred(fs))
            && let Ok(shown) = fs.kernel_attr(&attr)
        {
            fs.record_attr_reply(request.pid(), &attr, Duration::ZERO);
            METADATA_CACHE.count(true);
            return reply.send_attr(Duration::ZERO, &attr, shown);
        }
        METADATA_CACHE.count(false);
        fs.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            if let Some(refused_at) = refused_at {
                tokio::time::sleep_until((refused_at + ANONYMOUS_DELAY).into()).await;
                fs.names.walks.end_delay(ino, refused_at);
            }
            if let Some(relocation) = relocation {
                fs.names.relocate(relocation).await;
            }

            if fs.names.has_barrier(ino) {
                fs.names.pass_barrier(ino, caller.thread, || caller.reader(&fs)).await;
            }
            fs.names.forget_shared(ino);

            let (attr, _settled) = match fs.cache.settle(caller.thread, ino, purpose).await {
                Some((attr, settled)) => (attr, Some(settled)),
                None => (fs.client.getattr(ino).await, None),
            };

            match attr.inspect(|attr| fs.names.record_if_shared(attr)) {
                Ok(attr) => answer.attr(&fs, &attr),
                Err(error) => answer.fail(&error),
            }
        });
    }
}
