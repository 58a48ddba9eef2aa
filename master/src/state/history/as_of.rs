//! Point-in-time reads: merges live rows and history rows into what one snapshot sees.
//!
//! The result is exact for the inodes that the snapshot contains. For others it is some later state.

use super::keys::{history, history_in, split_history};
use crate::state::keys;
use crate::state::kv::{Each, Tx};
use crate::state::rows::{corrupt, decode, number};
use dfs_proto::v1::HistoryRow;
use dfs_proto::v1::history_row::Old;
use dfs_proto::{ByteOffset, InodeNo};
use std::io;
use std::ops::ControlFlow;

/// An id above those of all snapshots, which therefore sees the live rows.
pub const NOW: u64 = u64::MAX;

/// The state as the snapshot `id` sees it.
#[derive(Clone, Copy)]
pub struct AsOf<'t> {
    pub tx: &'t Tx<'t>,
    pub id: u64,
}

impl AsOf<'_> {
    /// The history row that the snapshot reads in place of `key`, and its id.
    pub fn history_row(self, key: &[u8]) -> io::Result<Option<(u64, HistoryRow)>> {
        let range = (history(key, self.id), history(key, NOW));
        Ok(self.tx.collect(&range, 1, |key, value| Ok((split_history(key)?.1, decode(key, value)?)))?.pop())
    }

    pub fn get(self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let Some((_, row)) = self.history_row(key)? else { return self.tx.get(key) };
        match row.old {
            None => Ok(None),
            Some(Old::Value(value)) => Ok(Some(value.into())),
            Some(Old::Holder(holder)) => {
                let held = keys::slice(InodeNo(holder), ByteOffset(number(key, 1)?));
                self.tx.get(&held)?.ok_or_else(|| corrupt(&held, "a snapshot's slice is missing")).map(Some)
            }
        }
    }

    pub fn scan(self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        let mut from = from.to_vec();
        loop {
            let changed = self
                .tx
                .collect(&history_in(&from, to), 1, |key, _| Ok(split_history(key)?.0.to_vec()))?
                .pop();
            let mut flow = ControlFlow::Continue(());
            self.tx.scan(&from, changed.as_deref().unwrap_or(to), &mut |key, value| {
                flow = each(key, value);
                flow
            })?;
            let Some(key) = changed.filter(|_| flow.is_continue()) else { return Ok(()) };
            if key >= from && self.get(&key)?.is_some_and(|value| each(&key, &value).is_break()) {
                return Ok(());
            }
            from = [&key[..], &[1]].concat();
        }
    }

    pub fn last(self, from: &[u8], to: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let mut to = to.to_vec();
        loop {
            let (first, end) = history_in(from, &to);
            let Some((changed, _)) = self.tx.last(&first, &end)? else { return self.tx.last(from, &to) };
            let changed = split_history(&changed)?.0;
            if let Some(unchanged) = self.tx.last(&keys::successor(changed), &to)? {
                return Ok(Some(unchanged));
            }
            if let Some(value) = self.get(changed)? {
                return Ok(Some((changed.to_vec(), value)));
            }
            to = changed.to_vec();
        }
    }
}
