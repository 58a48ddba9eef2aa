//! Size coherence for growing files: orders size updates so that a reader that follows a file never reads
//! spurious zeroes.
//!
//! * The cached last page holds zeroes beyond the size that the file had when the page was read. dfs-mount
//!   invalidates that page before it reports a new size.
//! * A thread that receives a new size zeroes the rest of the page at that size whenever it next runs, and
//!   first waits for any read of that page (`fuse_change_attributes` in fs/fuse/inode.c). It would erase data
//!   appended in the meantime. So an append waits for these *size recipients* and then invalidates the page.
//!   A recall waits for them too.

use super::state::MountState;
use crate::kernel_cache::inflight_io::page_size;
use crate::procfs::{self, ThreadActivity};
use dfs_client::leases::LeasePin;
use dfs_proto::v1::{Attr, Kind};
use dfs_proto::{FsResult, InodeNo};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long a request for a file's size waits until the size may be reported to the kernel.
const SIZE_WAIT: Duration = Duration::from_secs(1);

/// How long after its reply a size recipient is waited for.
const RECIPIENT_WAIT: Duration = Duration::from_millis(500);
/// A recipient that has used this much CPU time has applied the size.
const RAN: Duration = Duration::from_millis(1);
/// How often a recipient's activity is polled.
const PAUSE: Duration = Duration::from_millis(1);
/// The most recipients that are tracked.
const RECIPIENTS_MAX: usize = 64;

/// Marks a file as being extended by a program while this lives; see
/// [`crate::kernel_cache::inflight_io::InflightIo::begin_growth`].
pub struct GrowthGuard {
    fs: Arc<MountState>,
    ino: InodeNo,
}

impl GrowthGuard {
    pub fn new(fs: &Arc<MountState>, ino: InodeNo) -> Self {
        fs.requests.begin_growth(ino);
        Self { fs: Arc::clone(fs), ino }
    }
}

impl Drop for GrowthGuard {
    fn drop(&mut self) {
        self.fs.requests.end_growth(self.ino);
    }
}

/// Holds the lease that a reply waited for. It must live until the reply is sent; after that other clients
/// may take the lease.
pub struct SettledSize {
    fs: Arc<MountState>,
    ino: InodeNo,
}

impl Drop for SettledSize {
    fn drop(&mut self) {
        self.fs.client.has_read(self.ino);
    }
}

/// Keeps other clients from extending a file until the recipients of its size have zeroed the last page. It
/// must live until the reply is sent, because a sleeping thread counts as done from then on.
pub struct RecipientPin {
    fs: Arc<MountState>,
    ino: InodeNo,
    thread: u32,
    pin: Option<LeasePin>,
}

impl Drop for RecipientPin {
    fn drop(&mut self) {
        let fs = Arc::clone(&self.fs);
        let ino = self.ino;
        let pin = self.pin.take();
        fs.size_recipients.record_reply(self.thread);
        self.fs.runtime.spawn(async move {
            fs.wait_for_size_recipients(ino).await;
            drop(pin);
        });
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SizeRecipient {
    ino: InodeNo,
    thread: u32,
    replied_at: Instant,
}

/// Threads that received a new size of an open file and may not have applied it yet.
#[derive(Default)]
pub struct SizeRecipients {
    /// The latest first.
    all: Mutex<VecDeque<SizeRecipient>>,
    /// Those whose reply is about to be sent.
    unanswered: Mutex<Vec<u32>>,
    /// One of them is done.
    done: Notify,
}

impl SizeRecipients {
    fn lock(&self) -> MutexGuard<'_, VecDeque<SizeRecipient>> {
        let mut all = self.all.lock();
        while all.back().is_some_and(|recipient| recipient.replied_at.elapsed() > RECIPIENT_WAIT) {
            all.pop_back();
        }
        all
    }

    fn add(&self, ino: InodeNo, thread: u32) {
        let mut all = self.lock();
        all.retain(|other| (other.ino, other.thread) != (ino, thread));
        all.truncate(RECIPIENTS_MAX - 1);
        all.push_front(SizeRecipient { ino, thread, replied_at: Instant::now() });
    }

    fn add_unanswered(&self, ino: InodeNo, thread: u32) {
        self.unanswered.lock().push(thread);
        self.add(ino, thread);
    }

    fn record_reply(&self, thread: u32) {
        let mut unanswered = self.unanswered.lock();
        // The thread may be waiting for its next reply already.
        if let Some(at) = unanswered.iter().position(|other| *other == thread) {
            unanswered.swap_remove(at);
        }
    }

    fn is_unanswered(&self, thread: u32) -> bool {
        self.unanswered.lock().contains(&thread)
    }

    /// Whether a file has any.
    pub fn has(&self, ino: InodeNo) -> bool {
        self.lock().iter().any(|recipient| recipient.ino == ino)
    }

    fn of(&self, ino: InodeNo) -> Vec<SizeRecipient> {
        self.lock().iter().filter(|recipient| recipient.ino == ino).copied().collect()
    }

    /// A new request from a thread proves that it has applied its previous reply.
    pub fn saw_request(&self, thread: u32) {
        self.remove(|recipient| recipient.thread == thread);
    }

    fn remove(&self, is_done: impl Fn(&SizeRecipient) -> bool) {
        let mut all = self.lock();
        let before = all.len();
        all.retain(|recipient| !is_done(recipient));
        if all.len() < before {
            drop(all);
            self.done.notify_waiters();
        }
    }
}

impl MountState {
    /// Call before reporting a file that is open on this mount. A read or seek to the end uses the last size
    /// that the kernel stored, even from another program's reply; under a lease, no stored size predates the
    /// last write elsewhere. Returns the attributes to report, because newer ones may have a size that cannot
    /// be reported yet. None: there was nothing to settle.
    pub async fn settle_size(self: &Arc<Self>, ino: InodeNo) -> Option<(FsResult<Attr>, SettledSize)> {
        if !self.client.is_open(ino) {
            return None;
        }

        // One for all turns: to drop it is to give up the lease, also for the read that is waited for.
        let settled = SettledSize { fs: Arc::clone(self), ino };
        // From when the lease is here: to get it may take longer than that.
        let mut began = None;
        loop {
            self.client.read_lease(ino).await;
            let attr = self.client.getattr(ino).await;
            let ended = self.requests.next_end();
            let left = SIZE_WAIT.saturating_sub(began.get_or_insert_with(Instant::now).elapsed());
            if left.is_zero() || !attr.as_ref().is_ok_and(|attr| self.is_size_unsettled(attr)) {
                return Some((attr, settled));
            }
            let _in_time = tokio::time::timeout(left, ended).await;
        }
    }

    /// Whether it is too early to report a new size; see
    /// [`crate::kernel_cache::inflight_io::InflightIo::must_delay_size`].
    pub fn is_size_unsettled(&self, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let end = attr.size;
        // What the kernel does not know it has no pages of. The requests have one lock for all files: they
        // are asked last.
        self.inodes.reported_size(ino).is_some_and(|size| size != end)
            && self.requests.must_delay_size(ino, end)
    }

    /// Records that a thread is about to receive a name and attributes, which the kernel may cache for these
    /// times.
    pub fn record_entry_reply(&self, thread: u32, attr: &Attr, name_ttl: Duration, attr_ttl: Duration) {
        self.record_size_recipient(thread, attr);
        self.record_size(thread, attr, attr_ttl);
        self.inodes.record_entry(attr, name_ttl, attr_ttl);
    }

    /// Records that a thread is about to receive attributes, which the kernel may cache for `ttl`.
    pub fn record_attr_reply(&self, thread: u32, attr: &Attr, ttl: Duration) {
        self.record_size_recipient(thread, attr);
        self.record_size(thread, attr, ttl);
        self.inodes.record_attr(attr, ttl);
    }

    /// Records that a thread is about to receive attributes that the kernel must not cache.
    pub fn record_uncached_attr_reply(&self, thread: u32, attr: &Attr) {
        self.record_size_recipient(thread, attr);
        self.record_size(thread, attr, Duration::ZERO);
        self.inodes.attr_shown(attr);
    }

    /// Before the length is noted of the inode. Threads of other pid namespaces have no number here, and
    /// cannot be waited for.
    fn record_size_recipient(&self, thread: u32, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        // If several threads receive the same size, any of them may apply it first.
        let is_new = || self.inodes.reported_size(ino) != Some(attr.size) || self.size_recipients.has(ino);
        let has_pages =
            || self.inodes.known(ino).is_some_and(|known| known.has_pages) && self.client.is_open(ino);
        // The recipients have one lock for all files, so they are checked last.
        if thread != 0 && !attr.size.is_multiple_of(page_size()) && has_pages() && is_new() {
            self.size_recipients.add(ino, thread);
        }
    }

    /// Call before a GETATTR or a LOOKUP reports a size that another client may have changed.
    pub fn pin_for_recipient(self: &Arc<Self>, thread: u32, attr: &Attr) -> Option<RecipientPin> {
        let ino = InodeNo(attr.ino);
        // A local writer would renew the pin with each new size.
        let is_only_read = || self.client.is_open(ino) && !self.client.is_written(ino);
        if thread == 0 || attr.kind() != Kind::File || !self.is_size_stale(ino) || !is_only_read() {
            return None;
        }

        let pin = self.client.pin_lease(ino)?;
        self.size_recipients.add_unanswered(ino, thread);
        Some(RecipientPin { fs: Arc::clone(self), ino, thread, pin: Some(pin) })
    }

    /// Waits until the current recipients of a new size have zeroed the last page, for at most
    /// [`RECIPIENT_WAIT`].
    pub async fn wait_for_size_recipients(&self, ino: InodeNo) {
        // Each with its CPU time when it was first seen running.
        let mut awaited: Vec<_> =
            self.size_recipients.of(ino).into_iter().map(|recipient| (recipient, None)).collect();
        loop {
            let done = self.size_recipients.done.notified();
            let left = self.size_recipients.of(ino);
            // Beside a local writer, a recipient may instead wait for the inode lock that an append holds.
            let suspects_page = self.requests.has_reads(ino) || !self.client.is_written(ino);
            awaited.retain_mut(|(recipient, ran_before)| {
                let is_awaited = left.contains(recipient)
                    && (self.size_recipients.is_unanswered(recipient.thread)
                        || may_still_clear(recipient, ran_before, suspects_page));
                if !is_awaited {
                    self.size_recipients.remove(|other| other == recipient);
                }
                is_awaited
            });

            if awaited.is_empty() {
                return;
            }
            let _in_time = tokio::time::timeout(PAUSE, done).await;
        }
    }
}

/// Whether a recipient's current activity suggests that it may still zero the page. `suspects_page`: a
/// sleep in an unknown place counts as a wait for that page.
fn may_still_clear(
    recipient: &SizeRecipient,
    ran_before: &mut Option<Duration>,
    suspects_page: bool,
) -> bool {
    match procfs::activity(recipient.thread) {
        ThreadActivity::Runs { ran: Some(ran) } => ran.saturating_sub(*ran_before.get_or_insert(ran)) < RAN,
        ThreadActivity::Runs { ran: None } => recipient.replied_at.elapsed() < 10 * RAN,
        ThreadActivity::WaitsForPage => true,
        ThreadActivity::Blocked => suspects_page,
        ThreadActivity::Other => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipient_is_unanswered_until_each_of_its_replies_is_sent() {
        let recipients = SizeRecipients::default();
        recipients.add_unanswered(InodeNo(3), 1);
        recipients.add_unanswered(InodeNo(3), 1);
        recipients.record_reply(1);
        assert!(recipients.is_unanswered(1) && !recipients.is_unanswered(2));

        recipients.record_reply(1);
        assert!(!recipients.is_unanswered(1));
    }

    #[test]
    fn a_recipient_is_done_after_its_next_request_or_the_time_limit() {
        let recipients = SizeRecipients::default();
        let ino = InodeNo(3);
        let threads = || recipients.of(ino).iter().map(|recipient| recipient.thread).collect::<Vec<_>>();
        // However long this test has no processor.
        let replied_at = Instant::now() + 1000 * RECIPIENT_WAIT;
        recipients.lock().extend([3, 2, 1].map(|thread| SizeRecipient { ino, thread, replied_at }));
        recipients.saw_request(2);
        assert!(recipients.has(ino) && !recipients.has(InodeNo(4)));
        assert_eq!(threads(), [3, 1]);
        recipients.lock().back_mut().unwrap().replied_at =
            Instant::now().checked_sub(2 * RECIPIENT_WAIT).unwrap();
        assert_eq!(threads(), [3]);
    }
}
