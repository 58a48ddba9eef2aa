//! A walk of the source that changes nothing. It runs only when a decision needs to know the whole tree.

use super::state::{ENTRIES_AT_ONCE, Engine, Item};
use crate::Result;
use crate::error::{About, CliError};
use crate::transfer::sync::tree::{Detail, InodeOf, Tree};
use futures::{StreamExt, TryStreamExt, stream};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Fails unless every directory can be listed and searched.
    CheckListing,
    /// Notes the current copies of files with hard links. Skips the directories that the target lacks.
    FindEarlierCopies,
}

/// A directory on the way down.
struct Level<S: Tree, T: Tree> {
    dir: Item<S>,
    copy: Option<InodeOf<T>>,
    listing: S::Listing,
    /// Those of the current batch that are still to be visited.
    subdirectories: Vec<Vec<u8>>,
}

impl<S: Tree, T: Tree> Engine<S, T> {
    /// Whether `--delete` applies. The first call lists the whole source.
    pub(super) async fn may_delete(&self) -> bool {
        let check = async || {
            let surveyed = self.survey(Purpose::CheckListing).await;
            let cause = match &surveyed {
                Err(CliError::Failed(cause)) => cause,
                Err(_) => return false,
                Ok(()) if self.listing_has_failed.get() => "a source cannot be listed",
                Ok(()) => return true,
            };
            self.report.progress.record(Err(CliError::failed("nothing is deleted", cause)));
            false
        };
        self.options.delete
            && *self.source_is_listable.get_or_init(check).await
            && !self.listing_has_failed.get()
    }

    pub(super) async fn survey(&self, purpose: Purpose) -> Result {
        for root in self.roots.iter().filter(|root| root.inode.is_dir()) {
            Box::pin(self.survey_tree(root.clone(), purpose)).await?;
        }
        Ok(())
    }

    async fn survey_tree(&self, root: Item<S>, purpose: Purpose) -> Result {
        let mut levels = Vec::from_iter(self.descend(root, purpose).await?);
        while let Some(level) = levels.last_mut() {
            if let Some(name) = level.subdirectories.pop() {
                let child = self.source_entry(&level.dir, &name, Detail::Basic).await?;
                if let Some(child) = child.filter(|child| child.inode.is_dir()) {
                    levels.extend(self.descend(child, purpose).await?);
                }
                continue;
            }

            let Some(names) = self.source.next_names(&mut level.listing).await.about(&level.dir.origin)?
            else {
                levels.pop();
                continue;
            };
            let visits = stream::iter(names).map(|name| self.survey_entry(level, name));
            let found: Vec<_> = visits.buffer_unordered(ENTRIES_AT_ONCE).try_collect().await?;
            level.subdirectories = found.into_iter().flatten().collect();
        }
        Ok(())
    }

    async fn descend(&self, dir: Item<S>, purpose: Purpose) -> Result<Option<Level<S, T>>> {
        let mut copy = None;
        if purpose == Purpose::FindEarlierCopies {
            copy = self.target_at(&dir.path).await?.filter(InodeOf::<T>::is_dir);
            if copy.is_none() {
                return Ok(None);
            }
        }

        let listing = self.source.list(&dir.inode.handle).await.about(&dir.origin)?;
        Ok(Some(Level { dir, copy, listing, subdirectories: Vec::new() }))
    }

    /// Returns the name if it is a directory's.
    async fn survey_entry(&self, level: &Level<S, T>, name: Vec<u8>) -> Result<Option<Vec<u8>>> {
        let Some(item) = self.source_entry(&level.dir, &name, Detail::Basic).await? else { return Ok(None) };
        if let Some(dir) = level.copy.as_ref().filter(|_| item.inode.has_other_names()) {
            let old =
                self.target.lookup(&dir.handle, &name, Detail::Basic).await.about(self.shown(&item.path))?;
            if old.is_some_and(|old| old.has_contents_of(&item.inode)) {
                self.links.note_earlier_copy(item.inode.id, &item.path)?;
            }
        }
        Ok(item.inode.is_dir().then_some(name))
    }
}
