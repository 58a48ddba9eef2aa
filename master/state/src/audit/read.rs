//! Reading the audit log and the alerts. All errors are the store's.

use super::{ALERTS_KEY, key};
use crate::cluster_row;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{decode, number};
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

/// The block that has this record. None: it has expired.
pub(super) fn block_with(kv: &dyn Kv, record: u64) -> io::Result<Option<AuditBlock>> {
    Tx::new(kv).row(&key(block_of(kv, record)?))
}

/// A number that separates the blocks written before a time from the others, which begin at it or later.
pub fn seek(kv: &dyn Kv, time_ms: u64) -> io::Result<u64> {
    let tx = Tx::new(kv);
    let cluster = cluster_row(kv)?.unwrap_or_default();
    let now_ms = cluster.now.unwrap_or_default().millis();
    let AuditState { mut first, next, .. } = cluster.audit.unwrap_or_default();

    // Times rise only between two rewinds. Those that are still in the future count as the rewind's.
    for rewind in cluster.time.unwrap_or_default().rewinds {
        let is_all_earlier = now_ms < rewind.from_ms && rewind.to_ms < time_ms;
        if !is_all_earlier {
            let found = bisect(&tx, first, rewind.next_record, time_ms)?;
            if found < rewind.next_record {
                return Ok(found);
            }
        }
        first = first.max(rewind.next_record);
    }
    bisect(&tx, first, next, time_ms)
}

/// The first record that was written at or after a time, or else the end of the log.
pub(super) fn first_since(kv: &dyn Kv, time_ms: u64) -> io::Result<u64> {
    // This number may lie inside the last earlier block.
    let from = seek(kv, time_ms)?;
    let end = state(kv)?.next;
    if from >= end {
        return Ok(end);
    }

    let found = Tx::new(kv).collect(&(key(from), key(end)), 1, |key, _| number(key, 0))?.pop();
    Ok(found.unwrap_or(end))
}

fn bisect(tx: &Tx<'_>, mut low: u64, mut high: u64, time_ms: u64) -> io::Result<u64> {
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
