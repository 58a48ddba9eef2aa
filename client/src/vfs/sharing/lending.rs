//! Following files that other clients keep writing: the writer's side.
//!
//! Another client's walk asks for many read leases at once (`following.rs`), and this client decides for each
//! file whether it may be recalled. It *lends* only what it can store at once, and takes all lent files back
//! with the first write to one of them. After such a wait it lends nothing for a while, so no number of
//! walks can starve its programs.

use crate::leases::WRITER_SHARE;
use crate::vfs::ClientState;
use dfs_proto::{FsResult, InodeNo, v1};
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

const LENT_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// A longer wait is an outage, not a walk.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Its locks are leaves.
pub(in crate::vfs) struct LentFiles {
    client: Weak<ClientState>,
    /// Whether each had buffered data, and so will probably be written again soon.
    files: Mutex<LruCache<InodeNo, bool>>,
    /// Since boot.
    refuses_until: Mutex<Duration>,
}

impl LentFiles {
    pub fn new(client: Weak<ClientState>) -> Self {
        Self { client, files: Mutex::new(LruCache::sparse(LENT_MAX)), refuses_until: Mutex::default() }
    }

    fn record_wait(&self, began: Duration, now: Duration) {
        let waited = now.saturating_sub(began).min(WAIT_MAX);
        let mut refuses_until = self.refuses_until.lock();
        *refuses_until = (*refuses_until).max(now + WRITER_SHARE * waited);
    }

    fn busy(&self) -> Vec<InodeNo> {
        self.files.lock().iter().filter(|(_, was_dirty)| **was_dirty).map(|(ino, _)| *ino).collect()
    }

    pub(super) fn contains(&self, ino: InodeNo) -> bool {
        self.files.lock().contains(&ino)
    }

    /// False: it was not lent, or another caller takes it back.
    fn remove(&self, ino: InodeNo) -> bool {
        self.files.lock().pop(&ino).is_some()
    }
}

impl ClientState {
    /// Tells the leader whether it may recall a file's write lease for a walk.
    pub(in crate::vfs) fn answer_proposal(&self, callback: v1::Ask) {
        let agrees = self.lend(InodeNo(callback.ino));
        self.session.tell(v1::Told { ask: callback.ask, agrees, ..v1::Told::default() });
    }

    fn lend(&self, ino: InodeNo) -> bool {
        let file = self.files.state(ino);
        // A recall would cost a database its delegated locks, and a mapping its pages.
        let is_read_write = file.as_ref().is_some_and(|file| file.was_read_write.load(Ordering::Relaxed));
        let refuses = self.session.leases().now() < *self.lent_files.refuses_until.lock();
        if is_read_write || refuses || !self.data.writer.batch_if_cheap(ino) {
            return false;
        }

        if file.is_some() {
            let is_dirty = self.data.dirty(ino).is_some();
            self.lent_files.files.lock().put(ino, is_dirty);
        }
        true
    }

    /// [`ClientState::take_write_lease`] for a program's write.
    pub(in crate::vfs) async fn lease_for_writing(&self, ino: InodeNo) -> FsResult<()> {
        if self.session.leases().may_write(ino) || !self.lent_files.remove(ino) {
            return self.take_write_lease(ino).await;
        }

        self.take_others_back();
        Box::pin(self.take_back(ino)).await
    }

    async fn take_back(&self, ino: InodeNo) -> FsResult<()> {
        let leases = self.session.leases();
        let began = leases.now();
        let taken = self.take_write_lease(ino).await;
        self.lent_files.record_wait(began, leases.now());
        taken
    }

    /// Otherwise a program that writes them in turn would wait for one recall after another.
    fn take_others_back(&self) {
        let leases = self.session.leases();
        for ino in self.lent_files.busy() {
            // Its recall may be still to come.
            if leases.may_write(ino) || !self.lent_files.remove(ino) {
                continue;
            }

            // Without any lease, another client has changed the file since, and may be its writer now.
            let is_still_ours = leases.tenure(ino).is_some() && self.files.is_written(ino);
            if is_still_ours && let Some(inner) = self.lent_files.client.upgrade() {
                tokio::spawn(async move {
                    // A write that needs the lease gets the error from its own request.
                    if inner.take_back(ino).await.is_ok() {
                        inner.session.leases().used(ino);
                    }
                });
            }
        }
    }
}
