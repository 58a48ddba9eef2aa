//! Torn write detection: tells a last write that a power loss left incomplete from any other damage. No I/O.
//!
//! A write is torn if the file ends within it, or if one of its sectors was never written and so reads as
//! zeroes. It is the last one if no record of a later write follows. Below level 8 a record does not say where
//! its write began, so any entry after the damage counts as a later write.

use super::framing::{self, Format, HEADER_BYTES, Header, MAGIC, Place, SECTOR, blank_sectors};
use super::record::{BEFORE_PAYLOAD, PAYLOAD_MAGIC, Record, RecordError};
use dfs_env::defect::{self, Defect};

/// All fields that determine a plain record's length lie within this many bytes of its start.
const LENGTHS_WITHIN: usize = 256;

/// Why an unreadable record is not the result of a power loss.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Damage {
    #[error("it was written whole and has changed since")]
    Changed,
    #[error("whole records follow at byte {0}")]
    RecordsFollow(usize),
}

/// Checks that `tail`, the rest of the last file from an unreadable record on, is a torn write.
pub(super) fn check(format: Format, tail: &[u8], place: Place) -> Result<(), Damage> {
    if defect::has(Defect::DamageTruncated) {
        return Ok(());
    }

    // In both formats, because a file whose first record is damaged may seem to be plain.
    if let Some(distance) = find_later_write(tail, place) {
        return Err(Damage::RecordsFollow(place.offset + distance));
    }

    let is_torn = match format {
        Format::Positioned => is_positioned_record_torn(tail, place),
        Format::Plain => {
            if let Some(distance) = find_plain_entry(tail) {
                return Err(Damage::RecordsFollow(place.offset + distance));
            }
            is_plain_record_torn(tail, place)
        }
    };
    if is_torn { Ok(()) } else { Err(Damage::Changed) }
}

/// Where the first positioned record lies whose write began after the start of `tail`.
fn find_later_write(tail: &[u8], place: Place) -> Option<usize> {
    let mut at = 0;
    loop {
        at += tail.get(at..)?.windows(MAGIC.len()).position(|bytes| bytes == MAGIC)?;
        match Header::decode(&tail[at..], place.plus(at)) {
            Ok(header) if header.offset_in_write < at => return Some(at),
            // A body may hold a user's bytes, which may look like anything.
            Ok(header) => at += HEADER_BYTES + header.body_bytes,
            Err(_) => at += 1,
        }
    }
}

fn is_positioned_record_torn(tail: &[u8], place: Place) -> bool {
    let header = match Header::decode(tail, place) {
        Ok(header) => header,
        Err(RecordError::Incomplete) => return true,
        Err(_) => {
            let end_of_its_sectors = (place.offset + HEADER_BYTES).next_multiple_of(SECTOR) - place.offset;
            return blank_sectors(&tail[..end_of_its_sectors.min(tail.len())], place.offset) > 0;
        }
    };

    let body = tail.get(HEADER_BYTES..HEADER_BYTES + header.body_bytes);
    body.is_none_or(|body| blank_sectors(body, place.offset + HEADER_BYTES) > header.blank_sectors)
}

fn is_plain_record_torn(tail: &[u8], place: Place) -> bool {
    let is_cut_off = framing::decode_plain(tail) == Err(RecordError::Incomplete);
    (is_cut_off || blank_sectors(tail, place.offset) > 0) && !is_one_bit_from_whole(tail)
}

/// Whether the tail is a complete record except for one flipped bit in the fields that determine its length.
/// Such a record may look cut off by the end of the file, like an unfinished write.
fn is_one_bit_from_whole(tail: &[u8]) -> bool {
    let mut bytes = tail.to_vec();
    (0..tail.len().min(LENGTHS_WITHIN) * 8).any(|bit| {
        bytes[bit / 8] ^= 1 << (bit % 8);
        let is_whole =
            framing::decode_plain(&bytes).is_ok_and(|(_, length)| has_only_commits(&bytes[length..]));
        bytes[bit / 8] ^= 1 << (bit % 8);
        is_whole
    })
}

/// Commit records are written after entries.
fn has_only_commits(mut rest: &[u8]) -> bool {
    while let Ok((Record::Commit(_), length)) = framing::decode_plain(rest) {
        rest = &rest[length..];
    }
    rest.is_empty()
}

/// Where the next whole plain entry begins.
fn find_plain_entry(tail: &[u8]) -> Option<usize> {
    (1..tail.len().saturating_sub(BEFORE_PAYLOAD)).find(|start| {
        tail[start + BEFORE_PAYLOAD..].starts_with(&PAYLOAD_MAGIC)
            && matches!(framing::decode_plain(&tail[*start..]), Ok((Record::Entry(..), _)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::StoredPayload;
    use crate::log::tests::id;
    use crate::storage::raft_meta::Vote;

    const START: Place = Place { file: 1000, offset: SECTOR };

    fn entry(byte: u8) -> Record {
        Record::Entry(id(1), StoredPayload { kind: 1, data: vec![byte; 2000].into() })
    }

    fn written(writes: &[&[Record]]) -> Vec<u8> {
        let mut tail = Vec::new();
        for records in writes {
            let mut write = Vec::new();
            for record in *records {
                Format::Positioned.encode(record, &mut write, START.plus(tail.len()));
            }
            tail.extend(write);
        }
        tail
    }

    #[test]
    fn a_hole_in_the_last_write_is_a_tear_although_its_other_entries_follow() {
        for sector in 0..4 {
            let mut tail = written(&[&[entry(1), entry(2)]]);
            tail[sector * SECTOR..][..SECTOR].fill(0);
            assert_eq!(check(Format::Positioned, &tail, START), Ok(()), "sector {sector}");
        }
    }

    #[test]
    fn a_hole_before_a_later_write_is_damage_even_if_the_file_seems_plain() {
        let mut tail = written(&[&[entry(1)], &[Record::Vote(Vote::new(2, 1))]]);
        tail[..SECTOR].fill(0);
        for format in [Format::Positioned, Format::Plain] {
            assert!(matches!(check(format, &tail, START), Err(Damage::RecordsFollow(_))));
        }
    }

    #[test]
    fn zeroes_in_a_payload_do_not_make_a_flipped_bit_a_tear() {
        for at in [0, 10, 30, 1000] {
            let mut tail = written(&[&[entry(0)]]);
            tail[at] ^= 4;
            assert_eq!(check(Format::Positioned, &tail, START), Err(Damage::Changed), "byte {at}");
        }
    }
}
