//! One lock for each name that is in use, for servers that let one request at a time change a path.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// A name takes no memory once nothing holds or awaits its lock.
#[derive(Default)]
pub struct NamedLocks(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl NamedLocks {
    /// The lock of a name.
    pub fn queue(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.0.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);

        let queue = queues.get(name).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(name.to_owned(), Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_queue_while_it_is_in_use() {
        let turns = NamedLocks::default();
        let first = turns.queue("/b/a");
        assert!(Arc::ptr_eq(&first, &turns.queue("/b/a")));

        drop(first);
        turns.queue("/b/c");
        assert_eq!(turns.0.lock().len(), 1);
    }
}
