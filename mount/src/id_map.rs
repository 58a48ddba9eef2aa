//! Hash maps for inode and handle numbers. A request uses several of them, and users cannot choose these
//! keys, so one multiplication replaces SipHash.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hash, Hasher};

pub type IdMap<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

/// A map keeps room for this many entries, so that a recurring burst does not resize it each time.
const RETAINED: usize = 4096;

/// Frees most of a map that removals have left almost empty. A hash map never does that by itself.
pub fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut IdMap<K, V>) {
    let wanted = (2 * map.len()).max(RETAINED);
    if map.capacity() > 4 * wanted {
        map.shrink_to(wanted);
    }
}

/// Fibonacci hashing (Knuth, TAOCP 6.4).
#[derive(Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    /// The map picks a bucket by the low bits, but only the product's high bits are well mixed.
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::hash::BuildHasher;

    #[test]
    fn evenly_spaced_ids_spread_over_the_buckets() {
        for step in [1_u64, 16, 512] {
            let bucket = |index| BuildHasherDefault::<IdHasher>::default().hash_one(index * step) % 4096;
            assert!((0..2048_u64).map(bucket).collect::<HashSet<_>>().len() > 1024, "step {step}");
        }
    }
}
