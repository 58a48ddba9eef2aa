//! Keeps a read from showing the end of a file that this mount is truncating, until the kernel has the new size.
//!
//! The kernel pads a short READ with zeroes, and returns them up to its own size. It lowers that size only when
//! the truncating thread runs after its reply, and before it waits for the read's pages (`fuse_do_setattr` in
//! fs/fuse/dir.c, `fuse_open` in fs/fuse/file.c).

use crate::fuse::state::MountState;
use crate::procfs::{self, ThreadActivity};
use dfs_proto::InodeNo;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a read waits for a truncation, and how long one is remembered after its reply.
const WAIT: Duration = Duration::from_millis(500);
/// A thread that has used this much CPU time since its reply has stored the size.
const RAN: Duration = Duration::from_millis(1);
const POLL: Duration = Duration::from_millis(1);
/// The most truncations that are tracked.
const TRACKED_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Truncation {
    ino: InodeNo,
    thread: u32,
    replied_at: Option<Instant>,
}

/// The truncations that the kernel may not have applied yet, the latest first.
#[derive(Default)]
pub struct Truncations(Mutex<VecDeque<Truncation>>);

impl Truncations {
    /// The thread is done with its previous truncation.
    fn begin(&self, ino: InodeNo, thread: u32) {
        let mut all = self.0.lock();
        all.retain(|other| other.thread != thread);
        all.truncate(TRACKED_MAX - 1);
        all.push_front(Truncation { ino, thread, replied_at: None });
    }

    fn record_reply(&self, ino: InodeNo, thread: u32, now: Instant) {
        let mut all = self.0.lock();
        if let Some(own) = all.iter_mut().find(|other| (other.ino, other.thread) == (ino, thread)) {
            own.replied_at = Some(now);
        }
    }

    /// A read by the truncating thread proves that it has stored the size. A needless wait would give an
    /// invalidation more time to make the kernel discard that read's end.
    pub fn saw_read(&self, thread: u32) {
        self.0.lock().retain(|other| other.thread != thread || other.replied_at.is_none());
    }

    fn oldest(&self, ino: InodeNo, now: Instant) -> Option<Truncation> {
        let mut all = self.0.lock();
        all.retain(|other| other.replied_at.is_none_or(|at| now < at + WAIT));
        all.iter().rfind(|other| other.ino == ino).copied()
    }

    fn remove(&self, applied: Truncation) {
        self.0.lock().retain(|other| *other != applied);
    }
}

/// It must live until the reply to the truncation is sent.
pub struct TruncationGuard {
    fs: Arc<MountState>,
    ino: InodeNo,
    thread: u32,
}

impl Drop for TruncationGuard {
    fn drop(&mut self) {
        self.fs.truncations.record_reply(self.ino, self.thread, Instant::now());
    }
}

/// Whether a thread that has its reply has stored the size. `ran_before`: its CPU time when first seen running.
fn has_stored(activity: ThreadActivity, ran_before: &mut Option<Duration>, since_reply: Duration) -> bool {
    match activity {
        ThreadActivity::Runs { ran: Some(ran) } => ran.saturating_sub(*ran_before.get_or_insert(ran)) >= RAN,
        ThreadActivity::Runs { ran: None } => since_reply >= 10 * RAN,
        ThreadActivity::WaitsForPage | ThreadActivity::Blocked | ThreadActivity::Other => true,
    }
}

impl MountState {
    /// Call before a thread's request sets a file's size. None: no read of the kernel can go beyond that size.
    pub fn begin_truncation(
        self: &Arc<Self>,
        ino: InodeNo,
        thread: u32,
        size: u64,
    ) -> Option<TruncationGuard> {
        let shrinks = self.inodes.kernel_size(ino, |known| size < known.largest());
        shrinks.then(|| {
            self.truncations.begin(ino, thread);
            TruncationGuard { fs: Arc::clone(self), ino, thread }
        })
    }

    /// Call before the reply to a short read. Its data may have been appended since the truncation.
    pub async fn wait_for_truncations(&self, ino: InodeNo) {
        let deadline = Instant::now() + WAIT;
        let mut ran_before = None;

        while let Some(truncation) = self.truncations.oldest(ino, Instant::now()) {
            let is_stored = truncation.replied_at.is_some_and(|at| {
                has_stored(procfs::activity(truncation.thread), &mut ran_before, at.elapsed())
            });
            if is_stored || truncation.replied_at.is_none() {
                ran_before = None;
            }

            if is_stored {
                self.truncations.remove(truncation);
            } else if Instant::now() < deadline {
                tokio::time::sleep(POLL).await;
            } else {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncation_is_remembered_until_a_while_after_its_reply() {
        let truncations = Truncations::default();
        let ino = InodeNo(3);
        let now = Instant::now();
        let oldest = |at| truncations.oldest(ino, at).map(|truncation| truncation.thread);
        truncations.begin(ino, 7);
        truncations.begin(ino, 8);
        truncations.record_reply(ino, 7, now);

        assert_eq!(oldest(now), Some(7));
        assert_eq!(oldest(now + WAIT), Some(8));
        truncations.begin(InodeNo(4), 8);
        assert_eq!(oldest(now + WAIT), None);
    }

    #[test]
    fn a_read_by_the_same_thread_ends_an_answered_truncation() {
        let truncations = Truncations::default();
        let ino = InodeNo(3);
        let now = Instant::now();
        truncations.begin(ino, 7);
        truncations.record_reply(ino, 7, now);

        truncations.saw_read(8);
        assert!(truncations.oldest(ino, now).is_some());
        truncations.saw_read(7);
        assert_eq!(truncations.oldest(ino, now), None);
    }

    #[test]
    fn a_thread_that_waits_for_a_processor_has_not_stored_the_size() {
        let runs = |ran| ThreadActivity::Runs { ran: Some(ran) };
        let mut ran_before = None;
        assert!(!has_stored(runs(5 * RAN), &mut ran_before, WAIT));
        assert!(!has_stored(runs(5 * RAN), &mut ran_before, WAIT));
        assert!(has_stored(runs(6 * RAN), &mut ran_before, WAIT));
        assert!(has_stored(ThreadActivity::WaitsForPage, &mut None, Duration::ZERO));
    }
}
