//! Removing everything in a directory.

use super::{Page, Step, TreeError, Walk, join, run_all, unless_gone};
use crate::Inode;
use crate::facade::path::{READ, SEARCH};
use bytes::Bytes;
use dfs_proto::FsResult;
use dfs_proto::v1::{DirEntry, Kind};
use std::future::ready;

/// How many names of one directory are removed at a time.
const AT_ONCE: usize = 256;

/// Empties a directory, which its caller then removes. What another client removes meanwhile counts as removed.
/// For the trash to restore it as one tree, reach the directory by
/// [`for_tree_removal`](crate::FileSystem::for_tree_removal).
pub struct TreeRemoval {
    top: Inode,
    /// The top has no place.
    walk: Walk<Option<Place>>,
    /// Of the current directory. One for each would take quadratic memory in a deep tree.
    path: Vec<u8>,
    top_len: usize,
    /// How many of the directories from the top down to the current one cannot be emptied.
    failed_levels: usize,
    removed: u64,
}

#[derive(Clone)]
struct Place {
    parent: Inode,
    name: Bytes,
    parent_path_len: usize,
    /// 1: it is in the top.
    depth: usize,
}

impl TreeRemoval {
    /// `path` names the directory in errors.
    #[must_use]
    pub fn new(dir: &Inode, path: &[u8]) -> Self {
        let top = Inode { fs: dir.fs.for_emptying(), attr: dir.attr };
        let path = path.strip_suffix(b"/").unwrap_or(path).to_vec();
        Self { top, walk: Walk::default(), top_len: path.len(), path, failed_levels: 0, removed: 0 }
    }

    /// How many names it has removed.
    #[must_use]
    pub fn removed(&self) -> u64 {
        self.removed
    }

    /// Removes everything. Each failure goes to `failed`: pass `Err` to stop at the first, or return `Ok` to
    /// continue with the rest. The directories above a failure stay, without an error of their own.
    pub async fn run<E>(&mut self, failed: impl FnMut(TreeError) -> Result<(), E>) -> Result<(), E> {
        self.run_with(|_, _, _| ready(Ok(())), failed).await
    }

    /// As [`run`](Self::run). `prepare` comes before each removal, and prevents it by an error. It gets the
    /// directory, the directory's path and the name.
    pub async fn run_with<P: Future<Output = FsResult<()>>, E>(
        &mut self,
        prepare: impl Fn(Inode, &[u8], Bytes) -> P,
        mut failed: impl FnMut(TreeError) -> Result<(), E>,
    ) -> Result<(), E> {
        self.enter(self.top.clone(), None).await;
        while let Some(step) = self.walk.step().await {
            match step {
                Step::Page(page) => self.remove_page(page, &prepare, &mut failed).await?,
                Step::End(_, Some(place)) => self.remove_dir(place, &prepare).await.or_else(&mut failed)?,
                Step::End(_, None) => {}
            }
        }
        Ok(())
    }

    /// An empty directory can be removed even if it cannot be read. An attempt to read it would be audited.
    async fn enter(&mut self, dir: Inode, place: Option<Place>) {
        let is_closed = dir.attr.size == 0 && matches!(dir.permits(READ | SEARCH).await, Ok(false));
        self.walk.descend(dir, place);
        if is_closed {
            self.walk.skip_upcoming();
        }
    }

    /// Makes a directory the current one. The walk is depth-first, so the path begins with that of its parent.
    fn go_to(&mut self, place: Option<&Place>) {
        self.path.truncate(place.map_or(self.top_len, |place| place.parent_path_len));
        if let Some(place) = place {
            self.path.push(b'/');
            self.path.extend_from_slice(&place.name);
        }
    }

    async fn remove_page<P: Future<Output = FsResult<()>>, E>(
        &mut self,
        page: Page<Option<Place>>,
        prepare: &impl Fn(Inode, &[u8], Bytes) -> P,
        failed: &mut impl FnMut(TreeError) -> Result<(), E>,
    ) -> Result<(), E> {
        self.go_to(page.note.as_ref());
        let depth = page.note.map_or(0, |place| place.depth);

        let entries = match unless_gone(page.entries) {
            Ok(entries) => entries.unwrap_or_default(),
            Err(cause) => {
                self.failed_levels = depth + 1;
                return failed(TreeError { path: self.path.clone(), cause });
            }
        };

        let (dirs, files): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| entry.kind() == Kind::Dir);
        for entry in dirs.iter().rev() {
            let parent = page.dir.clone();
            // A copy, so that the page's buffer is freed.
            let name = Bytes::copy_from_slice(&entry.name);
            let place = Place { parent, name, parent_path_len: self.path.len(), depth: depth + 1 };
            if let Some(dir) = page.dir.listed(entry) {
                self.enter(dir, Some(place)).await;
            }
        }

        let mut unlinks = Vec::new();
        for entry in &files {
            unlinks.push(unlink(&page.dir, entry, prepare(page.dir.clone(), &self.path, entry.name.clone())));
        }

        run_all(unlinks, AT_ONCE, |(name, result)| match unless_gone(result) {
            Ok(_) => {
                self.removed += 1;
                Ok(())
            }
            Err(cause) => {
                self.failed_levels = depth + 1;
                failed(TreeError { path: join(&self.path, &name), cause })
            }
        })
        .await
    }

    async fn remove_dir<P: Future<Output = FsResult<()>>>(
        &mut self,
        place: Place,
        prepare: &impl Fn(Inode, &[u8], Bytes) -> P,
    ) -> Result<(), TreeError> {
        if self.failed_levels > place.depth {
            self.failed_levels = place.depth;
            return Ok(());
        }

        self.path.truncate(place.parent_path_len);
        let mut result = prepare(place.parent.clone(), &self.path, place.name.clone()).await;
        if result.is_ok() {
            result = place.parent.remove_dir(&place.name).await;
        }

        if let Err(cause) = unless_gone(result) {
            self.failed_levels = place.depth;
            return Err(TreeError { path: join(&self.path, &place.name), cause });
        }
        self.removed += 1;
        Ok(())
    }
}

async fn unlink(
    dir: &Inode,
    entry: &DirEntry,
    prepared: impl Future<Output = FsResult<()>>,
) -> (Bytes, FsResult<()>) {
    let mut result = prepared.await;
    if result.is_ok() {
        result = dir.unlink(&entry.name).await;
    }
    (entry.name.clone(), result)
}
