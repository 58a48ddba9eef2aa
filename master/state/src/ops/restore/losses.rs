//! What the trash has lost below each directory, from level 8.
//!
//! Names that are removed one by one have no tally. So when the leader purges an entry, each directory above
//! it remembers the newest such entry, and a restore compares that with the removal that it undoes. A live
//! directory has the record in its row, and a removed one in its trash entry.

use crate::context::ApplyContext;
use crate::history::keys::trash;
use crate::kv::Tx;
use crate::usage;
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{Timestamp, TrashLoss, TrashRow};
use dfs_proto::{FeatureLevel, InodeNo};
use std::collections::BTreeMap;
use std::io;

/// Keeps the newest loss of a removed file, and that of a replaced one.
fn merge(losses: &mut Vec<TrashLoss>, new: TrashLoss) {
    match losses.iter_mut().find(|known| known.is_replaced == new.is_replaced) {
        Some(known) if known.deleted_ms <= new.deleted_ms => *known = new,
        Some(_) => {}
        None => losses.push(new),
    }
}

/// The losses of one purge, by directory.
#[derive(Default)]
pub(crate) struct Losses(BTreeMap<u64, Vec<TrashLoss>>);

impl Losses {
    pub fn add(&mut self, purged: &TrashRow) {
        let removal = purged.removal.unwrap_or_default();
        if removal.cause() == Cause::Committed {
            return;
        }

        let loss = TrashLoss {
            deleted_ms: purged.deleted.map_or(0, Timestamp::millis),
            removal: removal.id,
            is_replaced: removal.cause() == Cause::Replaced,
        };
        for dir in &purged.ancestors {
            merge(self.0.entry(*dir).or_default(), loss);
        }
    }

    pub fn record(self, s: &mut ApplyContext<'_>) -> io::Result<()> {
        if s.level() < FeatureLevel::V8 {
            return Ok(());
        }

        for (dir, losses) in self.0 {
            let Some(dir) = s.tx.find_inode(InodeNo(dir))? else { continue };
            let add_to = |known: &mut Vec<TrashLoss>| losses.iter().for_each(|loss| merge(known, *loss));

            if dir.attr.nlink > 0 {
                add_to(&mut s.directories.get_mut(&s.tx, dir.ino())?.losses);
            } else if let Some(key) = dir.trash_key
                && let Some(mut entry) = s.tx.row::<TrashRow>(&trash(key))?
            {
                add_to(&mut entry.losses);
                s.tx.put_row(trash(key), &entry);
            }
        }
        Ok(())
    }
}

/// The record of a live or removed directory.
pub(crate) fn below(tx: &Tx<'_>, dir: InodeNo) -> io::Result<Vec<TrashLoss>> {
    let Some(inode) = tx.find_inode(dir)? else { return Ok(Vec::new()) };
    if inode.attr.nlink > 0 {
        return Ok(usage::row(tx, dir)?.losses);
    }

    let Some(key) = inode.trash_key else { return Ok(Vec::new()) };
    Ok(tx.row::<TrashRow>(&trash(key))?.unwrap_or_default().losses)
}
