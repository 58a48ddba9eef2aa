//! Finds the inodes of a snapshot as they are now, or were last, wherever they have moved.

use super::diff::is_same_inode;
use super::model::Model;
use super::{History, RestoreOptions};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub(super) struct Originals {
    /// The upper half of the live numbers, by that of the snapshot's. Empty: the restore needs no originals.
    blocks: BTreeMap<u64, u64>,
    /// What the restore itself has removed, by inode number. The trash may not have it.
    removed: BTreeMap<u64, Model>,
}

impl Originals {
    /// Those of the snapshot of `source`. A copy takes the place of none.
    pub async fn new(history: History<'_>, source: &Attr, options: RestoreOptions) -> FsResult<Self> {
        let ino = InodeNo(source.ino);
        if options.reopen || options.is_copy || !matches!(ino.class(), InodeClass::Snapshot(_)) {
            return Ok(Self::default());
        }

        let blocks = history.client.snapshot_blocks(history.cred, ino).await?.into_iter().collect();
        Ok(Self { blocks, ..Self::default() })
    }

    /// Call it before a removal that may bypass the trash.
    pub async fn remember(&mut self, history: History<'_>, live: &Attr) -> FsResult<()> {
        if !self.blocks.is_empty() {
            self.removed.insert(live.ino, history.access_model(live).await?);
        }
        Ok(())
    }

    /// None: it has left the trash, or is out of the user's reach.
    pub async fn find(&self, history: History<'_>, source: &Attr) -> FsResult<Option<Model>> {
        let Some(block) = self.blocks.get(&(source.ino >> 32)) else { return Ok(None) };
        let ino = InodeNo(block << 32 | source.ino & u64::from(u32::MAX));
        if let Some(removed) = self.removed.get(&ino.get()) {
            return Ok(Some(removed.clone()));
        }

        for shown in [ino, InodeClass::Trash(ino).number()] {
            let read = async { history.access_model(&history.client.getattr(shown).await?).await };
            match read.await {
                Ok(found) if is_same_inode(source, &found.attr) => return Ok(Some(found)),
                Err(error) if !is_out_of_reach(error.code) => return Err(error),
                _ => {}
            }
        }
        Ok(None)
    }
}

fn is_out_of_reach(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::ErrorStale | ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess)
}
