//! I22: once background work is done, no chunk is longer than twice the bytes that slices refer to. The check
//! compares the disks with the slices, and uses none of the masters' counters.

use crate::chunks;
use crate::disk::SimDisk;
use crate::mishaps::Outcome;
use dfs_master::state::{self, Kv, keys};
use dfs_proto::ChunkId;
use dfs_proto::v1::SliceRow;
use prost::Message;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

const FACTOR: u64 = 2;

fn union_length(mut ranges: Vec<Range<u64>>) -> u64 {
    ranges.sort_by_key(|range| range.start);

    let mut end = 0;
    let mut length = 0;
    for range in ranges {
        length += range.end.saturating_sub(range.start.max(end));
        end = end.max(range.end);
    }
    length
}

/// By chunk, the bytes that files, the trash, versions and snapshots refer to.
pub fn referenced(kv: &dyn Kv) -> Outcome<BTreeMap<u64, u64>> {
    let mut ranges = BTreeMap::<u64, Vec<Range<u64>>>::new();
    let (from, to) = keys::table(keys::tag::SLICE);
    kv.scan(&from, &to, &mut |_, value| {
        let slice = SliceRow::decode(value).expect("the table holds slices");
        ranges.entry(slice.chunk).or_default().push(slice.used_range());
        ControlFlow::Continue(())
    })?;
    Ok(ranges.into_iter().map(|(chunk, ranges)| (chunk, union_length(ranges))).collect())
}

/// It allows nothing for open chunks or backup holds, so both must have ended.
pub fn check(kv: &dyn Kv, disks: &[(String, SimDisk)]) -> Outcome<()> {
    let referenced = referenced(kv)?;
    for (id, replicas) in chunks::on_disks(disks) {
        let row = state::chunk_state(kv, id)?.unwrap_or_default();
        let coded = state::chunk_state(kv, ChunkId(row.fragment_of))?;
        let chunk = coded.as_ref().unwrap_or(&row);
        let used = referenced.get(&chunk.chunk).copied().unwrap_or(0);

        let allowed = if coded.is_some() {
            chunk.form().fragment_len(FACTOR * used)
        } else {
            FACTOR * used * u64::from(row.wanted_replicas)
        };
        let stored: u64 = replicas.values().map(|replica| replica.length).sum();
        if stored > allowed {
            return Err(format!("I22: chunk {id} takes {stored} bytes for {used} in use: {chunk:?}").into());
        }
    }
    Ok(())
}

#[test]
fn shared_bytes_count_once() {
    assert_eq!(union_length(vec![20..30, 0..10, 2..4, 8..12, 20..30]), 22);
}
