//! The requests of a user identity that rely on its permission to search directories. The master checks the
//! whole path for each mutation and each open.

use super::delegation::opens::Opens;
use super::{QueuePosition, Session};
use dfs_proto::{FsResult, InodeNo};

impl Session {
    /// Records that an asynchronous operation needs search permission on these directories.
    pub(crate) fn relies_on_path(&self, place: QueuePosition, dirs: &[InodeNo]) {
        self.shared.state().async_meta.tracker.relies_on_path(place, dirs);
    }

    /// Registers all delegated opens. Synchronous mutations are sent after the answers.
    pub(crate) fn register_opens(&self) {
        self.shared.state().register_opens(Opens::All);
        self.shared.wake();
    }

    /// Waits until the master has the operations below a directory, and all opens.
    pub(crate) async fn settle_paths_through(&self, dir: InodeNo) -> FsResult<()> {
        self.register_opens();
        let barrier = self.shared.state().async_meta.tracker.through(dir.get());
        self.shared.catch_up(|_| barrier, None).await
    }
}
