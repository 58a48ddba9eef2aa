//! Request dispatch and replies.
//!
//! A request that the caches can answer is served on the thread that read it. Any other continues on the
//! runtime. Each request gets exactly one reply, from its operation or from an interrupt.

use super::convert::file_attr;
use super::errno::{errno, is_fault};
use super::interrupt::{ErrorReply, Interrupt, InterruptPolicy, ReplySlot};
use super::metrics;
use super::name_cache::LeasedName;
use super::state::MountState;
use crate::kernel_cache::names::NameReply;
use crate::procfs;
use dfs_client::FsError;
use dfs_client::internal::{Call, on_behalf_of};
use dfs_env::LogRateLimit;
use dfs_proto::v1::{Attr, ErrorCode, Kind};
use dfs_proto::{FsResult, InodeNo};
use dfs_telemetry::trace::Span;
use fuser::{
    Errno, FileAttr, Generation, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyStatx, ReplyXattr, Request,
    StatxAttr,
};
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

/// Answers a request on the thread that read it, if the result is cached; otherwise returns the reply. A
/// panic fails only that request, because the mount ends with this thread.
pub fn at_once<R, T>(reply: R, look_up: impl FnOnce() -> Option<T>, respond: impl FnOnce(R, T)) -> Option<R> {
    let mut reply = Some(reply);
    let answering = AssertUnwindSafe(|| {
        if let Some(known) = look_up()
            && let Some(reply) = reply.take()
        {
            respond(reply, known);
        }
    });
    // The panic hook has logged it, and a reply that is dropped is EIO.
    let _logged = std::panic::catch_unwind(answering);
    reply
}

/// The right to reply to a request, shared with the interrupt watcher.
pub struct Responder<R: ErrorReply> {
    slot: Arc<ReplySlot<R>>,
    /// The one that asked.
    pub thread: u32,
}

impl<R: ErrorReply> Responder<R> {
    /// For a request that does not wait, and so cannot be interrupted.
    pub fn at_once(request: &Request, reply: R) -> Self {
        Self { slot: ReplySlot::new(reply), thread: request.pid() }
    }

    /// Answers. False: the request was interrupted, what was done for it must be undone.
    pub fn send(&self, with: impl FnOnce(R)) -> bool {
        self.slot.take().map(with).is_some()
    }

    /// Replies with the error, or calls `with` to send the value.
    pub fn send_result<T>(&self, result: FsResult<T>, with: impl FnOnce(R, T)) {
        match result {
            Ok(value) => {
                self.send(|reply| with(reply, value));
            }
            Err(error) => self.fail(&error),
        }
    }

    pub fn fail(&self, error: &FsError) {
        self.send_error(error, R::refuse);
    }

    /// As [`Responder::fail`]. Returns whether the caller got this error or a timeout.
    pub fn deliver_error(&self, error: &FsError) -> bool {
        self.send_error(error, R::refuse) || self.slot.timed_out()
    }

    fn send_error(&self, error: &FsError, refuse: impl FnOnce(R, Errno)) -> bool {
        static QUOTA_REFUSALS: LogRateLimit = LogRateLimit::new();

        Span::current().fail(error.code);
        if is_fault(error.code) {
            tracing::warn!(%error, "a request failed");
        }

        // A program sees only EDQUOT.
        if error.code == ErrorCode::ErrorQuota
            && let Some(suppressed) = QUOTA_REFUSALS.now()
        {
            tracing::warn!(%error, suppressed, "a quota refused a request");
        }
        self.send(|reply| refuse(reply, errno(error.code)))
    }

    pub fn refuse(&self, errno: Errno) {
        self.send(|reply| reply.refuse(errno));
    }

    /// Returns when the request was interrupted.
    pub async fn interrupted(&self) {
        self.slot.interrupted().await;
    }
}

impl Responder<ReplyEmpty> {
    pub fn empty(&self, result: FsResult<()>) {
        self.send_result(result, |reply, ()| reply.ok());
    }

    /// Replies. Returns false if the result was an error that no program saw: the caller was gone, or its
    /// files were being closed by exit or exec. A caller that got a timeout counts as having seen the error.
    pub fn deliver(&self, fs: &Arc<MountState>, ino: InodeNo, result: FsResult<()>) -> bool {
        let Err(error) = result else {
            self.empty(Ok(()));
            return true;
        };
        // Once it is answered it may be gone.
        let implicit_close = procfs::implicit_close(self.thread).is_some();
        let refuse =
            |reply: ReplyEmpty, errno| fs.cache.discard_unstored(ino, errno, move || reply.error(errno));
        (self.send_error(&error, refuse) || self.slot.timed_out()) && !implicit_close
    }
}

impl Responder<ReplyXattr> {
    /// As getxattr(2) and listxattr(2): the length if the buffer size is 0, and ERANGE if the value does not
    /// fit.
    pub fn value(&self, value: &[u8], buffer_size: u32) {
        let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
        if buffer_size == 0 {
            self.send(|reply| reply.size(length));
        } else if length > buffer_size {
            self.refuse(Errno::ERANGE);
        } else {
            self.send(|reply| reply.data(value));
        }
    }
}

impl Responder<ReplyEntry> {
    /// Replies with an inode that was looked up or created. The kernel may cache it under `name`.
    pub fn entry(&self, fs: &Arc<MountState>, found: FsResult<Attr>, name: Option<LeasedName<'_>>) {
        self.send_entry(fs, found, name, |attr| fs.ttl(attr));
    }

    /// Replies with an inode whose name and attributes must not be cached.
    pub fn uncached_entry(&self, fs: &Arc<MountState>, found: FsResult<Attr>, dir: InodeNo, name: &[u8]) {
        self.send_entry(fs, found, Some(LeasedName::uncached(dir, name)), |_| Duration::ZERO);
    }

    fn send_entry(
        &self,
        fs: &Arc<MountState>,
        found: FsResult<Attr>,
        name: Option<LeasedName<'_>>,
        attr_ttl: impl Fn(&Attr) -> Duration,
    ) {
        let attr = match found {
            Ok(attr) => attr,
            Err(error) => return self.fail(&error),
        };
        match fs.kernel_attr(&attr) {
            Ok(shown) => {
                let ino = InodeNo(attr.ino);
                let delivery = NameReply::to(self.thread);
                fs.inodes.looked_up(ino, attr.kind() == Kind::Dir, self.thread);
                let ttl = name.map_or(Duration::ZERO, |name| fs.names.name_ttl(&delivery, name, &attr));
                let attr_ttl = attr_ttl(&attr);
                fs.record_entry_reply(self.thread, &attr, ttl, attr_ttl);
                let generation = Generation(fs.inodes.ids.generation(&attr));
                if !self.send(|reply| reply.entry_with_ttls(&attr_ttl, &ttl, &shown, generation)) {
                    fs.inodes.forget(ino, 1);
                }
            }
            Err(error) => self.fail(&error),
        }
    }
}

/// A reply that carries the attributes of an inode.
pub trait AttrReply: ErrorReply {
    /// `shown` is `attr` as converted by [`MountState::kernel_attr`].
    fn send_attr(self, ttl: Duration, attr: &Attr, shown: FileAttr);
}

impl AttrReply for ReplyAttr {
    fn send_attr(self, ttl: Duration, _attr: &Attr, shown: FileAttr) {
        self.attr(&ttl, &shown);
    }
}

impl AttrReply for ReplyStatx {
    fn send_attr(self, ttl: Duration, attr: &Attr, shown: FileAttr) {
        // No immutable or append-only attribute: `fuse_do_statx` in fs/fuse/dir.c discards them.
        let btime = attr.btime.map(|_| shown.crtime);
        self.statx(&ttl, &StatxAttr { btime, ..shown.into() });
    }
}

impl<R: AttrReply> Responder<R> {
    /// Replies to a getattr or statx.
    pub fn attr(&self, fs: &Arc<MountState>, attr: &Attr) {
        self.attr_for(fs, attr, fs.ttl(attr));
    }

    /// Replies to a setattr. The kernel stores this reply without checking for newer ones, so it must not be
    /// cacheable.
    pub fn attr_set(&self, fs: &Arc<MountState>, attr: &Attr) {
        fs.crash.changed(InodeNo(attr.ino));
        fs.inodes.kernel_size(InodeNo(attr.ino), |size| size.set_locally(attr));
        self.attr_for(fs, attr, Duration::ZERO);
    }

    fn attr_for(&self, fs: &Arc<MountState>, attr: &Attr, ttl: Duration) {
        match fs.kernel_attr(attr) {
            Ok(shown) => {
                fs.record_attr_reply(self.thread, attr, ttl);
                self.send(|reply| reply.send_attr(ttl, attr, shown));
            }
            Err(error) => self.fail(&error),
        }
    }
}

impl MountState {
    /// Carries out a request. What needs no waiting is done before this returns; the rest goes on by itself.
    pub fn serve<R: ErrorReply, W: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        request: &Request,
        reply: R,
        policy: InterruptPolicy,
        work: impl FnOnce(Arc<Self>, Responder<R>) -> W,
    ) {
        let slot = ReplySlot::new(reply);
        let interrupt = Arc::clone(&slot) as Arc<dyn Interrupt>;
        let unique = request.request_id().0;
        self.crash.saw_request(unique);
        let thread = request.pid();
        let work = metrics::take_over().finish_with(work(Arc::clone(self), Responder { slot, thread }));
        // The kernel's own requests, such as write-back and the last close, name root and no thread.
        let caller = request.uid().filter(|uid| *uid != 0 || thread != 0);
        let work = on_behalf_of(caller, Call::carry(work));
        // A reply that is dropped is EIO.
        dfs_env::begin(&self.runtime, work, || self.registry.add(unique, thread, policy, interrupt));
    }

    /// Records that a thread is about to receive a name and attributes, which the kernel may cache for these
    /// times.
    pub fn record_entry_reply(&self, thread: u32, attr: &Attr, name_ttl: Duration, attr_ttl: Duration) {
        self.cache.record_reply(thread, attr, attr_ttl);
        self.inodes.record_entry(attr, name_ttl, attr_ttl);
    }

    /// Records that a thread is about to receive attributes, which the kernel may cache for `ttl`.
    pub fn record_attr_reply(&self, thread: u32, attr: &Attr, ttl: Duration) {
        self.cache.record_reply(thread, attr, ttl);
        self.inodes.record_attr(attr, ttl);
    }

    /// How long the kernel may cache attributes: for as long as the client's cached copy remains valid.
    pub fn ttl(&self, attr: &Attr) -> Duration {
        if !self.is_cacheable(attr) {
            return Duration::ZERO;
        }
        let known = self.client.cached_attr(InodeNo(attr.ino));
        known.filter(|(now, _)| now.version == attr.version).map_or(Duration::ZERO, |(_, left)| left)
    }

    /// Whether the kernel may cache attributes that the client has cached.
    pub fn is_cacheable(&self, attr: &Attr) -> bool {
        if attr.kind() == Kind::Dir {
            self.names.admit_dir_attr(InodeNo(attr.ino))
        } else {
            !self.is_guess(attr)
        }
    }

    /// Attributes for the kernel.
    pub fn kernel_attr(&self, attr: &Attr) -> FsResult<FileAttr> {
        let mut shown = file_attr(attr, self.inodes.node(InodeNo(attr.ino))?)?;
        if self.may_be_filled(attr) {
            shown.blocks = 1;
        }
        Ok(shown)
    }

    /// Whether a file's block count may change without any call, so that the kernel must not cache it.
    fn is_guess(&self, attr: &Attr) -> bool {
        let is_file = attr.kind() == Kind::File;
        is_file && (self.may_be_filled(attr) || self.client.guesses_blocks(InodeNo(attr.ino)))
    }

    /// Whether a file that is all hole may have been written to through a mapping: `tar -S` reads nothing of
    /// one without blocks.
    pub fn may_be_filled(&self, attr: &Attr) -> bool {
        attr.kind() == Kind::File
            && attr.size > 0
            && attr.blocks == 0
            && self.is_open_for_writing(InodeNo(attr.ino))
    }
}

/// A number of the kernel's that names no open file.
pub fn bad_handle() -> FsError {
    FsError::new(ErrorCode::ErrorIo, "the descriptor was lost when dfs-mount crashed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_of_an_answer_at_once_leaves_the_thread_alive() {
        let panics = || -> Option<()> { panic!("on purpose") };
        assert_eq!(at_once(1, || None::<()>, |_, ()| {}), Some(1));
        assert_eq!(at_once(1, panics, |_, ()| {}), Some(1), "it is asked again where waiting is allowed");
        assert_eq!(at_once(1, || Some(()), |_, ()| panic!("on purpose")), None);
    }
}
