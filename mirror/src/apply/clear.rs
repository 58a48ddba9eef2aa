//! Prepares a tree for a pass without a base: removes all that the pass would not overwrite completely.
//!
//! The directories that the source has too stay, because quotas, policies, identities and mounts refer to
//! them. So do the files that look unchanged, which saves creating them again. The pass still compares every
//! byte and xattr of them.
//!
//! The source's names come from its change list, so the round trips do not depend on the shape of the tree.
//! Only if a directory of the target has further entries are its names looked up at the source.

use super::{AT_ONCE, names_of};
use crate::error::{Error, Result, shown};
use crate::link::Link;
use crate::plan::reuse;
use crate::site::{ROOT, Site, split_path, unless};
use bytes::Bytes;
use dfs_client::tree::{TreeError, TreeRemoval};
use dfs_client::{DirectoryTurns, FileSystem};
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Attr, ChangePage, ChangesQuery, DirEntry, ErrorCode, Kind, SetAttr, SnapshotChange};
use dfs_proto::{FsResult, InodeNo};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use tokio::sync::{Mutex, Semaphore};

/// The names that are looked up, and perhaps removed, at a time.
const NAMES_AT_ONCE: usize = 256;
/// A larger directory would push its own entries out of the client's cache, so each name is looked up.
const CACHED_ENTRIES_MAX: u64 = 16_384;

/// `root`: that of the source's snapshot.
pub async fn clear(target: &Site, source: &Site, link: &Link, root: Attr) -> Result {
    let top = target.client.getattr(target.dir).await?;
    if top.size == 0 {
        return close(target, target.dir, root).await;
    }

    let clearing = Clearing {
        target,
        source,
        shared: RefCell::default(),
        names: Semaphore::new(NAMES_AT_ONCE),
        turns: DirectoryTurns::default(),
        tree_removal: Mutex::new(()),
    };
    clearing.enter(Bytes::new(), &top).await?;

    // No data is fetched, so only the bandwidth limit holds a page back.
    let unlimited = async || {
        link.page_bytes().await;
        u64::MAX
    };
    let query = ChangesQuery { new: root.ino, ..ChangesQuery::default() };
    let mut pages = pin!(source.pages(query, Bytes::new(), unlimited));
    while let Some(page) = pages.try_next().await.map_err(Error::Source)? {
        clearing.page(&page).await?;
    }
    Ok(())
}

/// Removes a directory with everything in it.
pub async fn remove_tree(target: &Site, parent: InodeNo, name: &[u8]) -> FsResult<()> {
    let fs = FileSystem::from_client(target.client.clone(), ROOT.clone());
    let parent = fs.inode_by_number(parent).await?;

    let stop = |error: TreeError| Err(error.cause.during(shown(&error.path)));
    TreeRemoval::new(&parent.child(name).await?, name).run(stop).await?;
    parent.remove_dir(name).await.map_err(|error| error.during(shown(name)))
}

/// A directory of the target that the source has too.
struct SharedDirectory {
    ino: InodeNo,
    /// How many of its entries have a name that the source has not listed.
    unlisted: u64,
}

struct Clearing<'c> {
    target: &'c Site,
    source: &'c Site,
    /// By path, until their end in the list: those of one page, and their ancestors.
    shared: RefCell<BTreeMap<Bytes, SharedDirectory>>,
    names: Semaphore,
    turns: DirectoryTurns,
    /// One at a time: each makes many calls at once.
    tree_removal: Mutex<()>,
}

impl Clearing<'_> {
    async fn page(&self, page: &ChangePage) -> Result {
        let (names, ends): (Vec<_>, Vec<_>) =
            page.changes.iter().partition(|change| change.action() == Action::Added);

        // A name needs its directory, which is one level higher.
        let mut levels: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for change in names {
            levels.entry(names_of(&change.path)?.len()).or_default().push(change);
        }
        for level in levels.into_values() {
            try_join_all(level.into_iter().map(|change| self.in_turn(move || self.visit(change)))).await?;
        }

        futures::stream::iter(ends).map(Ok).try_for_each_concurrent(AT_ONCE, |end| self.finish(end)).await
    }

    /// Begins the work on a name once there is room. Until then it takes little memory.
    async fn in_turn<F: Future<Output = Result>>(&self, work: impl FnOnce() -> F) -> Result {
        let _room = self.names.acquire().await;
        Box::pin(work()).await
    }

    /// Keeps or removes what the target has under one of the source's names.
    async fn visit(&self, change: &SnapshotChange) -> Result {
        let (parent, name) = split_path(&change.path);
        let Some(dir) = self.shared.borrow().get(parent).map(|shared| shared.ino) else { return Ok(()) };

        let found = unless(ErrorCode::ErrorNotFound, self.target.client.lookup(&ROOT, dir, name).await)?;
        let Some(present) = found else { return Ok(()) };
        if let Some(shared) = self.shared.borrow_mut().get_mut(parent) {
            shared.unlisted = shared.unlisted.saturating_sub(1);
        }

        if !reuse::may_stay(change, &present) {
            return Ok(self.remove(dir, name, present.kind()).await?);
        }
        if present.kind() == Kind::Dir {
            self.enter(change.path.clone(), &present).await?;
        }
        Ok(())
    }

    async fn enter(&self, path: Bytes, dir: &Attr) -> Result {
        let ino = InodeNo(dir.ino);
        self.shared.borrow_mut().insert(path, SharedDirectory { ino, unlisted: dir.size });
        if !(2..=CACHED_ENTRIES_MAX).contains(&dir.size) {
            return Ok(());
        }

        // The client's cache then answers the lookups.
        self.for_each_page(ino, async |_| Ok(())).await
    }

    async fn for_each_page(&self, dir: InodeNo, each: impl AsyncFn(&[DirEntry]) -> Result) -> Result {
        let mut cookie = 0;
        loop {
            let page = self.target.client.read_dir(&ROOT, dir, cookie, DIR_PAGE_MAX, true).await?;
            each(&page.entries).await?;

            match page.entries.last() {
                Some(last) if !page.end => cookie = last.cookie,
                _ => return Ok(()),
            }
        }
    }

    /// Follows the last name in a directory of the source.
    async fn finish(&self, end: &SnapshotChange) -> Result {
        let Some(shared) = self.shared.borrow_mut().remove(&end.path) else { return Ok(()) };
        let original = end.attr.unwrap_or_default();

        if shared.unlisted > 0 {
            self.sweep(shared.ino, original).await?;
        }
        close(self.target, shared.ino, original).await
    }

    /// Removes the entries that the source's directory lacks.
    async fn sweep(&self, dir: InodeNo, original: Attr) -> Result {
        let sweep_page = async |entries: &[DirEntry]| {
            let check = |entry| self.in_turn(move || self.remove_if_surplus(dir, entry, original));
            try_join_all(entries.iter().map(check)).await.map(drop)
        };
        self.for_each_page(dir, sweep_page).await
    }

    async fn remove_if_surplus(&self, dir: InodeNo, entry: &DirEntry, original: Attr) -> Result {
        if self.source.find(original, &entry.name).await.map_err(Error::Source)?.is_none() {
            self.remove(dir, &entry.name, entry.kind()).await?;
        }
        Ok(())
    }

    async fn remove(&self, dir: InodeNo, name: &[u8], kind: Kind) -> FsResult<()> {
        if kind == Kind::Dir {
            let _alone = self.tree_removal.lock().await;
            return Box::pin(remove_tree(self.target, dir, name)).await;
        }

        let unlinked = self.turns.run(dir, self.target.client.unlink(&ROOT, dir, name)).await;
        unlinked.map_err(|error| error.during(shown(name)))
    }
}

/// A directory that stays is closed until it has the permissions of the source's.
async fn close(target: &Site, dir: InodeNo, original: Attr) -> Result {
    if original.has_acl || reuse::rights(&original) != reuse::rights(&target.client.getattr(dir).await?) {
        let closed = SetAttr { ino: dir.get(), uid: Some(0), mode: Some(0o700), ..SetAttr::default() };
        target.client.setattr(&ROOT, closed).await?;
    }
    Ok(())
}
