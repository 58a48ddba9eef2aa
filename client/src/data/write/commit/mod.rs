//! Commit construction: turns an inode's synced records into the slices of one commit. No I/O.

pub(super) mod prepared;

use super::inode::Record;
use dfs_proto::ChunkId;
use dfs_proto::encryption::{UNIT, stored_len};
use dfs_proto::limits::COMMIT_SLICES_MAX;
use dfs_proto::v1::{CommitSlice, Envelope};
use std::collections::BTreeMap;

/// Limit on records per commit. An overlap can split a record into two slices, so this many always fit.
pub(super) const COMMIT_RECORDS: usize = COMMIT_SLICES_MAX / 2;
/// Encrypted records up to this length have their own envelope, so that the read cache can take them.
pub(super) const KEEP_MAX: usize = 128 << 10;

/// A piece of a record that a commit will make visible.
#[derive(Clone, Copy)]
struct Part {
    length: u64,
    chunk: u64,
    chunk_offset: u64,
    epoch: u32,
    record_end: u64,
    envelope: Option<Envelope>,
}

impl Part {
    /// Leaves out the first bytes.
    fn skip(mut self, bytes: u64) -> Self {
        self.chunk_offset += bytes;
        self.length -= bytes;
        self
    }
}

/// Builds the slices for records given oldest first. Where two overlap, the later one wins. Pieces that are
/// adjacent in both file and chunk are merged. The slices are disjoint and in file order.
#[cfg(test)]
fn slices(records: &[Record]) -> Vec<CommitSlice> {
    slices_in(records, |_| false)
}

/// Whether an encrypted record continues the envelope of the one before. A record that goes into the read
/// cache never does: the cache addresses it by its own chunk offset.
fn continues_envelope(before: &Record, record: &Record) -> bool {
    before.len().is_multiple_of(UNIT)
        && record.bytes.len() > KEEP_MAX
        && before.file_end() == record.offset
        && (before.chunk, before.chunk_offset + stored_len(before.len()))
            == (record.chunk, record.chunk_offset)
}

/// As `slices`, for chunks that may be encrypted.
pub(super) fn slices_in(records: &[Record], is_encrypted: impl Fn(ChunkId) -> bool) -> Vec<CommitSlice> {
    let mut parts: BTreeMap<u64, Part> = BTreeMap::new();
    for group in
        records.chunk_by(|before, record| is_encrypted(record.chunk) && continues_envelope(before, record))
    {
        let record = &group[0];
        let last = &group[group.len() - 1];
        let from = record.offset;
        let to = last.file_end();
        clear(&mut parts, from, to);

        parts.insert(
            from,
            Part {
                length: to - from,
                chunk: record.chunk.get(),
                chunk_offset: record.chunk_offset,
                epoch: record.epoch.get(),
                record_end: last.record_end,
                envelope: is_encrypted(record.chunk)
                    .then(|| Envelope::at(record.chunk.get(), record.chunk_offset, to - from)),
            },
        );
    }

    let mut slices: Vec<CommitSlice> = Vec::with_capacity(parts.len());
    for (file_offset, part) in parts {
        if let Some(last) = slices.last_mut()
            && last.file_offset + last.length == file_offset
            && (last.chunk, last.epoch, last.envelope) == (part.chunk, part.epoch, part.envelope)
            && last.chunk_offset + last.length == part.chunk_offset
        {
            last.length += part.length;
            last.record_end = part.record_end;
            continue;
        }

        slices.push(CommitSlice {
            file_offset,
            chunk: part.chunk,
            chunk_offset: part.chunk_offset,
            length: part.length,
            epoch: part.epoch,
            record_end: part.record_end,
            envelope: part.envelope,
        });
    }

    slices
}

/// Removes a file range from the parts.
fn clear(parts: &mut BTreeMap<u64, Part>, from: u64, to: u64) {
    if let Some((&start, part)) = parts.range_mut(..from).next_back()
        && start + part.length > from
    {
        let whole = *part;
        part.length = from - start;
        if start + whole.length > to {
            parts.insert(to, whole.skip(to - start));
        }
    }

    while let Some((&start, &part)) = parts.range(from..to).next() {
        parts.remove(&start);
        if start + part.length > to {
            parts.insert(to, part.skip(to - start));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::write::RunNo;
    use bytes::Bytes;
    use dfs_proto::{ChunkId, Epoch};
    use proptest::prelude::*;
    use std::time::Duration;

    fn record(offset: u64, len: usize, chunk: u64, chunk_offset: u64) -> Record {
        Record {
            run: RunNo(1),
            offset,
            bytes: Bytes::from(vec![0; len]),
            since: Duration::ZERO,
            chunk: ChunkId(chunk),
            epoch: Epoch(1),
            chunk_offset,
            record_end: chunk_offset + len as u64,
        }
    }

    #[test]
    fn contiguous_records_become_one_slice_that_ends_with_the_last_record() {
        let slices = slices(&[record(0, 10, 7, 100), record(10, 5, 7, 110), record(15, 5, 8, 0)]);
        assert_eq!(slices.len(), 2);
        assert_eq!((slices[0].length, slices[0].chunk_offset, slices[0].record_end), (15, 100, 115));
        assert_eq!((slices[1].file_offset, slices[1].chunk), (15, 8));
    }

    #[test]
    fn what_a_later_record_hides_is_left_out_and_record_ends_stay_with_their_bytes() {
        let slices = slices(&[record(0, 100, 7, 0), record(40, 20, 7, 100)]);
        let seen: Vec<_> =
            slices.iter().map(|s| (s.file_offset, s.length, s.chunk_offset, s.record_end)).collect();
        assert_eq!(seen, [(0, 40, 0, 100), (40, 20, 100, 120), (60, 40, 60, 100)]);
    }

    proptest! {
        #[test]
        fn every_byte_comes_from_the_last_record_that_wrote_it(
            writes in proptest::collection::vec((0_u64..200, 1_usize..80, 1_u64..3), 1..12)
        ) {
            let mut ends = [0_u64; 4];
            let mut model = std::collections::BTreeMap::new();
            let records: Vec<Record> = writes.iter().map(|&(offset, len, chunk)| {
                let at = ends[chunk as usize];
                ends[chunk as usize] += len as u64;
                for byte in 0..len as u64 { model.insert(offset + byte, (chunk, at + byte, at + len as u64)); }
                record(offset, len, chunk, at)
            }).collect();
            let mut seen = std::collections::BTreeMap::new();
            for slice in slices(&records) {
                let last = model[&(slice.file_offset + slice.length - 1)];
                prop_assert_eq!(slice.record_end, last.2);
                for byte in 0..slice.length {
                    let old = seen.insert(slice.file_offset + byte, (slice.chunk, slice.chunk_offset + byte));
                    prop_assert!(old.is_none());
                }
            }
            let model: std::collections::BTreeMap<_, _> = model.into_iter().map(|(at, (c, o, _))| (at, (c, o))).collect();
            prop_assert_eq!(seen, model);
        }
    }
}
