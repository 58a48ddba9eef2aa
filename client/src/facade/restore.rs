//! The facade's access to the trash, versions and snapshots.

use super::{FileSystem, Inode, to_completion};
use crate::Removal;
use crate::history::{
    Forecast, History, NewFiles, Progress, RestoreOptions, Restored, Selection, Target, TrashListing,
};
use bytes::Bytes;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{ErrorCode, SetAttr, Snapshot, TrashEntry, TrashKey};
use dfs_proto::{FsResult, InodeNo};

/// The trash records the root as an empty path.
fn trash_path(path: &[u8]) -> Vec<u8> {
    path.strip_suffix(b"/").unwrap_or(path).to_vec()
}

/// Runs a restore to its end, under the caller's [`Progress`].
async fn observed(restore: impl Future<Output = FsResult<Restored>> + Send + 'static) -> FsResult<Restored> {
    to_completion(Progress::current().observe(restore)).await
}

impl FileSystem {
    fn history(&self) -> History<'_> {
        History { client: &self.client, cred: &self.cred }
    }

    /// The user's removed files at and below a path, oldest first.
    ///
    /// # Errors
    /// The session's.
    pub async fn trash(&self, path: impl AsRef<[u8]>) -> FsResult<Vec<TrashEntry>> {
        self.history().trash(&trash_path(path.as_ref())).await
    }

    /// The same in pages.
    pub fn list_trash(&self, path: impl AsRef<[u8]>) -> TrashListing {
        self.history().list_trash(&trash_path(path.as_ref()))
    }

    /// For a confined identity: the snapshots of the directories above its root, oldest first, each with the root
    /// as it was then. Each has its own `number`. Below feature level 8 there are none.
    ///
    /// # Errors
    /// The session's.
    pub async fn snapshots_above(&self) -> FsResult<Vec<(Snapshot, Inode)>> {
        match self.inode("/").await?.earlier(Topic::SnapshotsAbove).await {
            Err(error) if error.code == ErrorCode::ErrorNotSupported => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Begins to find out what the trash would keep of a removal.
    pub fn forecast(&self) -> Forecast {
        self.history().forecast()
    }

    /// The same session and user, for removing one tree. A restore from the trash brings back all that was
    /// removed through the result, and no earlier deletions.
    #[must_use]
    pub fn for_tree_removal(&self) -> Self {
        Self { removal: Removal::of_tree(), ..self.clone() }
    }

    /// The same removal, for the contents of a directory that it will remove too. A restore then notices missing
    /// files, and joins an interrupted removal with the one that has finished it.
    #[must_use]
    pub fn for_emptying(&self) -> Self {
        Self { removal: self.removal.emptying(), ..self.clone() }
    }

    /// Restores the directory whose trash entry has this number, with what was removed along with it.
    ///
    /// # Errors
    /// As [`FileSystem::restore_trash`].
    pub async fn restore_trash_tree(&self, path: impl AsRef<[u8]>, number: u64) -> FsResult<Restored> {
        let path = path.as_ref().to_vec();
        self.restore_trash_as(&path, number, &path).await
    }

    /// Restores the entry with this number, and the tree of a directory, under the path `to`.
    ///
    /// # Errors
    /// As [`FileSystem::restore_trash`].
    pub async fn restore_trash_as(&self, path: &[u8], number: u64, to: &[u8]) -> FsResult<Restored> {
        let fs = self.clone();
        let path = trash_path(path);
        let to = trash_path(to);
        observed(async move { fs.history().restore_trash_tree(&path, &to, number).await }).await
    }

    /// Deletes trash entries for good. Only an admin's call includes those that an alert protects.
    ///
    /// # Errors
    /// The session's.
    pub async fn purge_trash(&self, keys: &[TrashKey]) -> FsResult<()> {
        self.history().purge(keys).await
    }

    /// Restores removed files to their paths, and overwrites nothing.
    ///
    /// # Errors
    /// `ErrorNotFound` if no entry matches. The outcome lists the paths that failed.
    pub async fn restore_trash(&self, path: impl AsRef<[u8]>, selection: Selection) -> FsResult<Restored> {
        let fs = self.clone();
        let path = trash_path(path.as_ref());
        observed(async move { fs.history().restore_trash(&path, &path, selection).await }).await
    }
}

impl Inode {
    /// The versions of a file, or the snapshots of a directory, oldest first.
    pub async fn history(&self) -> FsResult<Vec<(Snapshot, Self)>> {
        self.earlier(Topic::Snapshots).await
    }

    async fn earlier(&self, topic: Topic) -> FsResult<Vec<(Snapshot, Self)>> {
        let with_inode =
            |snapshot: Snapshot| snapshot.attr.map(|attr| (snapshot, Self { fs: self.fs.clone(), attr }));
        Ok(self.query_tree(topic).await?.snapshots.into_iter().filter_map(with_inode).collect())
    }

    /// Whether two regular files refer to the same stored bytes, as a clone and its source do. It reads no data.
    pub async fn shares_data_with(&self, other: &Self) -> FsResult<bool> {
        let fs = self.fs.clone();
        let own = self.attr;
        let other = other.attr;
        let differs = to_completion(async move { fs.history().data_differs(&own, &other).await }).await?;
        Ok(!differs)
    }

    /// Makes this directory equal to a snapshot of another one, by reference. It removes what the snapshot lacks.
    pub async fn clone_tree(&self, snapshot: &Self) -> FsResult<Restored> {
        let fs = self.fs.clone();
        let source = snapshot.attr;
        let live = self.set(SetAttr { uid: Some(source.uid), ..SetAttr::default() }).await?;
        let target = Target { dir: InodeNo(live.parent), name: Bytes::new(), path: Vec::new() };
        let options =
            RestoreOptions { new_files: NewFiles::Remove, force: true, reopen: true, is_copy: true };
        observed(async move { fs.history().restore_snapshot(source, target, Some(live), options).await })
            .await
    }

    /// Brings back an entry of [`Inode::history`]. A directory keeps the files that the snapshot lacks, and
    /// nobody gains access to anything.
    ///
    /// # Errors
    /// [`NEEDS_FORCE`](crate::history::NEEDS_FORCE) if history could not keep what it replaces. The outcome lists
    /// the paths that failed.
    pub async fn restore(&self, earlier: &Self) -> FsResult<Restored> {
        self.restore_with(earlier, RestoreOptions::default()).await
    }

    /// The same with options.
    pub async fn restore_with(&self, earlier: &Self, options: RestoreOptions) -> FsResult<Restored> {
        let live = self.clone();
        let earlier = earlier.clone();
        observed(async move {
            let history = live.fs.history();
            if !(live.is_dir() && earlier.is_dir()) {
                live.check_writable().await?;
                return history.restore_version_with(live.ino(), &earlier.attr, options).await;
            }
            let target = Target { dir: InodeNo(live.attr.parent), name: Bytes::new(), path: Vec::new() };
            history.restore_snapshot(earlier.attr, target, Some(live.attr), options).await
        })
        .await
    }
}
