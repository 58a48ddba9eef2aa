//! Index cache: a bounded LRU cache of the record indexes of sealed chunks.

use crate::format::Entry;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::hash::Hash;
use std::sync::Arc;

/// The record index of each cached chunk file. Evicts the least recently used first.
pub struct Indexes<K: Hash + Eq> {
    kept: Mutex<Kept<K>>,
    entries_max: usize,
}

struct Kept<K: Hash + Eq> {
    by_file: LruCache<K, Arc<Vec<Entry>>>,
    entries: usize,
}

/// An index counts one more than its entries, so that empty ones are bounded too.
fn weight(index: &[Entry]) -> usize {
    index.len() + 1
}

impl<K: Hash + Eq> Indexes<K> {
    /// None yet; of at most so many entries together.
    #[must_use]
    pub fn new(entries_max: usize) -> Self {
        Self { kept: Mutex::new(Kept { by_file: LruCache::unbounded(), entries: 0 }), entries_max }
    }

    fn lock(&self) -> MutexGuard<'_, Kept<K>> {
        self.kept.lock()
    }

    #[must_use]
    pub fn get(&self, file: &K) -> Option<Arc<Vec<Entry>>> {
        self.lock().by_file.get(file).cloned()
    }

    pub fn keep(&self, file: K, index: Arc<Vec<Entry>>) {
        let mut kept = self.lock();
        kept.entries += weight(&index);
        if let Some(old) = kept.by_file.put(file, index) {
            kept.entries -= weight(&old);
        }
        // The newest stays even if it exceeds the bound by itself: it is in use anyway.
        while kept.entries > self.entries_max && kept.by_file.len() > 1 {
            let Some((_, old)) = kept.by_file.pop_lru() else { break };
            kept.entries -= weight(&old);
        }
    }

    pub fn forget(&self, file: &K) {
        let mut kept = self.lock();
        if let Some(old) = kept.by_file.pop(file) {
            kept.entries -= weight(&old);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRIES_MAX: usize = 1000;

    #[test]
    fn indexes_stay_within_their_bound_and_the_newest_stays() {
        let indexes = Indexes::new(ENTRIES_MAX);
        let index = Arc::new(vec![Entry { offset: 0, position: 64, length: 1 }; ENTRIES_MAX / 2]);
        for file in 0..4 {
            indexes.keep(file, Arc::clone(&index));
        }
        assert!(indexes.get(&2).is_none() && indexes.get(&3).is_some());
        indexes.keep(9, Arc::new(vec![index[0]; ENTRIES_MAX + 1]));
        assert!(indexes.get(&3).is_none() && indexes.get(&9).is_some());
        indexes.forget(&9);
        assert_eq!(indexes.lock().entries, 0);
    }
}
