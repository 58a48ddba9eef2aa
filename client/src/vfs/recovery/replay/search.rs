//! Finds the journals that no process uses any more, and has them replayed.

use crate::journal::directory::{JournalDir, ReplayLock, Store};
use crate::journal::{JournalId, Settings};
use crate::vfs::Client;
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const LOCK_POLL: Duration = Duration::from_millis(50);
/// A killed process keeps its lock while the kernel frees its memory. A new mount waits this long for
/// journals with entries to become free, so that its programs find their files. Later ones are replayed while
/// it serves.
const EXIT_WAIT: Duration = Duration::from_millis(300);
/// The same for the journal of this mount point, whose process is certain to be ending.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(10);
/// How often the client then looks whether such a process is gone, or has stored everything.
const EXIT_POLL: Duration = Duration::from_secs(1);

impl Client {
    /// Replays the journals that ended mounts have left, and logs whatever stands against that. It waits for
    /// the cluster without a limit. Returns whether `own` was among them, and the cluster now has every change
    /// that it recorded.
    ///
    /// `own`: the journal of the crashed process that this one continues.
    pub fn replay_journals(&self, own: Option<JournalId>) -> BoxFuture<'static, bool> {
        let client = self.clone();
        Box::pin(async move {
            let Some(journaling) = client.inner.recovery.journaling.get() else { return false };
            let mut is_restored = false;
            for store in &journaling.stores {
                let settings = journaling.settings.clone();
                let search = Search { client: client.clone(), store: Arc::clone(store), settings, own };
                match search.run().await {
                    Ok(has_own) => is_restored |= has_own,
                    Err(error) => {
                        tracing::error!(path = %store.path().display(), %error, "cannot read the journals");
                    }
                }
            }
            is_restored
        })
    }
}

#[derive(Clone)]
struct Search {
    client: Client,
    store: Arc<Store>,
    settings: Settings,
    own: Option<JournalId>,
}

impl Search {
    /// Returns whether `own` was replayed completely.
    async fn run(&self) -> io::Result<bool> {
        let mut ids = self.store.journals_of(&self.settings.owner)?;
        ids.retain(|id| Some(*id) != self.client.journal_id());
        let _lock = if ids.is_empty() { None } else { self.lock().await };

        let began = Instant::now();
        let mut is_restored = false;
        for id in ids {
            let Some(dir) = JournalDir::open(&self.store, &self.settings.owner, id)? else { continue };
            let patience = if self.is_of_predecessor(id) { PREDECESSOR_WAIT } else { EXIT_WAIT };
            if Some(id) == self.own {
                // A thread that is stuck in the kernel may keep the crashed process's lock.
                dir.try_lock()?;
                is_restored = self.replay(dir).await;
            } else if lock_before(&dir, began + patience).await? {
                self.replay(dir).await;
            } else {
                tokio::spawn(self.clone().replay_when_free(dir));
            }
        }

        self.store.remove_old_and_empty()?;
        Ok(is_restored)
    }

    fn is_of_predecessor(&self, id: JournalId) -> bool {
        id.is_of(self.settings.config.mount_point.as_deref())
    }

    /// Without this lock, a journal under replay would look like that of a living mount. None: it cannot be
    /// created, which is no reason to lose data.
    async fn lock(&self) -> Option<ReplayLock> {
        loop {
            match self.store.lock_for_replay(&self.settings.owner).ok()? {
                None => sleep(LOCK_POLL).await,
                lock => return lock,
            }
        }
    }

    async fn replay_when_free(self, dir: JournalDir) {
        while dir.has_segments() {
            sleep(EXIT_POLL).await;
            let _lock = self.lock().await;
            if dir.try_lock().unwrap_or(false) {
                self.replay(dir).await;
                return;
            }
        }
    }

    /// Returns whether everything was restored.
    async fn replay(&self, dir: JournalDir) -> bool {
        let path = dir.path();
        // Another mount may be about to recover, and would take a missing journal for a loss.
        let stays = match self.own {
            Some(own) => own != dir.id,
            None => !self.is_of_predecessor(dir.id),
        };
        self.client.replay_journal(dir, &self.settings, stays).await.unwrap_or_else(|error| {
            tracing::error!(path = %path.display(), %error, "cannot replay a journal; it is kept");
            false
        })
    }
}

/// It waits only while the journal has segments.
async fn lock_before(dir: &JournalDir, deadline: Instant) -> io::Result<bool> {
    while !dir.try_lock()? {
        if !dir.has_segments() || Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(LOCK_POLL).await;
    }

    Ok(true)
}
