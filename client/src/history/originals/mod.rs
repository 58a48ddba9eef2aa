//! Finds the inodes of a snapshot as they are now, or were last, wherever they have moved.

mod survivors;

pub(super) use survivors::Survivors;

use super::diff::is_same_inode;
use super::exposure::{Guards, Permissions};
use super::model::Model;
use super::{History, RestoreOptions};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, ErrorCode, TreeQuery};
use dfs_proto::{FsResult, InodeNo};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Default)]
pub(super) struct Originals {
    /// The upper half of the live numbers, by that of the snapshot's. Empty: the restore needs no originals.
    blocks: BTreeMap<u64, u64>,
    /// What has moved behind closed directories stays closed.
    keeps_closed: bool,
    /// What the restore itself has removed, and from where, by inode number. The trash may not have it.
    removed: BTreeMap<u64, (Model, Guards)>,
    /// The directories above originals that have been read. None: it is gone.
    directories: Arc<Mutex<BTreeMap<InodeNo, Option<Permissions>>>>,
}

impl Originals {
    /// Those of the snapshot of `source`. A copy takes the place of none.
    pub async fn new(history: History<'_>, source: &Attr, options: RestoreOptions) -> FsResult<Self> {
        let ino = InodeNo(source.ino);
        if options.is_copy || !matches!(ino.class(), InodeClass::Snapshot(_)) {
            return Ok(Self::default());
        }

        let blocks = history.client.snapshot_blocks(history.cred, ino).await?.into_iter().collect();
        Ok(Self { blocks, keeps_closed: !options.reopen, ..Self::default() })
    }

    /// Call it before a removal that may bypass the trash.
    pub async fn remember(&mut self, history: History<'_>, live: &Attr, guards: &Guards) -> FsResult<()> {
        if self.keeps_closed {
            self.removed.insert(live.ino, (history.access_model(live).await?, guards.clone()));
        }
        Ok(())
    }

    fn live_number(&self, source: &Attr) -> Option<InodeNo> {
        if let InodeClass::Trash(ino) = InodeNo(source.ino).class() {
            return Some(ino);
        }

        let block = self.blocks.get(&(source.ino >> 32))?;
        Some(InodeNo(block << 32 | source.ino & u64::from(u32::MAX)))
    }

    /// None: it has left the trash, or is out of the user's reach.
    pub async fn find(&self, history: History<'_>, source: &Attr) -> FsResult<Option<Model>> {
        let Some(ino) = self.live_number(source) else { return Ok(None) };
        Ok(self.read(history, ino).await?.filter(|found| is_same_inode(source, &found.attr)))
    }

    async fn read(&self, history: History<'_>, ino: InodeNo) -> FsResult<Option<Model>> {
        if let Some((removed, _)) = self.removed.get(&ino.get()) {
            return Ok(Some(removed.clone()));
        }

        for shown in [ino, InodeClass::Trash(ino).number()] {
            let read = async { history.access_model(&history.client.getattr(shown).await?).await };
            match read.await {
                Err(error) if is_out_of_reach(error.code) => {}
                found => return found.map(Some),
            }
        }
        Ok(None)
    }

    /// What guards each name of an original. Empty: it has left the trash, or may be opened.
    pub async fn places(&self, history: History<'_>, source: &Attr) -> FsResult<Vec<Guards>> {
        if !self.keeps_closed {
            return Ok(Vec::new());
        }

        let Some(ino) = self.live_number(source) else { return Ok(Vec::new()) };
        if let Some((_, guards)) = self.removed.get(&ino.get()) {
            return Ok(vec![guards.clone()]);
        }

        let query = TreeQuery { ino: InodeNo::ROOT.get(), source: source.ino, ..TreeQuery::default() };
        let report = history.ask(Topic::Places, query).await?.unwrap_or_default();
        if report.is_out_of_reach {
            return Ok(vec![Guards::closed()]);
        }

        let mut places = Vec::new();
        for place in report.places {
            places.push(self.guards_of(history, &place.ancestors).await?);
        }
        Ok(places)
    }

    /// What guards the names in a live directory. As for [`Self::places`], the session's root does not count.
    pub async fn guards_in(&self, history: History<'_>, dir: InodeNo) -> FsResult<Guards> {
        if self.blocks.is_empty() {
            return Ok(Guards::default());
        }

        let directories = path_to(history, dir).await?;
        self.guards_of(history, &directories).await
    }

    async fn guards_of(&self, history: History<'_>, directories: &[u64]) -> FsResult<Guards> {
        let mut guards = Guards::default();
        for dir in directories {
            if let Some(permissions) = self.permissions(history, InodeNo(*dir)).await? {
                guards = guards.with(permissions);
            }
        }
        Ok(guards)
    }

    async fn permissions(&self, history: History<'_>, dir: InodeNo) -> FsResult<Option<Permissions>> {
        let known = self.directories.lock().get(&dir).cloned();
        if let Some(known) = known {
            return Ok(known);
        }

        let found = self.read(history, dir).await?.as_ref().map(Model::permissions);
        self.directories.lock().insert(dir, found.clone());
        Ok(found)
    }
}

/// The directories above those names of a live inode that the user can get to, without the session's root. The
/// masters report only the first few places.
async fn ancestors_of_names(history: History<'_>, ino: InodeNo) -> FsResult<Vec<Vec<u64>>> {
    let query = TreeQuery { ino: ino.get(), ..TreeQuery::default() };
    let report = history.ask(Topic::Places, query).await?.unwrap_or_default();
    Ok(report.places.into_iter().map(|place| place.ancestors).collect())
}

/// A live directory and those above it, without the session's root.
async fn path_to(history: History<'_>, dir: InodeNo) -> FsResult<Vec<u64>> {
    if dir == InodeNo::ROOT {
        return Ok(Vec::new());
    }

    let mut directories = ancestors_of_names(history, dir).await?.pop().unwrap_or_default();
    directories.push(dir.get());
    Ok(directories)
}

fn is_out_of_reach(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::ErrorStale | ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess)
}
