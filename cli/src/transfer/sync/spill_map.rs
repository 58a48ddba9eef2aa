//! A map that moves to a temporary file when it grows: a tree of backups has millions of hard links.
//!
//! Records are only appended. Each refers to the previous one of its bucket, and only the position of each
//! bucket's newest record stays in memory.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Seek, SeekFrom, Write};
use tempfile::SpooledTempFile;

const BUCKETS: usize = if cfg!(test) { 4 } else { 1 << 20 };
const IN_MEMORY_BYTES: usize = if cfg!(test) { 100 } else { 4 << 20 };

pub struct SpillMap {
    /// Positions plus one, so that 0 ends a chain.
    newest: Vec<u64>,
    records: SpooledTempFile,
    hasher: RandomState,
}

impl Default for SpillMap {
    fn default() -> Self {
        Self {
            newest: vec![0; BUCKETS],
            records: SpooledTempFile::new(IN_MEMORY_BYTES),
            hasher: RandomState::new(),
        }
    }
}

impl SpillMap {
    pub fn insert(&mut self, key: [u64; 2], value: &[u8]) -> io::Result<()> {
        let bucket = self.bucket_of(key);
        let header = [key[0], key[1], self.newest[bucket], value.len() as u64].map(u64::to_ne_bytes);

        let position = self.records.seek(SeekFrom::End(0))?;
        self.records.write_all(&[header.as_flattened(), value].concat())?;
        self.newest[bucket] = position + 1;
        Ok(())
    }

    pub fn get(&mut self, key: [u64; 2]) -> io::Result<Option<Vec<u8>>> {
        let mut next = self.newest[self.bucket_of(key)];
        while let Some(position) = next.checked_sub(1) {
            let mut header = [[0; 8]; 4];
            self.records.seek(SeekFrom::Start(position))?;
            self.records.read_exact(header.as_flattened_mut())?;

            let [found @ .., previous, length] = header.map(u64::from_ne_bytes);
            if found == key {
                let mut value = vec![0; length as usize];
                self.records.read_exact(&mut value)?;
                return Ok(Some(value));
            }
            next = previous;
        }
        Ok(None)
    }

    fn bucket_of(&self, key: [u64; 2]) -> usize {
        self.hasher.hash_one(key) as usize % BUCKETS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashMap;

    proptest! {
        #[test]
        fn it_equals_a_map_in_memory(writes: Vec<(u8, Vec<u8>)>) {
            let mut map = SpillMap::default();
            let mut model = HashMap::new();
            for (number, value) in writes {
                let key = [u64::from(number % 3), u64::from(number % 7)];
                prop_assert_eq!(map.get(key).unwrap(), model.insert(key, value.clone()));
                map.insert(key, &value).unwrap();
            }
        }
    }
}
