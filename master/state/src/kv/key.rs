//! Keys of the in-memory maps. They sort as their bytes do, but compare a word at a time, without a call or a
//! pointer to follow.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;

/// Nearly all keys are at most this long.
const INLINE: usize = 39;

#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    /// The first bytes, padded with zeroes, and then their number. The number orders keys that differ only in
    /// trailing zeroes.
    head: [u8; INLINE + 1],
    /// All bytes of a longer key.
    #[expect(clippy::box_collection, reason = "a thin pointer keeps the nodes of a map small")]
    long: Option<Box<Vec<u8>>>,
}

impl Key {
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Self {
        let mut head = [0; INLINE + 1];
        let length = bytes.len().min(INLINE);
        head[..length].copy_from_slice(&bytes[..length]);
        head[INLINE] = u8::try_from(length).expect("at most INLINE");
        Self { head, long: (bytes.len() > INLINE).then(|| Box::new(bytes.to_vec())) }
    }

    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        self.long.as_deref().map_or(&self.head[..self.head[INLINE].into()], Vec::as_slice)
    }

    #[inline]
    fn word(&self, at: usize) -> u64 {
        u64::from_be_bytes(*self.head[at..].first_chunk().expect("the head consists of whole words"))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // No iterator: builds that inline little would make calls in the master's hottest loop.
        let mut at = 0;
        while at < INLINE {
            let ours = self.word(at);
            let theirs = other.word(at);
            if ours != theirs {
                return ours.cmp(&theirs);
            }
            at += size_of::<u64>();
        }
        self.long.cmp(&other.long)
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Self {
        Self::from_slice(bytes)
    }
}

impl From<Vec<u8>> for Key {
    fn from(bytes: Vec<u8>) -> Self {
        Self::from_slice(&bytes)
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_slice().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_bytes_and_their_order() {
        let tails: [&[u8]; 6] = [&[], &[1], &[1, 0], &[39], &[255], &[255, 1]];
        let all: Vec<Vec<u8>> =
            (0..INLINE + 3).flat_map(|zeroes| tails.map(|tail| [&vec![0; zeroes], tail].concat())).collect();
        for one in &all {
            assert_eq!(Key::from_slice(one).as_slice(), one);
            for other in &all {
                assert_eq!(
                    Key::from_slice(one).cmp(&Key::from_slice(other)),
                    one.cmp(other),
                    "{one:?} {other:?}"
                );
            }
        }
    }
}
