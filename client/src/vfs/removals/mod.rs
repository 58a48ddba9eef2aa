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

    /// The same removal, for the names in a directory that it will remove too. If it is interrupted, a
    /// restore joins it with the removal that finishes the work.
    #[must_use]
    pub fn emptying(self) -> Self {
        Self(self.0.map(|mark| v1::Removal { is_counted: true, empties_directory: true, ..mark }))
    }

    fn new(id: u64, cause: Cause) -> Self {
        let is_counted = cause == Cause::Listed;
        Self(Some(v1::Removal { id, cause: cause.into(), is_counted, empties_directory: false }))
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

    /// A process means to remove a directory with all its contents.
    pub fn begin_emptying(&self, process: Process, dir: InodeNo) {
        self.0.lock().begin_emptying(process, dir);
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
        let mut tracker = self.0.lock();
        let (id, cause) = tracker.remove(client, process, dir, subdirectory, Instant::now());
        let removal = Removal::new(id, cause);
        if tracker.is_emptying(process, dir) { removal.emptying() } else { removal }
    }
}
