//! Handoff: files that another client reads just after their close. The writer commits them at once and
//! returns their leases unasked, so the reader waits for no callback and no recall.
//!
//! The lease goes back only after the commit's response. With one message for both, a client whose leader
//! fails could not know whether to reclaim the lease.

use crate::leases::Kind;
use crate::session::LeaseRecall;
use crate::vfs::ClientState;
use dfs_proto::InodeNo;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::time::Duration;

/// How soon after its close another client must ask for a file.
const SOON: Duration = Duration::from_millis(200);
/// How many of the directory's next files are then handed off. A handoff leaves no sign of whether it was
/// needed, so the file after those finds out again.
const FILES: u32 = 32;
const TRACKED_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");
/// If the commit of a closed file takes longer, its lease stays until it is recalled.
const COMMIT_WAIT: Duration = Duration::from_millis(100);

/// Predicts which files to hand off. No I/O; its locks are leaves.
pub(in crate::vfs) struct Handoffs {
    /// New files, with their directories and the times of their closes.
    closed: Mutex<LruCache<InodeNo, (InodeNo, Duration)>>,
    /// By directory.
    files_left: Mutex<LruCache<InodeNo, u32>>,
}

impl Default for Handoffs {
    fn default() -> Self {
        Self {
            closed: Mutex::new(LruCache::new(TRACKED_MAX)),
            files_left: Mutex::new(LruCache::new(TRACKED_MAX)),
        }
    }
}

impl Handoffs {
    /// Records the last close of a new file. Returns whether another client will probably read it next.
    pub fn closed(&self, dir: InodeNo, ino: InodeNo, now: Duration) -> bool {
        self.closed.lock().put(ino, (dir, now));

        let mut files_left = self.files_left.lock();
        let Some(left) = files_left.get_mut(&dir).filter(|left| **left > 0) else { return false };
        *left -= 1;
        true
    }

    /// Records that another client has needed a file.
    pub fn wanted(&self, ino: InodeNo, now: Duration) {
        let closed = self.closed.lock().pop(&ino);
        if let Some((dir, _)) = closed.filter(|(_, at)| now < *at + SOON) {
            self.files_left.lock().put(dir, FILES);
        }
    }
}

impl ClientState {
    /// Commits a closed file and returns its lease.
    pub(in crate::vfs) async fn hand_off(&self, ino: InodeNo) {
        let _in_time = tokio::time::timeout(COMMIT_WAIT, self.flush_without_timeout(ino)).await;

        let leases = self.session.leases();
        let is_idle =
            !self.files.is_open(ino) && self.data.dirty(ino).is_none() && !self.cache.is_changing(ino);
        if is_idle && let Some(term) = leases.surrender(ino) {
            self.handle_recall(LeaseRecall {
                ino,
                held: Kind::Write,
                keep: None,
                term: Some(term),
                needed: None,
            })
            .await;
        }
    }

    /// Another client has asked for the attributes of a closed file, and will probably ask again or open it.
    /// So this downgrades the lease, if the commit takes only a moment.
    pub(in crate::vfs) async fn share_closed_file(&self, ino: InodeNo) {
        if self.data.dirty(ino).is_some() {
            self.data.start_batch();
            if self.data.may_be_followed(ino) {
                let _in_time = tokio::time::timeout(COMMIT_WAIT, self.flush_without_timeout(ino)).await;
            }
        }
        if !self.files.is_open(ino) {
            self.session.downgrade_if_clean(ino, || self.data.dirty(ino).is_none());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_wanted_soon_starts_a_series_of_handoffs_in_its_directory() {
        let [dir, other_dir, file] = [1, 2, 3].map(InodeNo);
        let handoffs = Handoffs::default();
        assert!(!handoffs.closed(dir, file, Duration::ZERO));
        handoffs.wanted(file, SOON);
        assert!(!handoffs.closed(dir, file, SOON));

        handoffs.wanted(file, SOON);
        assert!(!handoffs.closed(other_dir, file, SOON));
        assert_eq!((0..100).filter(|_| handoffs.closed(dir, file, SOON)).count(), FILES as usize);
    }
}
