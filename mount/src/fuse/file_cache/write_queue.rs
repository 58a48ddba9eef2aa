//! The direct writes of a file that the client has not buffered yet, in the kernel's order.
//!
//! A write waits for the earlier ones that it overlaps or continues. So the parts of one call take effect in
//! order, and no reader sees a hole in place of one. Unrelated writes run concurrently.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::watch;

/// Where a write goes.
#[derive(Clone)]
pub enum Target {
    Range(Range<u64>),
    End,
}

impl Target {
    fn must_follow(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Range(own), Self::Range(earlier)) => earlier.start < own.end && own.start <= earlier.end,
            // The kernel waits for an append, with the inode locked.
            (Self::Range(_), Self::End) => false,
            (Self::End, _) => true,
        }
    }
}

struct Entry {
    target: Target,
    /// Created by the first waiter. Dropping it wakes them.
    done: Option<watch::Sender<()>>,
}

/// By request id. The kernel's `max_background` bounds it. Clones share it.
#[derive(Clone, Default)]
pub struct WriteQueue(Arc<Mutex<Writes>>);

#[derive(Default)]
struct Writes {
    entries: BTreeMap<u64, Entry>,
    /// Where the latest one has ended.
    end: u64,
}

/// A request's place in the order. A write leaves the queue when this is dropped.
pub struct Turn {
    queue: WriteQueue,
    id: u64,
    target: Target,
}

impl WriteQueue {
    pub fn push(&self, id: u64, target: Target) -> Turn {
        self.0.lock().entries.insert(id, Entry { target: target.clone(), done: None });
        Turn { queue: self.clone(), id, target }
    }

    /// Records a write, and returns whether it begins where the previous one has ended. No part of its call
    /// is missing before it then.
    pub fn continues(&self, range: Range<u64>) -> bool {
        std::mem::replace(&mut self.0.lock().end, range.end) == range.start
    }

    /// The turn of another kind of request, for which no write waits.
    pub fn behind_all(&self, id: u64) -> Turn {
        Turn { queue: self.clone(), id, target: Target::Range(0..u64::MAX) }
    }
}

impl Turn {
    fn predecessor(&self) -> Option<watch::Receiver<()>> {
        let entries = &mut self.queue.0.lock().entries;
        let (_, entry) =
            entries.range_mut(..self.id).rfind(|(_, entry)| self.target.must_follow(&entry.target))?;
        Some(entry.done.get_or_insert_default().subscribe())
    }

    pub fn has_come(&self) -> bool {
        self.predecessor().is_none()
    }

    pub async fn wait(&self) {
        while let Some(mut done) = self.predecessor() {
            let _dropped = done.changed().await;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let entry = self.queue.0.lock().entries.remove(&self.id);
        // Wakes its waiters outside the lock.
        drop(entry);
    }
}

/// The direct writes that a request must not overtake, if there are any.
#[derive(Default)]
pub struct EarlierWrites(pub Option<Turn>);

impl EarlierWrites {
    pub fn are_done(&self) -> bool {
        self.0.as_ref().is_none_or(Turn::has_come)
    }

    pub async fn wait(self) {
        if let Some(turn) = self.0 {
            turn.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_go_by_id_and_unrelated_writes_do_not_wait() {
        let queue = WriteQueue::default();
        let second = queue.push(4, Target::Range(10..20));
        let first = queue.push(2, Target::Range(0..10));
        let unrelated = queue.push(6, Target::Range(21..30));
        let overlapping = queue.push(8, Target::Range(0..1));
        assert_eq!(
            [&first, &second, &unrelated, &overlapping].map(Turn::has_come),
            [true, false, true, false]
        );

        drop(first);
        assert!(second.has_come() && overlapping.has_come());
    }

    #[test]
    fn appends_and_other_requests_wait_for_all_earlier_writes() {
        let queue = WriteQueue::default();
        let write = queue.push(2, Target::Range(50..60));
        let later = [queue.push(4, Target::End), queue.push(6, Target::End), queue.behind_all(8)];
        assert_eq!(later.each_ref().map(Turn::has_come), [false; 3]);

        drop(write);
        assert_eq!(later.each_ref().map(Turn::has_come), [true, false, true]);
    }
}
