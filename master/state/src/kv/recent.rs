//! A cache of the last few items. One command uses a handful of rows, each of them several times.

use super::Key;
use dfs_proto::v1::{InodeRow, SessionRow};
use parking_lot::Mutex;
use prost::{DecodeError, Message};
use std::collections::VecDeque;

const CAPACITY: usize = 8;

/// What the transaction of a log entry remembers. Nothing in it can become stale: the store does not change
/// meanwhile, and a decoded row is found by its bytes.
#[derive(Default)]
pub struct RowCache {
    /// The store's values, without the transaction's writes.
    pub stored: Recent<Key, Option<Vec<u8>>>,
    pub inodes: Recent<Vec<u8>, InodeRow>,
    pub sessions: Recent<Vec<u8>, SessionRow>,
}

/// The newest item comes first. The mutex is never contended: it only makes a transaction `Sync`.
pub struct Recent<K, V>(Mutex<VecDeque<(K, V)>>);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self(Mutex::new(VecDeque::with_capacity(CAPACITY)))
    }
}

impl<K, V: Clone> Recent<K, V> {
    pub fn get<Q: ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: PartialEq<Q>,
    {
        self.0.lock().iter().find(|(known, _)| known == key).map(|(_, value)| value.clone())
    }

    pub fn take(&mut self, key: &K) -> Option<V>
    where
        K: PartialEq,
    {
        let items = self.0.get_mut();
        let at = items.iter().position(|(known, _)| known == key)?;
        items.remove(at).map(|(_, value)| value)
    }

    pub fn insert(&self, key: K, value: V) {
        let mut items = self.0.lock();
        items.truncate(CAPACITY - 1);
        items.push_front((key, value));
    }
}

impl<M: Message + Default + Clone> Recent<Vec<u8>, M> {
    pub fn decode(&self, bytes: &[u8]) -> Result<M, DecodeError> {
        if let Some(row) = self.get(bytes) {
            return Ok(row);
        }
        M::decode(bytes).inspect(|row| self.insert(bytes.to_vec(), row.clone()))
    }

    pub fn encode(&self, row: M) -> Vec<u8> {
        let bytes = row.encode_to_vec();
        self.insert(bytes.clone(), row);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_item_makes_room() {
        let recent = Recent::default();
        for key in 0..=CAPACITY {
            recent.insert(key, key + 10);
        }
        assert_eq!([0, 1, CAPACITY].map(|key| recent.get(&key)), [None, Some(11), Some(CAPACITY + 10)]);
    }

    #[test]
    fn a_row_is_found_only_by_its_own_bytes() {
        let recent = Recent::default();
        let row = |nonce| SessionRow { nonce, ..SessionRow::default() };
        let first = recent.encode(row(1));

        assert_eq!(recent.decode(&row(2).encode_to_vec()), Ok(row(2)));
        assert_eq!(recent.decode(&first), Ok(row(1)));
        assert!(recent.decode(&first[..1]).is_err());
    }
}
