//! Copying everything in a directory to another directory of the cluster.

use super::{Page, Step, TreeError, Walk, join, run_all, unless_gone};
use crate::Inode;
use dfs_proto::InodeNo;
use dfs_proto::v1::{DirEntry, ErrorCode};
use std::collections::HashSet;

/// How many entries of one directory are copied at a time.
const AT_ONCE: usize = 32;

/// An entry that is to be copied.
pub struct Original {
    /// With the changes that other clients have buffered.
    pub inode: Inode,
    /// Its name in its directory.
    pub name: Vec<u8>,
    /// It begins with the path that the caller gave for the top.
    pub path: Vec<u8>,
}

/// What a copy keeps of each inode, and what it does to an entry that is in its way.
pub trait Copier {
    /// The copy of a directory.
    type Dir: Clone;
    /// The failure of one entry.
    type Error: From<TreeError>;

    /// Whether an entry that another client removes during the copy is left out. Else that is a failure.
    const SKIPS_REMOVED: bool = false;

    /// The inode of a directory's copy.
    fn number_of(dir: &Self::Dir) -> InodeNo;

    /// Whether an entry is copied at all.
    fn includes(&self, _entry: &DirEntry) -> bool {
        true
    }

    /// Copies one inode into a directory. Returns the copy of a directory, which is filled next.
    fn copy(
        &self,
        original: &Original,
        into: &Self::Dir,
    ) -> impl Future<Output = Result<Option<Self::Dir>, Self::Error>>;

    /// Comes after all that is below a directory, also for the top.
    fn finish(&self, _dir: Self::Dir) -> impl Future<Output = Result<(), Self::Error>> {
        std::future::ready(Ok(()))
    }
}

/// Fills the copy of a directory.
pub struct TreeCopy<'c, C: Copier> {
    copier: &'c C,
    /// Each original with its path and its copy.
    walk: Walk<(Vec<u8>, C::Dir)>,
    /// One that another client moves into the original would be copied without end.
    copies: HashSet<InodeNo>,
    copied: u64,
}

impl<'c, C: Copier> TreeCopy<'c, C> {
    /// `path` names the original in errors.
    pub fn new(copier: &'c C, original: &Inode, path: &[u8], copy: C::Dir) -> Self {
        let copies = HashSet::from([C::number_of(&copy)]);
        Self { copier, walk: Walk::of(original.clone(), (path.to_vec(), copy)), copies, copied: 0 }
    }

    /// How many entries it has copied.
    #[must_use]
    pub fn copied(&self) -> u64 {
        self.copied
    }

    /// Copies everything. Each failure goes to `failed`: pass `Err` to stop at the first, or return `Ok` to
    /// continue with the rest.
    pub async fn run<E>(&mut self, mut failed: impl FnMut(C::Error) -> Result<(), E>) -> Result<(), E> {
        while let Some(step) = self.walk.step().await {
            match step {
                Step::Page(page) => self.copy_page(page, &mut failed).await?,
                Step::End(_, (_, copy)) => self.copier.finish(copy).await.or_else(&mut failed)?,
            }
        }
        Ok(())
    }

    async fn copy_page<E>(
        &mut self,
        page: Page<(Vec<u8>, C::Dir)>,
        failed: &mut impl FnMut(C::Error) -> Result<(), E>,
    ) -> Result<(), E> {
        let (path, into) = page.note;
        let entries = match page.entries {
            Ok(entries) => entries,
            Err(cause) => return failed(TreeError { path, cause }.into()),
        };

        let mut work = Vec::new();
        for entry in entries {
            if self.copier.includes(&entry) && !self.copies.contains(&InodeNo(entry.ino)) {
                work.push(copy_entry(self.copier, &page.dir, &path, entry, &into));
            }
        }

        run_all(work, AT_ONCE, |result| match result {
            Ok(None) => Ok(()),
            Ok(Some((original, copy))) => {
                self.copied += 1;
                if let Some(copy) = copy {
                    self.copies.insert(C::number_of(&copy));
                    self.walk.descend(original.inode, (original.path, copy));
                }
                Ok(())
            }
            Err(error) => failed(error),
        })
        .await
    }
}

async fn copy_entry<C: Copier>(
    copier: &C,
    dir: &Inode,
    dir_path: &[u8],
    entry: DirEntry,
    into: &C::Dir,
) -> Result<Option<(Original, Option<C::Dir>)>, C::Error> {
    let path = join(dir_path, &entry.name);
    let inode = match unless_gone(dir.child(&entry.name).await) {
        Ok(Some(inode)) => inode,
        Ok(None) if C::SKIPS_REMOVED => return Ok(None),
        Ok(None) => return Err(TreeError { path, cause: ErrorCode::ErrorNotFound.into() }.into()),
        Err(cause) => return Err(TreeError { path, cause }.into()),
    };

    let original = Original { inode, name: entry.name.to_vec(), path };
    let copy = copier.copy(&original, into).await?;
    Ok(Some((original, copy)))
}
