//! The codec of a chunk's objects, version 1 (docs/FORMATS.md).
//!
//! An object has up to eight blocks, each followed by its checksum. The checksum also covers the block's
//! place, so an object under the wrong name is detected.

use crate::{Bucket, OBJECT_PAYLOAD};
use bytes::Bytes;
use dfs_proto::checksum::{crc32c, crc32c_append};
use dfs_proto::v1::ErrorCode;
use dfs_proto::{ChunkId, FsError, FsResult};
use std::ops::Range;

/// The unit of ranged requests.
pub const BLOCK: u64 = 1 << 20;
const CHECKSUM: u64 = 4;

/// The directory with one owner's chunks.
#[must_use]
pub fn directory(history: &str, owner: u64) -> String {
    format!("{history}/{owner:016x}/chunks-v1")
}

/// The chunk that a name in such a directory belongs to.
#[must_use]
pub fn chunk_of(name: &str) -> Option<ChunkId> {
    let (chunk, _) =
        name.split_once('.').filter(|(chunk, part)| chunk.len() == 16 && part.parse::<u32>().is_ok())?;
    u64::from_str_radix(chunk, 16).ok().map(ChunkId)
}

/// The objects of one chunk. Offsets are in the chunk, at the start of a block.
#[derive(Clone, Debug)]
pub struct ChunkObjects {
    pub history: String,
    pub owner: u64,
    pub chunk: u64,
    pub length: u64,
}

impl ChunkObjects {
    /// The offsets of the blocks.
    pub fn blocks(&self) -> impl Iterator<Item = u64> + use<> {
        (0..self.length).step_by(BLOCK as usize)
    }

    #[must_use]
    pub fn block_len(&self, offset: u64) -> u64 {
        BLOCK.min(self.length - offset)
    }

    /// Whether a block is the last of its object.
    #[must_use]
    pub fn ends_object(&self, offset: u64) -> bool {
        offset + BLOCK >= self.length || (offset + BLOCK).is_multiple_of(OBJECT_PAYLOAD)
    }

    /// The name of the object with a block.
    #[must_use]
    pub fn name(&self, offset: u64) -> String {
        format!("{}/{:016x}.{}", directory(&self.history, self.owner), self.chunk, offset / OBJECT_PAYLOAD)
    }

    /// The names of all objects.
    pub fn names(&self) -> impl Iterator<Item = String> {
        self.blocks().filter(|offset| self.ends_object(*offset)).map(|offset| self.name(offset))
    }

    /// Where a block and its checksum are in their object.
    #[must_use]
    pub fn stored_range(&self, offset: u64) -> Range<u64> {
        let start = offset % OBJECT_PAYLOAD / BLOCK * (BLOCK + CHECKSUM);
        start..start + self.block_len(offset) + CHECKSUM
    }

    fn checksum(&self, offset: u64, block: &[u8]) -> [u8; CHECKSUM as usize] {
        crc32c_append(crc32c([self.owner, self.chunk, offset].map(u64::to_le_bytes).as_flattened()), block)
            .to_le_bytes()
    }

    /// Appends a block to its object.
    pub fn encode(&self, offset: u64, block: &[u8], object: &mut Vec<u8>) {
        object.extend_from_slice(block);
        object.extend_from_slice(&self.checksum(offset, block));
    }

    /// The block in its stored range; None if that is corrupt.
    #[must_use]
    pub fn decode(&self, offset: u64, stored: &Bytes) -> Option<Bytes> {
        let (block, checksum) = stored.split_at_checked(self.block_len(offset) as usize)?;
        (checksum == self.checksum(offset, block)).then(|| stored.slice_ref(block))
    }

    /// Fetches and verifies a block.
    ///
    /// # Errors
    /// The bucket's; `ErrorCorrupt`.
    pub async fn read(&self, bucket: &Bucket, offset: u64) -> FsResult<Bytes> {
        let stored = bucket.get_range(&self.name(offset), self.stored_range(offset)).await?;
        self.decode(offset, &stored).ok_or_else(|| {
            FsError::new(ErrorCode::ErrorCorrupt, format!("object {} fails its checksum", self.name(offset)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[test]
    fn the_format_is_pinned_and_detects_damage_and_misplacement() {
        let offset = OBJECT_PAYLOAD + BLOCK;
        let objects = ChunkObjects { history: "h".to_owned(), owner: 1, chunk: 26, length: offset + 3 };
        let mut stored = Vec::new();
        assert_eq!(objects.name(offset), "h/0000000000000001/chunks-v1/000000000000001a.1");
        assert_eq!(
            (chunk_of("000000000000001a.1"), chunk_of("1a.1"), chunk_of("000000000000001a.old")),
            (Some(ChunkId(26)), None, None)
        );
        assert_eq!(objects.stored_range(offset), BLOCK + 4..BLOCK + 11);
        assert_eq!(
            objects.blocks().filter(|block| objects.ends_object(*block)).collect::<Vec<_>>(),
            [7 * BLOCK, offset]
        );

        objects.encode(offset, b"abc", &mut stored);
        assert_eq!(stored, [97, 98, 99, 247, 129, 40, 35]);
        assert_eq!(objects.decode(offset, &stored.clone().into()).as_deref(), Some(&b"abc"[..]));
        assert_eq!(
            ChunkObjects { chunk: 27, ..objects.clone() }.decode(offset, &stored.clone().into()),
            None
        );

        for at in 0..stored.len() {
            let mut damaged = stored.clone();
            damaged[at] ^= 1;
            assert_eq!(
                (
                    objects.decode(offset, &damaged.into()),
                    objects.decode(offset, &stored[..at].to_vec().into())
                ),
                (None, None)
            );
        }
    }

    /// Chunks of up to three objects, which often end at or next to the end of a block or an object.
    fn chunks() -> impl Strategy<Value = ChunkObjects> {
        let whole_blocks = prop::sample::select(vec![0, 1, 7, 8, 16]);
        let last_block = prop_oneof![Just(1), Just(BLOCK), 1..BLOCK];
        (any::<(u64, u64)>(), whole_blocks, last_block).prop_map(|((owner, chunk), blocks, rest)| {
            ChunkObjects { history: "h".to_owned(), owner, chunk, length: blocks * BLOCK + rest }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_chunk_round_trips(objects in chunks(), pattern in prop::collection::vec(any::<u8>(), 251)) {
            let data = pattern.repeat(objects.length as usize / pattern.len() + 1);
            let mut bucket = BTreeMap::new();
            let mut object = Vec::new();
            for offset in objects.blocks() {
                let block = &data[offset as usize..][..objects.block_len(offset) as usize];
                objects.encode(offset, block, &mut object);
                if objects.ends_object(offset) {
                    bucket.insert(objects.name(offset), Bytes::from(std::mem::take(&mut object)));
                }
            }

            let mut read = Vec::new();
            for offset in objects.blocks() {
                let Range { start, end } = objects.stored_range(offset);
                let stored = bucket[&objects.name(offset)].slice(start as usize..end as usize);
                read.extend_from_slice(&objects.decode(offset, &stored).unwrap());
            }
            prop_assert!(read == data[..objects.length as usize]);
            prop_assert!(objects.names().eq(bucket.into_keys()), "a deletion finds every object");
        }

        #[test]
        fn every_name_leads_back_to_its_chunk(objects in chunks()) {
            let prefix = directory(&objects.history, objects.owner) + "/";
            prop_assert_eq!(objects.names().count() as u64, objects.length.div_ceil(OBJECT_PAYLOAD));
            for name in objects.names() {
                prop_assert_eq!(name.strip_prefix(&prefix).and_then(chunk_of), Some(ChunkId(objects.chunk)));
            }
        }
    }
}
