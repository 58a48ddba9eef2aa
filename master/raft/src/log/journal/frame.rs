//! The format of the sync journal. No I/O.
//!
//! A frame is the copy of one write to a log file. It takes whole sectors, each with its own checksum. A power
//! loss leaves a sector either old or new, so it can make a frame incomplete but cannot break a checksum.
//!
//! ```text
//! u64 file   u32 offset   u32 length   u16 part   u16 version   488 bytes of the write   u32 CRC-32C
//! ```
//!
//! Numbers are big endian. An unused sector is a frame of length 0. From level 8 the version is 2, and the
//! checksum begins with the sector's number as a u64.

use crate::log::framing::{Format, SECTOR};
use bytes::{Buf, BufMut};
use dfs_proto::checksum::{crc32c, crc32c_append};

const PLAIN_VERSION: u16 = 1;
const POSITIONED_VERSION: u16 = 2;
const HEADER_BYTES: usize = 20;
const CHECKED_BYTES: usize = SECTOR - size_of::<u32>();
const PART_BYTES: usize = CHECKED_BYTES - HEADER_BYTES;

/// Where a write went.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extent {
    /// The log file, by its start in bytes since the creation of the log.
    pub file: u64,
    pub offset: u32,
    pub length: u32,
}

impl Extent {
    pub fn sectors(self) -> usize {
        (self.length as usize).div_ceil(PART_BYTES).max(1)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("sector {0} has a wrong checksum")]
    Checksum(usize),
    #[error("it has version {0}, this program knows {PLAIN_VERSION} and {POSITIONED_VERSION}")]
    Version(u16),
}

fn checksum_of(checked: &[u8], version: u16, sector: usize) -> u32 {
    let position = if version == PLAIN_VERSION { 0 } else { crc32c(&(sector as u64).to_be_bytes()) };
    crc32c_append(position, checked)
}

/// The sectors of a frame that begins at sector `first`.
pub fn encode(format: Format, first: usize, extent: Extent, data: &[u8]) -> Vec<u8> {
    debug_assert_eq!(data.len(), extent.length as usize);
    let version = if format == Format::Plain { PLAIN_VERSION } else { POSITIONED_VERSION };
    let mut sectors = vec![0; extent.sectors() * SECTOR];
    let mut parts = data.chunks(PART_BYTES);

    for (number, sector) in (0_u16..).zip(sectors.chunks_mut(SECTOR)) {
        let (checked, mut checksum) = sector.split_at_mut(CHECKED_BYTES);
        let mut rest = &mut *checked;
        rest.put_u64(extent.file);
        rest.put_u32(extent.offset);
        rest.put_u32(extent.length);
        rest.put_u16(number);
        rest.put_u16(version);
        rest.put_slice(parts.next().unwrap_or_default());
        checksum.put_u32(checksum_of(checked, version, first + usize::from(number)));
    }
    sectors
}

/// The complete frames. The others were torn, or partly overwritten once they were no longer needed.
pub fn decode(sectors: &[[u8; SECTOR]]) -> Result<Vec<(Extent, Vec<u8>)>, FrameError> {
    let mut frames = Vec::new();
    let mut current = Extent::default();
    let mut data = Vec::new();

    for (index, sector) in sectors.iter().enumerate() {
        let (checked, mut checksum) = sector.split_at(CHECKED_BYTES);
        let mut rest = checked;
        let extent = Extent { file: rest.get_u64(), offset: rest.get_u32(), length: rest.get_u32() };
        let part = usize::from(rest.get_u16());
        let version = rest.get_u16();
        if checksum.get_u32() != checksum_of(checked, version, index) {
            return Err(FrameError::Checksum(index));
        }
        if ![PLAIN_VERSION, POSITIONED_VERSION].contains(&version) {
            return Err(FrameError::Version(version));
        }

        if extent != current {
            current = extent;
            data.clear();
        }
        let is_next_part = part * PART_BYTES == data.len();
        if is_next_part && extent.length > 0 {
            data.extend_from_slice(rest);
            if part + 1 == extent.sectors() {
                data.truncate(extent.length as usize);
                frames.push((extent, std::mem::take(&mut data)));
            }
        }
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_frame_is_read_back_unless_it_is_torn_and_a_flipped_bit_is_refused(
            file: u64,
            offset: u32,
            data in prop::collection::vec(any::<u8>(), 1..2000),
            at: prop::sample::Index,
            format in prop::sample::select(vec![Format::Plain, Format::Positioned]),
        ) {
            let extent = Extent { file, offset, length: data.len().try_into().unwrap() };
            let mut sectors = encode(format, 0, extent, &data).as_chunks().0.to_vec();
            prop_assert_eq!(decode(&sectors), Ok(vec![(extent, data.clone())]));

            let bit = at.index(sectors.len() * SECTOR * 8);
            let index = bit / 8 / SECTOR;
            sectors.as_flattened_mut()[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode(&sectors), Err(FrameError::Checksum(index)));

            let older = encode(format, 0, Extent { length: 4000, ..extent }, &[7; 4000]);
            sectors[index] = older.as_chunks().0[index];
            prop_assert_eq!(decode(&sectors), Ok(vec![]));
        }
    }

    #[test]
    fn from_level_8_a_sector_is_valid_only_at_its_place() {
        let frame = encode(Format::Positioned, 0, Extent { length: 1, ..Extent::default() }, &[7]);
        assert_eq!(decode(frame.repeat(2).as_chunks().0), Err(FrameError::Checksum(1)));
    }
}
