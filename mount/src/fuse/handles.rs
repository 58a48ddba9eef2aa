//! Handle table: maps the kernel's file handle numbers to open files and directories.

use crate::id_map::IdMap;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Open objects by handle number. Bounded by the kernel's limits on open files.
pub struct Handles<T> {
    next: AtomicU64,
    open: RwLock<IdMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self { next: AtomicU64::new(1), open: RwLock::default() }
    }
}

impl<T> Handles<T> {
    pub fn insert(&self, object: T) -> fuser::FileHandle {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.write().insert(number, Arc::new(object));
        fuser::FileHandle(number)
    }

    pub fn get(&self, handle: fuser::FileHandle) -> Option<Arc<T>> {
        self.open.read().get(&handle.0).cloned()
    }

    /// The latest moment that any of them names.
    pub fn latest(&self, moment: impl Fn(&T) -> Option<std::time::Instant>) -> Option<std::time::Instant> {
        self.open.read().values().filter_map(|object| moment(object)).max()
    }

    pub fn any(&self, wanted: impl Fn(&T) -> bool) -> bool {
        self.open.read().values().any(|object| wanted(object))
    }

    pub fn each(&self, visit: impl Fn(&T)) {
        self.open.read().values().for_each(|object| visit(object));
    }

    /// Converts every open object, given its number. Also returns the next number.
    pub fn save<S>(&self, save: impl Fn(u64, &T) -> S) -> (Vec<S>, u64) {
        let open = self.open.read();
        (
            open.iter().map(|(number, object)| save(*number, object)).collect(),
            self.next.load(Ordering::Relaxed),
        )
    }

    /// Adds objects under the numbers that another process gave them.
    pub fn restore(&self, saved: impl Iterator<Item = (u64, T)>, next: u64) {
        self.next.store(next, Ordering::Relaxed);
        let saved = saved.map(|(number, object)| (number, Arc::new(object)));
        self.open.write().extend(saved);
    }

    pub fn remove(&self, handle: fuser::FileHandle) -> Option<Arc<T>> {
        self.open.write().remove(&handle.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_never_used_again() {
        let handles = Handles::default();
        let first = handles.insert('a');
        assert_eq!(handles.remove(first).as_deref(), Some(&'a'));
        let second = handles.insert('b');
        assert_ne!(first, second);
        assert!(handles.get(first).is_none());
        assert_eq!(handles.get(second).as_deref(), Some(&'b'));
        assert!(handles.any(|object| *object == 'b') && !handles.any(|object| *object == 'a'));
    }
}
