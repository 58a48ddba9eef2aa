//! History as a mount needs it: a version at each close, and the root of a mounted snapshot.

use super::resolve::process_cred;
use crate::session::check_version_kept;
use crate::vfs::{Client, ClientState, OpenFile, own_cred, unexpected};
use bytes::Bytes;
use dfs_proto::tree::{BLOCKS_XATTR, HANDOVER_SECONDS};
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Cred, ErrorCode, answer, query, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The directories whose handovers are remembered.
const HANDOVERS_MAX: usize = 64;

/// A file with versions has left its name, and the next file there may get its policy.
#[derive(Clone, Copy)]
pub(in crate::vfs) struct Handover {
    dir: InodeNo,
    versions: u32,
    until: Duration,
}

impl Client {
    /// The root of a directory's snapshot, and the upper halves of the snapshot's inode numbers, each with
    /// that of the live inodes. The lower halves are equal.
    ///
    /// # Errors
    /// As [`Client::query_tree`].
    #[doc(hidden)]
    pub async fn snapshot_root(&self, dir: InodeNo, name: &[u8]) -> FsResult<(InodeNo, Vec<(u64, u64)>)> {
        self.snapshot_root_as(&process_cred(), dir, name).await
    }

    /// The same for a user.
    #[doc(hidden)]
    pub async fn snapshot_root_as(
        &self,
        cred: &Cred,
        dir: InodeNo,
        name: &[u8],
    ) -> FsResult<(InodeNo, Vec<(u64, u64)>)> {
        let snapshots = self.query_tree(cred, dir, Topic::Snapshots, &[]).await?.snapshots;
        let Some(root) = snapshots.iter().find(|snapshot| snapshot.name == name).and_then(|found| found.attr)
        else {
            return Err(FsError::new(ErrorCode::ErrorNotFound, "the directory has no snapshot of this name"));
        };

        Ok((InodeNo(root.ino), self.snapshot_blocks(cred, InodeNo(root.ino)).await?))
    }

    /// The pairs of upper halves of [`Client::snapshot_root`], from any inode of the snapshot.
    pub(crate) async fn snapshot_blocks(&self, cred: &Cred, ino: InodeNo) -> FsResult<Vec<(u64, u64)>> {
        let query = v1::GetXattr { ino: ino.get(), name: Bytes::from_static(BLOCKS_XATTR) };
        let data = match self.inner.master.query(cred, query::Op::GetXattr(query)).await? {
            answer::Body::Data(data) => data,
            other => return Err(unexpected(&other)),
        };

        let pairs = data.as_chunks().0.iter().map(|pair| u64::from_be_bytes(*pair));
        Ok(pairs.map(|pair| (pair >> 32, pair & u64::from(u32::MAX))).collect())
    }

    /// Keeps the content of a file that is being closed, if it was written and its policy asks for versions.
    pub(super) async fn keep_version(&self, file: &OpenFile) {
        let is_due = (file.flags.write || file.flags.append)
            && file.state.keeps_versions.load(Ordering::Relaxed)
            && file.state.modified.swap(false, Ordering::Relaxed);
        if is_due {
            file.has_emptied.store(false, Ordering::Relaxed);
            Box::pin(self.request_version(file)).await;
        }
    }

    /// Keeps no version of what has been written so far.
    pub(crate) fn skip_version(file: &OpenFile) {
        file.state.modified.store(false, Ordering::Relaxed);
    }

    /// The same at the last close, where O_TRUNC without a write counts too. A shell closes a duplicate
    /// descriptor between O_TRUNC and the first write, so no earlier close can tell.
    pub(super) async fn keep_last_version(&self, file: &OpenFile) {
        self.keep_version(file).await;

        let inner = &self.inner;
        let is_empty = || inner.cache.last_attr(file.ino).is_some_and(|attr| inner.overlaid(attr).size == 0);
        if file.has_emptied.swap(false, Ordering::Relaxed) && is_empty() {
            Box::pin(self.request_version(file)).await;
        }
    }

    /// The data is stored even if no version is, so the program gets no error.
    async fn request_version(&self, file: &OpenFile) {
        let inner = &self.inner;
        let Err(cause) = inner.keep_version_async(file) else { return };

        // A failed flush keeps its error for the close that follows.
        let _waiting = inner.session.waiting(cause);
        if inner.flush_if_dirty(file.ino).await.is_err() {
            return;
        }

        let keep = tree_change::Op::KeepVersion(v1::KeepVersion::default());
        let report = self.change_tree(&own_cred(), file.ino, keep).await;
        if let Err(error) = report.and_then(|report| check_version_kept(&report)) {
            inner.version_not_kept(file.ino, &error);
        }
    }
}

impl ClientState {
    pub(in crate::vfs) fn version_not_kept(&self, ino: InodeNo, error: &FsError) {
        self.metrics.versions_not_kept.add(1);
        tracing::warn!(%ino, %error, "a version of a file was not kept");
    }

    pub(in crate::vfs) fn note_handover(&self, dir: InodeNo, file: &v1::Attr) {
        let is_predicted = || self.cache.last_attr(dir).is_some_and(|dir| dir.versions >= file.versions);
        if file.versions == 0 || file.kind() != v1::Kind::File || is_predicted() {
            return;
        }

        let until = self.session.leases().now() + Duration::from_secs(HANDOVER_SECONDS);
        let mut handovers = self.async_meta.handovers.lock();
        handovers.retain(|old| (old.dir, old.versions) != (dir, file.versions));
        handovers.insert(0, Handover { dir, versions: file.versions, until });
        handovers.truncate(HANDOVERS_MAX);
    }

    /// Whether a new file may keep more versions than its directory says, which only the master knows.
    pub(in crate::vfs) fn may_inherit_policy(&self, dir: &v1::Attr) -> bool {
        let is_higher = |one: &&Handover| one.dir.get() == dir.ino && one.versions > dir.versions;
        let newest = self.async_meta.handovers.lock().iter().find(is_higher).copied();
        newest.is_some_and(|handover| self.session.leases().now() < handover.until)
    }

    /// Whether a truncation to 0 makes a version. An empty version never displaces the only other one.
    pub(super) fn keeps_emptied(&self, attr: v1::Attr) -> bool {
        attr.versions > 1 && self.overlaid(attr).size > 0
    }
}
