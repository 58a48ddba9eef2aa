//! Release: hands each history row of a deleted snapshot to the next older snapshot that sees it, or frees
//! it.

use super::preserve;
use crate::context::ApplyContext;
use crate::history::coverage;
use crate::history::keys::{history, history_by_id, owner_of, release, split_history};
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx};
use crate::ops::data::{replication_factor, slices};
use crate::rows::{OpResult, number};
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{ExtentRow, HistoryRow, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;

/// The rows that one command releases.
const PAGE: usize = if cfg!(test) { 3 } else { 256 };
/// An extent with more users than this counts as shared.
const USERS_MAX: usize = 64;

fn first_pending(tx: &Tx<'_>) -> io::Result<Option<u64>> {
    Ok(tx.collect(&keys::table(tag::RELEASE), 1, |key, _| number(key, 0))?.pop())
}

/// Whether a deleted snapshot waits for its release.
///
/// # Errors
/// The store's.
pub fn is_pending(kv: &dyn Kv) -> io::Result<bool> {
    Ok(first_pending(&Tx::new(kv))?.is_some())
}

pub(crate) fn step(s: &mut ApplyContext<'_>) -> OpResult<()> {
    let mut budget = PAGE;
    while budget > 0
        && let Some(id) = first_pending(&s.tx)?
    {
        // The position saves each step from skipping the rows that earlier steps have deleted.
        let from = s.tx.get(&release(id))?.unwrap_or_default();
        let range = (history_by_id(id, &from), history_by_id(id + 1, &[]));
        let page =
            s.tx.collect(&range, budget, |key, _| Ok(keys::tail(key, 1).unwrap_or_default().to_vec()))?;

        let mut heirs = Heirs::of(id);
        for key in &page {
            let row: Option<HistoryRow> = s.tx.row(&history(key, id))?;
            match (row, heirs.find(&s.tx, key)?) {
                (Some(row), Some(heir)) => preserve::put_row(&mut s.tx, key, heir, &row),
                (Some(HistoryRow { old: Some(Old::Holder(holder)) }), None) => {
                    free_slice(s, InodeNo(holder), ByteOffset(number(key, 1)?))?;
                }
                _ => {}
            }
            preserve::delete_row(&mut s.tx, key, id);
        }

        match page.get(budget - 1) {
            Some(last) => s.tx.put(release(id), last.clone()),
            None => s.tx.delete(release(id)),
        }
        budget -= page.len().max(1);
    }

    Ok(())
}

fn free_slice(s: &mut ApplyContext<'_>, ino: InodeNo, at: ByteOffset) -> OpResult<()> {
    let key = keys::slice(ino, at);
    let (Some(mut holder), Some(slice)) = (s.tx.find_inode(ino)?, s.tx.row::<SliceRow>(&key)?) else {
        return Ok(());
    };

    s.tx.delete(key);
    slices::remove_user(s, &slice, ino, at)?;
    holder.set_mapped(ByteLen(holder.mapped.get().saturating_sub(slice.length)));
    if holder.mapped.get() > 0 {
        s.tx.put_inode(&holder);
        return Ok(());
    }

    s.tx.delete(keys::inode(ino));
    s.cluster.files = s.cluster.files.saturating_sub(1);
    s.tree().retained_inodes = s.tree().retained_inodes.saturating_sub(1);
    replication_factor::forget(s, ino)
}

/// Finds the older snapshots that share the history rows of one snapshot.
pub(crate) struct Heirs {
    id: u64,
    /// The newest older snapshot that contains each inode.
    older: BTreeMap<InodeNo, Option<u64>>,
}

impl Heirs {
    pub const fn of(id: u64) -> Self {
        Self { id, older: BTreeMap::new() }
    }

    /// The newest older snapshot that reads this snapshot's history row of `key`.
    fn find(&mut self, tx: &Tx<'_>, key: &[u8]) -> io::Result<Option<u64>> {
        let Some(owner) = owner_of(key) else { return Ok(None) };
        let older =
            self.older.get(&owner).copied().map_or_else(|| coverage::newest(tx, owner, 0..self.id), Ok)?;
        self.older.insert(owner, older);
        let Some(older) = older else { return Ok(None) };

        let between = tx.collect(&(history(key, older), history(key, self.id)), 1, |key, _| {
            split_history(key).map(drop)
        })?;
        Ok(between.is_empty().then_some(older))
    }

    fn holder(&self, tx: &Tx<'_>, key: &[u8]) -> io::Result<Option<u64>> {
        let row = tx.row::<HistoryRow>(&history(key, self.id))?;
        Ok(if let Some(HistoryRow { old: Some(Old::Holder(holder)) }) = row { Some(holder) } else { None })
    }

    /// The bytes that deleting the snapshot frees through its history row of the slice `key`. An extent
    /// counts at its first user.
    pub fn exclusive_bytes(&mut self, tx: &Tx<'_>, key: &[u8]) -> io::Result<u64> {
        let holder = self.holder(tx, key)?;
        let at = number(key, 1)?;
        let Some(holder) = holder else { return Ok(0) };

        let slice: SliceRow = tx.row(&keys::slice(InodeNo(holder), ByteOffset(at)))?.unwrap_or_default();
        let chunk = ChunkId(slice.chunk);
        let offset = ByteOffset(slice.extent);
        let extent: ExtentRow = tx.row(&keys::extent(chunk, offset))?.unwrap_or_default();

        let mut users = Vec::from_iter(extent.has_first.then_some((extent.first_ino, extent.first_offset)));
        users.extend(tx.collect(&keys::users(chunk, offset), USERS_MAX + 1, |key, _| {
            Ok((number(key, 2)?, number(key, 3)?))
        })?);

        if users.len() > USERS_MAX || users.first() != Some(&(holder, at)) {
            return Ok(0);
        }

        for (user, at) in users {
            let file = tx.find_inode(InodeNo(user))?.map_or(0, |holder| holder.attr.parent);
            let key = keys::slice(InodeNo(file), ByteOffset(at));
            if self.holder(tx, &key)? != Some(user) || self.find(tx, &key)?.is_some() {
                return Ok(0);
            }
        }
        Ok(extent.live())
    }
}
