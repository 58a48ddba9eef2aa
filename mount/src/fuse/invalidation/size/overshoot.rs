//! Lowers the kernel's size of a file to which this mount appends after another client has truncated it.
//!
//! The kernel takes an append's position from its own size, and raises that size to the append's end after the
//! reply (`fuse_write_update_attr` in fs/fuse/file.c). So each append undoes the work of a helper that calls
//! statx(2). This helper calls utimensat(2) instead. That takes the inode lock, which excludes appends, and the
//! kernel stores the reply's size unconditionally (`fuse_do_setattr` in fs/fuse/dir.c). The mount changes no
//! time for it.

use super::STORE_WAIT;
use super::lowering::{EXIT_WAIT, POLL, Waiter, waits_for_page};
use crate::fuse::file_growth::GrowthGuard;
use crate::fuse::invalidation::relocation::Refresh;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use crate::id_map::IdMap;
use crate::kernel_cache::size::{Helper, KernelSize};
use dfs_proto::InodeNo;
use fuser::ReplyAttr;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Reads wait for the helper only this long after the last append. Another holder of the inode lock may be
/// waiting for their pages, and without appends a statx(2) is enough.
const QUIET: Duration = Duration::from_millis(100);
/// How long after a failure no further helper is started for the file.
const RETRY_WAIT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// An append waits for its reply. Meanwhile a statx(2) can lower the size.
    Appending,
    /// The helper has not asked yet. `appended`: when the last append was too far.
    Pending {
        appended: Instant,
    },
    Answered {
        thread: u32,
        at: Instant,
    },
    /// The kernel has the size. The helper may still wait for pages.
    Stored,
    Failed {
        until: Instant,
    },
}

impl Stage {
    fn is_answered(self) -> bool {
        matches!(self, Self::Answered { .. } | Self::Stored)
    }
}

#[derive(Clone, Copy, Debug)]
struct Overshoot {
    stage: Stage,
    /// The file was truncated again after the helper's request.
    is_repeated: bool,
}

/// The files whose appends have taken the kernel's size beyond their end.
#[derive(Default)]
pub struct Overshoots(Mutex<IdMap<InodeNo, Overshoot>>);

impl Overshoots {
    /// Returns whether the caller must start the helper.
    fn record_append(&self, ino: InodeNo, now: Instant) -> bool {
        let mut all = self.0.lock();
        all.retain(|_, known| !matches!(known.stage, Stage::Failed { until } if until <= now));
        let Some(known) = all.get_mut(&ino) else {
            all.insert(ino, Overshoot { stage: Stage::Appending, is_repeated: false });
            return true;
        };

        if !matches!(known.stage, Stage::Failed { .. }) {
            known.is_repeated |= known.stage.is_answered();
            known.stage = Stage::Appending;
        }
        false
    }

    fn stage(&self, ino: InodeNo) -> Option<Stage> {
        self.0.lock().get(&ino).map(|known| known.stage)
    }

    fn advance(&self, ino: InodeNo, next: impl FnOnce(Stage) -> Stage) {
        if let Some(known) = self.0.lock().get_mut(&ino) {
            known.stage = next(known.stage);
        }
    }

    /// Call after a helper has ended. False: another one must run.
    fn finish(&self, ino: InodeNo, has_succeeded: bool, now: Instant) -> bool {
        let mut all = self.0.lock();
        let Some(known) = all.get_mut(&ino) else { return true };

        if has_succeeded && std::mem::take(&mut known.is_repeated) {
            return false;
        }
        // By its path, it may have reached another file.
        if has_succeeded && known.stage.is_answered() {
            all.remove(&ino);
        } else {
            known.stage = Stage::Failed { until: now + RETRY_WAIT };
        }
        true
    }

    /// Whether appends go without a correction, because the helper has just failed.
    pub fn has_failed(&self, ino: InodeNo) -> bool {
        matches!(self.stage(ino), Some(Stage::Failed { until }) if Instant::now() < until)
    }

    /// Whether a read must not show the file's end yet: the kernel would pad it with zeroes.
    pub fn delays_reads(&self, ino: InodeNo, now: Instant) -> bool {
        match self.stage(ino) {
            Some(Stage::Pending { appended }) => now < appended + QUIET,
            Some(Stage::Answered { at, .. }) => now < at + EXIT_WAIT,
            Some(Stage::Appending | Stage::Stored | Stage::Failed { .. }) | None => false,
        }
    }
}

impl MountState {
    /// Call before the reply to an append that will take the kernel's size to `assumed_end`, beyond the file's end.
    pub async fn settle_overshoot(
        self: &Arc<Self>,
        ino: InodeNo,
        assumed_end: u64,
        growth: Option<GrowthGuard>,
    ) {
        self.inodes.kernel_size(ino, KernelSize::mark_stale);
        if self.overshoots.record_append(ino, Instant::now()) {
            self.size_helpers.fetch_add(1, Ordering::Relaxed);
            let fs = Arc::clone(self);
            self.runtime.spawn(async move { fs.correct_overshoot(ino).await });
        }

        let has_pages = || self.inodes.known(ino).is_some_and(|known| known.has_pages);
        if has_pages() {
            self.invalidate_pages_from(ino, 0).await;
        }
        drop(growth);

        // Around a direct write the kernel waits for the page at its position, and holds the inode lock. With
        // the lower size, no read keeps that page locked.
        if has_pages() && self.overshoots.stage(ino) == Some(Stage::Appending) {
            self.lower_size_for_append(ino).await;
            // A read's helper would wait for the pages of the next read, and that for the helper.
            self.wait_while_helper(ino, EXIT_WAIT, |helper| helper != Helper::None).await;
            self.wait_for_size_recipients(ino).await;
        }

        self.overshoots.advance(ino, |stage| match stage {
            Stage::Appending => Stage::Pending { appended: Instant::now() },
            other => other,
        });
        self.inodes.kernel_size(ino, |size| {
            size.include(assumed_end);
            size.mark_stale();
        });
        if has_pages() {
            self.invalidate_pages_from(ino, 0).await;
        }
    }

    /// Does nothing if the lease has ended: the append is buffered, and must not wait for the cluster.
    async fn lower_size_for_append(self: &Arc<Self>, ino: InodeNo) {
        let Some(_pin) = self.client.pin_lease(ino) else { return };
        let term = self.client.lease_term(ino);
        if let Some((attr, _)) = self.client.attr_at_once(ino) {
            self.lower_size(&attr, term, Waiter::Getattr, || ()).await;
        }
    }

    /// Returns when the file is known to end before `end`.
    pub async fn wait_for_truncation(&self, ino: InodeNo, end: u64) {
        loop {
            sleep(POLL).await;
            if self.client.attr_at_once(ino).is_some_and(|(attr, _)| attr.size < end) {
                return;
            }
        }
    }

    async fn correct_overshoot(&self, ino: InodeNo) {
        loop {
            let has_succeeded = self.touch_in_helper(ino).await;
            if self.overshoots.finish(ino, has_succeeded, Instant::now()) {
                break;
            }
        }
        self.size_helpers.fetch_sub(1, Ordering::Relaxed);
    }

    async fn touch_in_helper(&self, ino: InodeNo) -> bool {
        let Ok(Ok(attr)) = timeout(STORE_WAIT, self.client.getattr(ino)).await else { return false };
        self.refresh_in_helper(&attr, Refresh::Touch, STORE_WAIT).await
    }

    /// Answers the SETATTR of a helper with the current attributes.
    pub async fn answer_touch(self: &Arc<Self>, ino: InodeNo, thread: u32, answer: &Responder<ReplyAttr>) {
        let current = async { (self.client.read_lease(ino).await, self.client.getattr(ino).await) };
        let (term, attr) = tokio::select! {
            biased;
            () = answer.interrupted() => return self.client.has_read(ino),
            current = current => current,
        };

        match attr {
            Ok(attr) => {
                // Before the reply, because the next append may follow it at once.
                self.record_lowered(&attr, term);
                self.overshoots.advance(ino, |stage| match stage {
                    Stage::Failed { .. } => stage,
                    _ => Stage::Answered { thread: 0, at: Instant::now() },
                });
                answer.attr_set(self, &attr);

                // Until now, the helper has been asleep for the reply.
                self.overshoots.advance(ino, |stage| match stage {
                    Stage::Answered { at, .. } => Stage::Answered { thread, at },
                    other => other,
                });
            }
            Err(error) => answer.fail(&error),
        }
        self.client.has_read(ino);
    }

    /// Call before a read, which must be registered as in flight so that appends do not wait for its pages.
    pub async fn wait_for_overshoot(&self, ino: InodeNo) {
        while self.overshoots.delays_reads(ino, Instant::now()) {
            // The helper stores the size first, and then waits for the pages that reads keep locked.
            if let Some(answered @ Stage::Answered { thread, .. }) = self.overshoots.stage(ino)
                && thread != 0
                && waits_for_page(thread)
            {
                self.overshoots.advance(ino, |stage| if stage == answered { Stage::Stored } else { stage });
            } else {
                sleep(POLL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeNo = InodeNo(3);
    const ANSWERED: fn(Stage) -> Stage = |_| Stage::Stored;

    #[test]
    fn reads_wait_only_for_a_while_after_an_appends_reply() {
        let overshoots = Overshoots::default();
        let now = Instant::now();
        assert!(overshoots.record_append(INO, now) && !overshoots.delays_reads(INO, now));

        overshoots.advance(INO, |_| Stage::Pending { appended: now });
        assert!(overshoots.delays_reads(INO, now) && !overshoots.delays_reads(INO, now + QUIET));
    }

    #[test]
    fn a_truncation_after_the_helpers_request_needs_another_helper() {
        let overshoots = Overshoots::default();
        let now = Instant::now();
        overshoots.record_append(INO, now);
        overshoots.advance(INO, ANSWERED);
        assert!(!overshoots.record_append(INO, now));
        assert!(!overshoots.finish(INO, true, now));

        overshoots.advance(INO, ANSWERED);
        assert!(overshoots.finish(INO, true, now));
        assert_eq!(overshoots.stage(INO), None);
    }

    #[test]
    fn a_helper_that_has_failed_or_reached_another_file_is_not_repeated_at_once() {
        for has_succeeded in [false, true] {
            let overshoots = Overshoots::default();
            let now = Instant::now();
            overshoots.record_append(INO, now);
            assert!(overshoots.finish(INO, has_succeeded, now));

            assert!(!overshoots.record_append(INO, now) && !overshoots.delays_reads(INO, now));
            assert!(overshoots.record_append(INO, now + RETRY_WAIT));
        }
    }
}
