//! The commands whose rows are being read from the disk before they join the fair queue. No I/O.
//!
//! Each flow has one prefetch at a time, and keeps its order. Other flows pass it.

use super::fair_queue::Flow;
use std::collections::{BTreeMap, VecDeque};

/// The most commands in one prefetch.
const BATCH: usize = 64;

pub struct PrefetchQueue<T> {
    /// None is empty.
    queues: BTreeMap<Flow, VecDeque<T>>,
    /// Those without a running prefetch.
    idle: Vec<Flow>,
}

impl<T> PrefetchQueue<T> {
    pub const fn new() -> Self {
        Self { queues: BTreeMap::new(), idle: Vec::new() }
    }

    /// Returns the item if it need not wait.
    pub fn push(&mut self, flow: Flow, item: T, is_cold: bool) -> Option<T> {
        if let Some(queue) = self.queues.get_mut(&flow) {
            queue.push_back(item);
        } else if is_cold {
            self.queues.insert(flow, VecDeque::from([item]));
            self.idle.push(flow);
        } else {
            return Some(item);
        }
        None
    }

    /// The items of the next prefetch to start.
    pub fn start(&mut self) -> Option<(Flow, Vec<&T>)> {
        let flow = self.idle.pop()?;
        Some((flow, self.queues.get(&flow)?.iter().take(BATCH).collect()))
    }

    /// Ends a prefetch of `count` items, and returns those that need wait no longer.
    pub fn finish(&mut self, flow: Flow, count: usize, is_cold: bool) -> Vec<T> {
        let mut queue = self.queues.remove(&flow).unwrap_or_default();
        if !is_cold || count >= queue.len() {
            return queue.into();
        }

        let ready = queue.drain(..count).collect();
        self.queues.insert(flow, queue);
        self.idle.push(flow);
        ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_flows_pass_a_prefetch() {
        let [slow, other] = [1, 2].map(|session| Flow { identity: 1, session });
        let mut queue = PrefetchQueue::new();
        assert_eq!(queue.push(slow, 1, true), None);
        assert_eq!(queue.start(), Some((slow, vec![&1])));

        assert_eq!(queue.push(slow, 2, false), None);
        assert_eq!(queue.push(other, 9, false), Some(9));
        assert_eq!(queue.start(), None);
        assert_eq!(queue.finish(slow, 1, true), [1]);
        assert_eq!(queue.start(), Some((slow, vec![&2])));

        assert_eq!(queue.push(slow, 3, true), None);
        assert_eq!(queue.finish(slow, 1, false), [2, 3]);
        assert_eq!(queue.push(slow, 4, false), Some(4));
    }
}
