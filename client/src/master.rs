//! Master interface: what the data plane and the VFS need from a session that reconnects by itself.

use crate::async_meta::ordered_queue::QueuePosition;
use async_trait::async_trait;
use dfs_proto::v1::{self, Cred, Timestamp};
use dfs_proto::{FsResult, InodeNo, SessionId};
use tokio::sync::watch;

/// The cluster's policy for new chunks, from the master's welcome message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// How many replicas a chunk has unless its file's policy says otherwise.
    pub replicas: u32,
    /// How many payload bytes a chunk holds unless its file's policy says otherwise.
    pub chunk_size: u64,
}

/// A session with the cluster's leading master. It reconnects by itself, repeats mutations under the same
/// sequence number, and bounds every wait by the operation time-out.
#[async_trait]
pub trait Master: Send + Sync + 'static {
    /// Applies a mutation other than a commit, exactly once. A `Body::Failure` response is returned as the
    /// error.
    async fn mutate(&self, cred: &Cred, change: v1::mutation::Op) -> FsResult<v1::answer::Body>;

    /// Makes stored data part of a file. `last_for`: asynchronous metadata operations that wait for this
    /// commit and for no later one of the file. They may be sent with it.
    async fn commit(
        &self,
        cred: &Cred,
        commit: v1::Commit,
        last_for: &[QueuePosition],
    ) -> FsResult<v1::answer::Body>;

    /// Reports on the data that an asynchronous metadata operation waits for. `Ok`: it is committed, and
    /// these are the inode's attributes. `Err`: it is lost, and the operation must not be applied.
    fn followed(&self, ino: InodeNo, place: QueuePosition, committed: FsResult<Option<v1::Attr>>);

    /// Sends a query. The response is never `Body::Failure`.
    async fn query(&self, cred: &Cred, query: v1::query::Op) -> FsResult<v1::answer::Body>;

    /// An ephemeral operation: opens, locks, seals. The answer is never `Body::Failure`.
    async fn hold(&self, cred: &Cred, hold: v1::hold::Op) -> FsResult<v1::answer::Body>;

    /// The time in the master's clock, for write times.
    fn now(&self) -> Timestamp;

    /// The current session.
    fn session(&self) -> SessionId;

    /// The cluster's policy for new chunks.
    fn defaults(&self) -> Defaults;

    /// Whether the leader advises against reading from a chunk daemon, because its disks are slow or busy.
    fn is_slow(&self, _node: u64) -> bool {
        false
    }

    /// A new value means that the old session expired: its chunks can no longer be appended to, and what was
    /// not committed must be sent again.
    fn session_changed(&self) -> watch::Receiver<SessionId>;
}
