//! Removals: the mark by which the trash knows which names were removed together.

mod tracker;

pub use tracker::Process;

use super::Client;
use dfs_proto::InodeNo;
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{self, Attr};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracker::{Directories, Tracker};

/// Names that are removed together, and that one restore from the trash brings back. The default leaves the
/// restore to judge by their times.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Removal(pub(super) Option<v1::Removal>);

impl Removal {
    /// Begins the removal of a tree.
    #[must_use]
    pub fn of_tree() -> Self {
        Self::new(tracker::new_id(), Cause::Listed)
    }

    /// The removal of a journal by which a database commits. Restoring its directory must not undo that.
    #[must_use]
    pub fn of_committed_journal() -> Self {
        Self::new(0, Cause::Committed)
    }

    fn new(id: u64, cause: Cause) -> Self {
        Self(Some(v1::Removal { id, cause: cause.into() }))
    }
}

impl Directories for Client {
    fn attr_of(&self, dir: InodeNo) -> Option<Attr> {
        self.inner.cache.last_attr(dir)
    }
}

/// Infers the removals of a mount's processes from their calls. Its lock comes before those of the caches.
#[derive(Default)]
pub struct RemovalTracker(Mutex<Tracker>);

impl RemovalTracker {
    /// Whether any directory of the cluster has had the trash on.
    #[must_use]
    pub fn is_needed(client: &Client) -> bool {
        client.inner.session.uses_trash()
    }

    /// Whether a process's removal has taken names at or below a directory.
    #[must_use]
    pub fn has_removed_below(&self, process: Process, dir: InodeNo) -> bool {
        self.0.lock().has_removed_below(process, dir)
    }

    /// A process begins to read a directory.
    pub fn list(&self, client: &Client, process: Process, dir: InodeNo) {
        self.0.lock().list(client, process, dir, Instant::now());
    }

    /// A process is about to remove a file or a `subdirectory` from `dir`.
    #[must_use]
    pub fn remove(
        &self,
        client: &Client,
        process: Process,
        dir: InodeNo,
        subdirectory: Option<InodeNo>,
    ) -> Removal {
        let (id, cause) = self.0.lock().remove(client, process, dir, subdirectory, Instant::now());
        Removal::new(id, cause)
    }
}
