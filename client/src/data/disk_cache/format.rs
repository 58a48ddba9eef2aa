//! The disk cache's format (docs/FORMATS.md): file names, index entries and checksums. No I/O.

use bytes::{Buf, BufMut};
use dfs_proto::checksum::{crc32c, crc32c_append};

/// Part of the directory's name, so no program meets the files of another version.
pub(super) const VERSION: u32 = 1;
/// The bytes that one checksum covers.
pub(super) const UNIT: usize = 4096;
pub(super) const CHECKSUM_LEN: usize = 4;
pub(super) const ENTRY_LEN: usize = 36;
/// The most data in a record. A fetch is barely longer than 1 MiB.
pub(super) const RECORD_MAX: usize = 2 << 20;
pub(super) const DATA: &str = "data";
pub(super) const INDEX: &str = "index";

/// A byte of a chunk. Within one cluster history, it never has two values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) chunk: u64,
    pub(crate) nonce: u64,
    pub(crate) offset: u64,
}

impl Key {
    pub(crate) const fn at(self, offset: u64) -> Self {
        Self { offset, ..self }
    }

    fn encode(self) -> [[u8; 8]; 3] {
        [self.chunk, self.nonce, self.offset].map(u64::to_le_bytes)
    }

    /// The checksums of the units of data that begins here. They cover the key, so sound data from another
    /// place fails.
    pub(super) fn checksums(self, data: &[u8]) -> Vec<u8> {
        let mut checksums = Vec::with_capacity(checksums_len(data.len()));
        for (unit, offset) in data.chunks(UNIT).zip((self.offset..).step_by(UNIT)) {
            checksums.put_u32_le(crc32c_append(crc32c(self.at(offset).encode().as_flattened()), unit));
        }
        checksums
    }
}

pub(super) const fn checksums_len(data_len: usize) -> usize {
    data_len.div_ceil(UNIT) * CHECKSUM_LEN
}

/// The number that stands for a cluster history in file names.
pub(crate) fn scope(cluster_id: &str, history: &str) -> u64 {
    u64::from(crc32c(cluster_id.as_bytes())) << 32 | u64::from(crc32c(history.as_bytes()))
}

/// Whether two scopes are histories of one cluster.
pub(super) const fn is_same_cluster(one: u64, other: u64) -> bool {
    one >> 32 == other >> 32
}

/// What the names of a segment's two files say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) number: u64,
    pub(super) scope: u64,
    pub(super) is_encrypted: bool,
}

impl SegmentName {
    pub(super) fn file(self, extension: &str) -> String {
        let kind = if self.is_encrypted { "cipher" } else { "plain" };
        format!("{:012x}-{:016x}-{kind}.{extension}", self.number, self.scope)
    }

    /// None: the file is not the cache's.
    pub(super) fn parse(file: &str) -> Option<Self> {
        let name = Self {
            number: u64::from_str_radix(file.get(..12)?, 16).ok()?,
            scope: u64::from_str_radix(file.get(13..29)?, 16).ok()?,
            is_encrypted: file.contains("cipher"),
        };
        (file == name.file(DATA) || file == name.file(INDEX)).then_some(name)
    }
}

/// An index entry: the record at `position` of the data file has `len` bytes from `key` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) position: u32,
    pub(super) len: u32,
}

impl Entry {
    pub(super) fn end(self) -> u64 {
        self.key.offset + u64::from(self.len)
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = self.key.encode().concat();
        bytes.put_u32_le(self.position);
        bytes.put_u32_le(self.len);
        bytes.put_u32_le(crc32c(&bytes));
        bytes
    }

    /// None: it is damaged.
    pub(super) fn decode(bytes: &[u8; ENTRY_LEN]) -> Option<Self> {
        let mut rest = &bytes[..];
        let key = Key { chunk: rest.get_u64_le(), nonce: rest.get_u64_le(), offset: rest.get_u64_le() };
        let entry = Self { key, position: rest.get_u32_le(), len: rest.get_u32_le() };

        let is_sound = rest.get_u32_le() == crc32c(&bytes[..ENTRY_LEN - CHECKSUM_LEN]);
        let is_in_range = (1..=RECORD_MAX).contains(&(entry.len as usize)) && key.offset < 1 << 62;
        (is_sound && is_in_range).then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_entry_round_trips_unless_a_bit_flips(
            chunk: u64, nonce: u64, offset: u32, position: u32, len in 1..1_u32 << 21, bit in 0..ENTRY_LEN * 8
        ) {
            let entry = Entry { key: Key { chunk, nonce, offset: offset.into() }, position, len };
            let mut bytes: [u8; ENTRY_LEN] = entry.encode().try_into().unwrap();
            prop_assert_eq!(Entry::decode(&bytes), Some(entry));

            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(Entry::decode(&bytes), None);
        }

        #[test]
        fn only_exact_names_are_the_caches(number in 0..1_u64 << 48, scope: u64, is_encrypted: bool) {
            let name = SegmentName { number, scope, is_encrypted };
            prop_assert_eq!(SegmentName::parse(&name.file(DATA)), Some(name));
            prop_assert_eq!(SegmentName::parse(&name.file("data.bak")), None);
        }
    }

    #[test]
    fn checksums_depend_on_every_part_of_the_key() {
        let key = Key { chunk: 1, nonce: 2, offset: 3 };
        for other in [Key { chunk: 9, ..key }, Key { nonce: 9, ..key }, key.at(9)] {
            assert_ne!(key.checksums(b"data"), other.checksums(b"data"));
        }
    }
}
