//! Reading the audit log and the alerts. All errors are the store's.

use super::{ALERTS_KEY, key};
use crate::state::cluster_row;
use crate::state::kv::{Kv, Tx, at_one_moment};
use crate::state::rows::{decode, number};
use bytes::Bytes;
use dfs_proto::v1::{AlertsRow, AuditBlock, AuditPage, AuditState};
use std::io;

/// The blocks of a page. No command is applied while it is read.
const PAGE: usize = 64;

pub fn alerts(kv: &dyn Kv) -> io::Result<AlertsRow> {
    Ok(Tx::new(kv).row(&ALERTS_KEY)?.unwrap_or_default())
}

pub fn state(kv: &dyn Kv) -> io::Result<AuditState> {
    Ok(cluster_row(kv)?.and_then(|cluster| cluster.audit).unwrap_or_default())
}

/// The blocks that begin at record `from` or later.
pub fn page(kv: &dyn Kv, from: u64) -> io::Result<AuditPage> {
    at_one_moment(kv, |kv| {
        let state = state(kv)?;
        let range = (key(from.max(state.first)), key(state.next));
        let limit = if from < state.next { PAGE + 1 } else { 0 };
        let rows = Tx::new(kv)
            .collect(&range, limit, |key, value| Ok((number(key, 0)?, Bytes::copy_from_slice(value))))?;
        let next = rows.get(PAGE).map_or(state.next, |(first, _)| *first);

        Ok(AuditPage {
            blocks: rows.into_iter().take(PAGE).map(|(_, block)| block).collect(),
            state: Some(state),
            next,
            ..AuditPage::default()
        })
    })
}

/// The first record of the block that has this one.
pub fn block_of(kv: &dyn Kv, record: u64) -> io::Result<u64> {
    let found = Tx::new(kv).last(&key(state(kv)?.first), &key(record.saturating_add(1)))?;
    found.map_or(Ok(record), |(key, _)| number(&key, 0))
}

/// A number that separates the blocks written before a time from the others, which begin at it or later.
pub fn seek(kv: &dyn Kv, time_ms: u64) -> io::Result<u64> {
    let tx = Tx::new(kv);
    let AuditState { first: mut low, next: mut high, .. } = state(kv)?;
    // The retention job usually needs only the oldest block.
    let mut middle = low;
    while low < high {
        let time_of = |key: &[u8], value: &[u8]| {
            Ok(decode::<AuditBlock>(key, value).map_or(u64::MAX, |block| block.time_ms))
        };
        match tx.collect(&(key(middle), key(high)), 1, time_of)?.pop() {
            Some(written_ms) if written_ms < time_ms => low = middle + 1,
            _ => high = middle,
        }
        middle = low.midpoint(high);
    }

    Ok(low)
}
