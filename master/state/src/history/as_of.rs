//! Point-in-time reads: merges live rows and history rows into what one snapshot sees.
//!
//! The result is exact for the inodes that the snapshot contains. For others it is some later state.

use super::keys::{history, history_in, split_history};
use super::views::Views;
use crate::keys;
use crate::kv::{Each, Over, Tx, Values, WriteSet};
use crate::rows::{corrupt, decode, number};
use dfs_proto::v1::HistoryRow;
use dfs_proto::v1::history_row::Old;
use dfs_proto::{ByteOffset, InodeNo};
use std::io;
use std::ops::ControlFlow;

/// An id above those of all snapshots, which therefore sees the live rows.
pub const NOW: u64 = u64::MAX;
/// The most history rows that a scan reads at a time.
const PAGE_MAX: usize = 256;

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
        self.value(key, row)
    }

    fn value(self, key: &[u8], row: HistoryRow) -> io::Result<Option<Vec<u8>>> {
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
        self.merge(Values::Needed, from, to, each)
    }

    pub(super) fn merge(self, values: Values, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        let mut from = from.to_vec();
        let mut limit = 1;
        loop {
            let page = self.tx.collect(&history_in(&from, to), limit, |key, value| {
                Ok((key.to_vec(), decode(key, value)?))
            })?;

            // The page may end among the history rows of its last key.
            let last = page
                .get(limit - 1)
                .map(|(key, _)| split_history(key).map(|(key, _)| key.to_vec()))
                .transpose()?;

            let mut old = WriteSet::new();
            for (key, row) in page {
                let (key, id) = split_history(&key)?;
                if id >= self.id && !old.contains_key(key) {
                    old.insert(key.into(), self.value(key, row)?);
                }
            }

            if let Some(last) = &last {
                old.insert(last[..].into(), self.get(last)?);
            }

            let next = last.map(|last| [&last[..], &[1]].concat());
            let mut flow = ControlFlow::Continue(());
            Over { layers: &[&old], base: &Views(self.tx) }.merge(
                values,
                &from,
                next.as_deref().unwrap_or(to),
                &mut |key, value| {
                    flow = each(key, value);
                    flow
                },
            )?;

            let Some(next) = next.filter(|_| flow.is_continue()) else { return Ok(()) };
            from = next;
            limit = (2 * limit).min(PAGE_MAX);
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
