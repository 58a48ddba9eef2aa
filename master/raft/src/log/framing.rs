//! The two formats in which a log file frames its records. No I/O.
//!
//! ```text
//! below level 8   body   u64 CRC-32 of the body
//! from level 8    "dfsL"   u32 length of the body   u32 bytes of this write before the record
//!                 u32 blank sectors of the body   u32 CRC-32C of the body
//!                 u32 CRC-32C of the record's u64 position and these 20 bytes   body
//! ```
//!
//! Numbers are big endian. A position counts the bytes since the creation of the log. All records of a file
//! have one format.

use super::record::{Record, RecordError};
use bytes::{Buf, BufMut};
use dfs_env::defect::{self, Defect};
use dfs_proto::FeatureLevel;
use dfs_proto::checksum::{crc32c, crc32c_append};

/// A power loss leaves each sector either old or new.
pub(super) const SECTOR: usize = 512;
pub(super) const MAGIC: [u8; 4] = *b"dfsL";
pub(super) const HEADER_BYTES: usize = 24;
const CHECKED_BYTES: usize = HEADER_BYTES - size_of::<u32>();

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Format {
    Plain,
    /// The checksums cover the position, so a record is valid only at its own place.
    Positioned,
}

/// A place in the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// The position at which the file starts.
    pub file: u64,
    pub offset: usize,
}

impl Place {
    pub fn plus(self, bytes: usize) -> Self {
        Self { offset: self.offset + bytes, ..self }
    }

    pub fn position(self) -> u64 {
        self.file + self.offset as u64
    }
}

/// The header of a [`Format::Positioned`] record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub body_bytes: usize,
    /// The distance from the start of the write that had this record. All before that start was durable.
    pub offset_in_write: usize,
    /// Tells zeroes in the body from sectors that were never written.
    pub blank_sectors: usize,
    body_checksum: u32,
}

impl Header {
    fn encode(self, to: &mut [u8], place: Place) {
        let (checked, mut checksum) = to.split_at_mut(CHECKED_BYTES);
        let mut rest = &mut *checked;
        rest.put_slice(&MAGIC);
        for number in [self.body_bytes, self.offset_in_write, self.blank_sectors] {
            rest.put_u32(number.try_into().expect("a write fits into a message"));
        }
        rest.put_u32(self.body_checksum);

        checksum.put_u32(header_checksum(checked, place));
    }

    pub fn decode(mut bytes: &[u8], place: Place) -> Result<Self, RecordError> {
        let checked = bytes.split_off(..CHECKED_BYTES).ok_or(RecordError::Incomplete)?;
        if bytes.try_get_u32()? != header_checksum(checked, place) {
            return Err(RecordError::Checksum);
        }

        let mut fields = checked.strip_prefix(&MAGIC).ok_or(RecordError::Malformed)?;
        Ok(Self {
            body_bytes: fields.get_u32() as usize,
            offset_in_write: fields.get_u32() as usize,
            blank_sectors: fields.get_u32() as usize,
            body_checksum: fields.get_u32(),
        })
    }
}

fn header_checksum(checked: &[u8], place: Place) -> u32 {
    let position = if defect::has(Defect::PositionUnchecked) { 0 } else { place.position() };
    crc32c_append(crc32c(&position.to_be_bytes()), checked)
}

/// How many sectors have only zeroes of `bytes`, which lie at `offset` in their file.
pub(super) fn blank_sectors(bytes: &[u8], offset: usize) -> usize {
    let (head, rest) = bytes.split_at((SECTOR - offset % SECTOR).min(bytes.len()));
    let pieces = std::iter::once(head).chain(rest.chunks(SECTOR));
    pieces.filter(|piece| !piece.is_empty() && piece.iter().all(|byte| *byte == 0)).count()
}

impl Format {
    /// The newest format that all releases of a level read.
    pub fn at_level(level: FeatureLevel) -> Self {
        if level >= FeatureLevel::V8 { Self::Positioned } else { Self::Plain }
    }

    pub fn of_file(bytes: &[u8]) -> Self {
        if bytes.starts_with(&MAGIC) { Self::Positioned } else { Self::Plain }
    }

    /// Adds a record to a write that will begin at `start`.
    pub fn encode(self, record: &Record, write: &mut Vec<u8>, start: Place) {
        let offset_in_write = write.len();
        if self == Self::Plain {
            record.encode(write);
            let checksum = crc32fast::hash(&write[offset_in_write..]);
            write.put_u64(checksum.into());
            return;
        }

        write.put_bytes(0, HEADER_BYTES);
        record.encode(write);

        let place = start.plus(offset_in_write);
        let (header_bytes, body) = write[offset_in_write..].split_at_mut(HEADER_BYTES);
        let header = Header {
            body_bytes: body.len(),
            offset_in_write,
            blank_sectors: blank_sectors(body, place.offset + HEADER_BYTES),
            body_checksum: crc32c(body),
        };
        header.encode(header_bytes, place);
    }

    /// The record at the start of `bytes`, and its length.
    pub fn decode(self, bytes: &[u8], place: Place) -> Result<(Record, usize), RecordError> {
        match self {
            Self::Plain => decode_plain(bytes),
            Self::Positioned => decode_positioned(bytes, place),
        }
    }
}

pub(super) fn decode_plain(bytes: &[u8]) -> Result<(Record, usize), RecordError> {
    let mut rest = bytes;
    let record = Record::decode(&mut rest)?;
    let body = &bytes[..bytes.len() - rest.len()];

    if rest.try_get_u64()? != u64::from(crc32fast::hash(body)) {
        return Err(RecordError::Checksum);
    }
    Ok((record, bytes.len() - rest.len()))
}

fn decode_positioned(bytes: &[u8], place: Place) -> Result<(Record, usize), RecordError> {
    let header = Header::decode(bytes, place)?;
    let end = HEADER_BYTES + header.body_bytes;
    let mut body = bytes.get(HEADER_BYTES..end).ok_or(RecordError::Incomplete)?;
    if crc32c(body) != header.body_checksum {
        return Err(RecordError::Checksum);
    }

    match Record::decode(&mut body) {
        Ok(record) if body.is_empty() => Ok((record, end)),
        _ => Err(RecordError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::tests::any_record;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_record_is_read_back_unless_it_is_cut_or_a_bit_has_flipped(
            record in any_record(),
            offset in 0_usize..2000,
            at: prop::sample::Index,
        ) {
            let place = Place { file: 77, offset };
            for format in [Format::Plain, Format::Positioned] {
                let mut bytes = Vec::new();
                format.encode(&record, &mut bytes, place);
                prop_assert_eq!(Format::of_file(&bytes), format);
                prop_assert_eq!(format.decode(&bytes, place), Ok((record.clone(), bytes.len())));

                let cut = &bytes[..at.index(bytes.len())];
                prop_assert_eq!(format.decode(cut, place), Err(RecordError::Incomplete));

                let bit = at.index(bytes.len() * 8);
                bytes[bit / 8] ^= 1 << (bit % 8);
                prop_assert!(format.decode(&bytes, place).is_err());
            }
        }

        #[test]
        fn from_level_8_a_record_is_valid_only_at_its_place(record in any_record(), distance in 1_usize..1 << 30) {
            let format = Format::at_level(FeatureLevel::V8);
            let mut bytes = Vec::new();
            format.encode(&record, &mut bytes, Place::default());

            for elsewhere in [Place::default().plus(distance), Place { file: distance as u64, offset: 0 }] {
                prop_assert_eq!(format.decode(&bytes, elsewhere), Err(RecordError::Checksum));
            }
        }
    }

    #[test]
    fn blank_sectors_are_counted_from_the_start_of_the_file() {
        let bytes = [[0; 12].as_slice(), &[1], &[0; 2 * SECTOR]].concat();
        assert_eq!(blank_sectors(&bytes, 0), 2);
        assert_eq!(blank_sectors(&bytes, SECTOR - 12), 3);
        assert_eq!(blank_sectors(&[], 5), 0);
    }
}
