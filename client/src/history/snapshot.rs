//! Restoring from a snapshot: makes a live path equal to the snapshot's, and leaves unchanged files alone.

use super::diff::is_same_inode;
use super::{History, PARALLEL, Restored, Target, is_dir};
use dfs_proto::tree::{S3_ARCHIVE, S3_SETTINGS};
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use futures::StreamExt;
use std::collections::BTreeMap;

/// What a restore does with the names that the snapshot lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewFiles {
    /// Removes them, so that the tree equals the snapshot.
    Remove,
    /// Leaves them in place.
    Keep,
}

/// One name: what the snapshot has there, and what is there now.
struct Pair {
    target: Target,
    source: Attr,
    live: Option<Attr>,
}

struct Restore<'c> {
    history: History<'c>,
    new_files: NewFiles,
    outcome: Restored,
    /// The live inode for each file of the snapshot that has several names.
    links: BTreeMap<u64, InodeNo>,
}

impl History<'_> {
    async fn is_restored(self, source: &Attr, live: Option<Attr>) -> bool {
        let Some(live) = live.filter(|live| source.nlink > 1 || live.nlink == 1) else { return false };
        matches!(self.differs(source, &live).await, Ok(false))
    }

    /// Steps from a live directory to a name in it, without following symlinks. Recreates the directory after
    /// `source` if it is gone.
    ///
    /// # Errors
    /// `ErrorNotDir`, `ErrorAccess`, and the session's.
    pub async fn descend(
        self,
        source: &Attr,
        at: &Target,
        live: Option<Attr>,
        name: bytes::Bytes,
    ) -> FsResult<(Target, Option<Attr>)> {
        let dir = match live {
            Some(dir) => self.check_owner(source, &dir).map(|()| dir)?,
            None => self.prepare_directory(source, at, None).await?,
        };
        if live.is_none() {
            self.clone_attrs(source, &dir).await?;
        }
        let target = Target::below(InodeNo(dir.ino), &at.path, name);
        self.find(&target).await.map(|found| (target, found))
    }

    /// Restores `source`, a file or directory in a snapshot. `live`: what `target` is now.
    ///
    /// # Errors
    /// The session's. The outcome lists the paths that failed.
    pub async fn restore_snapshot(
        self,
        source: Attr,
        target: Target,
        live: Option<Attr>,
        new_files: NewFiles,
    ) -> FsResult<Restored> {
        let mut restore =
            Restore { history: self, new_files, outcome: Restored::default(), links: BTreeMap::new() };
        let mut pending = vec![Pair { target, source, live }];
        let mut directories = Vec::new();
        while let Some(pair) = pending.pop() {
            let result = restore.restore(&pair, &mut pending).await;
            if let Some(live) = restore.outcome.record(&pair.target.path, result)?.flatten() {
                directories.push((pair, live));
            }
        }

        // Last and bottom-up, because a directory's mode may forbid changes, and each change sets its times.
        for (pair, live) in directories.iter().rev() {
            restore.outcome.record(&pair.target.path, self.clone_attrs(&pair.source, live).await)?;
        }
        self.client.sync().await.map(|()| restore.outcome)
    }
}

impl Restore<'_> {
    /// Restores one name. Returns the live directory if it is one.
    async fn restore(&mut self, pair: &Pair, pending: &mut Vec<Pair>) -> FsResult<Option<Attr>> {
        let history = self.history;
        let Pair { target, source, .. } = pair;
        let mut live = pair.live;
        if let Some(other_kind) = live.take_if(|live| is_dir(live) != is_dir(source)) {
            if self.new_files == NewFiles::Keep && is_dir(&other_kind) {
                return Err(ErrorCode::ErrorIsDir.into());
            }
            self.remove(target.clone(), other_kind).await?;
        }

        // A block of public access has taken grants from the bucket, and its settings depend on its owner.
        if let Some(bucket) = live.filter(|live| is_dir(live) && is_same_inode(source, live))
            && history.client.lookup(history.cred, InodeNo(bucket.ino), S3_SETTINGS).await.is_ok()
        {
            return self.restore_entries(source, &bucket, &target.path, pending).await.map(|()| None);
        }

        if is_dir(source) {
            self.outcome.restored += u64::from(live.is_none());
            let dir = history.prepare_directory(source, target, live).await?;
            // Another directory that keeps its files also keeps the mode that protects them.
            let is_foreign =
                self.new_files == NewFiles::Keep && live.is_some_and(|live| !is_same_inode(source, &live));
            self.restore_entries(source, &dir, &target.path, pending).await?;
            return Ok((!is_foreign).then_some(dir));
        }

        let is_restored = history.is_restored(source, live).await;
        let kept = live.filter(|live| {
            is_restored && self.links.get(&source.ino).is_none_or(|first| first.get() == live.ino)
        });
        let ino = match (kept, self.links.get(&source.ino)) {
            (Some(live), _) => InodeNo(live.ino),
            (None, Some(ino)) => history.link_to(*ino, target, live.is_some()).await.map(|()| *ino)?,
            (None, None) => history.clone_to(source, target, live.is_some()).await?,
        };

        self.outcome.restored += u64::from(kept.is_none());
        self.links.insert(source.ino, ino);
        Ok(None)
    }

    /// Restores a directory's plain files in parallel, and queues the rest.
    async fn restore_entries(
        &mut self,
        source: &Attr,
        dir: &Attr,
        path: &[u8],
        pending: &mut Vec<Pair>,
    ) -> FsResult<()> {
        let history = self.history;
        let mut files = Vec::new();
        let mut wanted = history.entries(source).await?;
        let mut present = history.entries(dir).await?;

        // A bucket keeps its settings, such as a block of public access, and the versions that it has gained.
        if present.remove(S3_SETTINGS).is_some() {
            wanted.remove(S3_SETTINGS);
        }
        let is_in_archive = path.split(|byte| *byte == b'/').any(|name| name == S3_ARCHIVE);

        for (name, source) in wanted {
            let pair = Pair {
                live: present.remove(&name),
                target: Target::below(InodeNo(dir.ino), path, name),
                source,
            };
            let needs_order = is_dir(&source) || source.nlink > 1 || pair.live.as_ref().is_some_and(is_dir);
            if needs_order {
                pending.push(pair);
            } else if !history.is_restored(&source, pair.live).await {
                files.push(pair);
            }
        }

        if self.new_files == NewFiles::Remove && !is_in_archive {
            present.remove(S3_ARCHIVE);
            for (name, attr) in present {
                let target = Target::below(InodeNo(dir.ino), path, name);
                let removed = self.remove(target.clone(), attr).await;
                self.outcome.record(&target.path, removed)?;
            }
        }

        let clone = |pair: Pair| async move {
            (history.clone_to(&pair.source, &pair.target, pair.live.is_some()).await, pair.target.path)
        };
        let mut results = futures::stream::iter(files).map(clone).buffer_unordered(PARALLEL);
        while let Some((result, path)) = results.next().await {
            self.outcome.restored += u64::from(self.outcome.record(&path, result)?.is_some());
        }
        Ok(())
    }

    async fn remove(&mut self, target: Target, attr: Attr) -> FsResult<()> {
        let History { client, cred } = self.history;
        let mut pending = vec![(target, attr)];
        let mut directories = Vec::new();
        while let Some((target, attr)) = pending.pop() {
            if is_dir(&attr) {
                for (name, entry) in self.history.entries(&attr).await? {
                    pending.push((Target::below(InodeNo(attr.ino), &target.path, name), entry));
                }
                directories.push(target);
            } else {
                client.unlink(cred, target.dir, &target.name).await?;
                self.outcome.removed += 1;
            }
        }

        for target in directories.iter().rev() {
            client.rmdir(cred, target.dir, &target.name).await?;
            self.outcome.removed += 1;
        }
        Ok(())
    }
}
