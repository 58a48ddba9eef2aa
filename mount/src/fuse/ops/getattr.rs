//! GETATTR and STATX. The kernel caches both replies in the same way, so they share one handler.

use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::reply::AttrReply;
use crate::fuse::state::Dfs;
use fuser::Request;
use std::time::Duration;

impl Dfs {
    pub fn serve_getattr(&self, request: &Request, node: fuser::INodeNo, reply: impl AttrReply) {
        let (ino, fs) = (self.inode(node), &self.0);
        fs.inodes.attr_asked(ino, request.pid());
        fs.size_recipients.saw_request(request.pid());
        // The kernel asks for the directory's before almost every change in it.
        if let Some((attr, left)) = fs.client.attr_at_once(ino).filter(|(attr, _)| !fs.ends_too_early(attr))
            && let Ok(shown) = fs.shown(&attr)
        {
            let ttl = if fs.is_guess(&attr) { Duration::ZERO } else { left };
            fs.record_attr_reply(request.pid(), &attr, ttl);
            return reply.send_attr(ttl, &attr, shown);
        }
        fs.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let (attr, _settled) = match fs.settle_end(ino).await {
                Some((attr, settled)) => (attr, Some(settled)),
                None => (fs.client.getattr(ino).await, None),
            };
            match attr {
                Ok(attr) => answer.attr(&fs, &attr),
                Err(error) => answer.fail(&error),
            }
        });
    }
}
