//! Hard links. Each inode of the source has one inode in the target, and no two have the same.
//!
//! The first name that a run meets chooses that inode: an earlier copy if one is current and unclaimed, or
//! else a new one. Further names are linked to it. This also follows links that were split or joined.

use super::entry::Draft;
use super::state::{Engine, Item, TargetDir, name_of};
use super::survey::Purpose;
use crate::Result;
use crate::error::About;
use crate::json::{NotKept, TransferAction};
use crate::transfer::sync::tree::{InodeId, InodeOf, Tree};

/// Stands for a copy that a dry run has not created.
const NO_INODE: InodeId = [u64::MAX; 2];

impl<S: Tree, T: Tree> Engine<S, T> {
    pub(super) async fn sync_linked(
        &self,
        item: &Item<S>,
        dir: &TargetDir<T>,
        old: Option<&InodeOf<T>>,
    ) -> Result {
        let source = item.inode.id;
        let _turn = self.links.take_turn(source).await;

        let mut copy = self.links.copy_of(source)?;
        if copy.is_none() && self.options.update {
            if let Some(old) = old
                && self.keep_if_current(item, old).await?
            {
                return self.links.note_copy(source, old.id, &item.path);
            }
            copy = self.adopt_earlier_copy(item).await?;
        }

        if let Some((id, path)) = copy {
            if old.is_some_and(|old| old.id == id) {
                // An adopted name has been counted already.
                if path != item.path {
                    self.report.unchanged();
                }
                return Ok(());
            }
            if self.link(item, dir, old, id, &path).await? {
                self.changed(TransferAction::Link, &item.path);
                return Ok(());
            }
        }

        let created = self.copy(item, dir, old).await?;
        self.links.note_copy(source, created.unwrap_or(NO_INODE), &item.path)
    }

    /// A new name of an old file needs no data, even if the run meets it before the old names.
    async fn adopt_earlier_copy(&self, item: &Item<S>) -> Result<Option<(InodeId, Vec<u8>)>> {
        let survey = async || {
            if let Err(error) = self.survey(Purpose::FindEarlierCopies).await {
                tracing::debug!(?error, "some files with hard links may be copied again");
            }
        };
        self.links.surveyed.get_or_init(survey).await;

        let Some(path) = self.links.earlier_copy(item.inode.id)? else { return Ok(None) };
        let Some(earlier) = self.target_at(&path).await? else { return Ok(None) };
        let other_name = Item { path, ..item.clone() };
        if !self.keep_if_current(&other_name, &earlier).await? {
            return Ok(None);
        }

        self.links.note_copy(item.inode.id, earlier.id, &other_name.path)?;
        Ok(Some((earlier.id, other_name.path)))
    }

    /// Gives the inode `id`, which is at `path`, the item's name. False: the item needs a copy of its own.
    async fn link(
        &self,
        item: &Item<S>,
        dir: &TargetDir<T>,
        old: Option<&InodeOf<T>>,
        id: InodeId,
        path: &[u8],
    ) -> Result<bool> {
        if let Some(old) = old {
            self.check_replaceable(old, &item.path).await?;
        }

        let Some(dir) = self.writable(dir).await? else { return Ok(true) };
        let Some(copy) = self.target_at(path).await?.filter(|copy| copy.id == id) else { return Ok(false) };
        // The source may have changed since, or given the inode number to another file.
        if !self.report.rounds_times() && !copy.has_contents_of(&item.inode) {
            return Ok(false);
        }

        let name = name_of(&item.path);
        let link = async {
            if old.is_none() {
                return self.target.link(&copy.handle, dir, name).await;
            }

            let draft = Draft::new(dir, &item.path, old);
            self.target.link(&copy.handle, dir, &draft.name).await?;
            let renamed = self.target.rename(dir, &draft.name, name).await;
            if renamed.is_err() {
                self.discard(&draft).await;
            }
            renamed
        };

        let involved: Vec<_> = old.into_iter().chain([&copy]).collect();
        match self.unprotected(&involved, link).await {
            Err(error) if error.is_refusal() => {
                self.report.refused(NotKept::HardLinks, error, &self.shown(&item.path));
                Ok(false)
            }
            linked => linked.about(self.shown(&item.path)).map(|()| true),
        }
    }
}
