//! Ordered queue of asynchronous metadata operations that cannot be sent yet. No I/O.
//!
//! Operations keep their program order. One that names a file with uncommitted data waits for that data, and
//! so does every later operation.
//!
//! ```text
//!   order: create a ── link a b ── unlink a ── create c ── link c d
//!                      └ waits until the bytes of a are committed └ and this for those of c
//! ```
//!
//! An operation that waits for data may be sent together with the last commit of that data. The master then
//! applies it only if the commit succeeded.
//!
//! The queue cannot deadlock. A commit is placed after the earlier operations on its file and before the
//! first operation that waits for its data, so nothing that an operation waits for depends on a later entry.
//!
//! Operations wait for data only if the file has no committed data, and while the daemons have space to
//! spare. Otherwise a removal could queue behind data that needs its space. A synchronous mutation is sent
//! only after all earlier operations are answered, so a crash never leaves a truncate without the rename
//! before it.

use std::collections::VecDeque;

/// The position of an asynchronous metadata operation in program order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueuePosition(pub u64);

#[derive(Debug)]
struct Queued<T> {
    /// None: a commit, or another request for a file that may not be created yet.
    place: Option<QueuePosition>,
    touches: Vec<u64>,
    /// The inode whose bytes have to be committed first.
    awaits: Option<u64>,
    request: T,
}

/// Requests that are held back, in the order in which they must be sent.
#[derive(Debug)]
pub(crate) struct OrderedQueue<T> {
    held: VecDeque<Queued<T>>,
}

impl<T> Default for OrderedQueue<T> {
    fn default() -> Self {
        Self { held: VecDeque::new() }
    }
}

impl<T> OrderedQueue<T> {
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Appends an operation on these inodes. `awaits`: the inode whose data must be committed first.
    pub fn push(&mut self, place: QueuePosition, touches: Vec<u64>, awaits: Option<u64>, request: T) {
        self.held.push_back(Queued { place: Some(place), touches, awaits, request });
    }

    /// Returns an operation to the front of the queue.
    pub fn push_first(&mut self, place: QueuePosition, touches: Vec<u64>, awaits: Option<u64>, request: T) {
        self.held.push_front(Queued { place: Some(place), touches, awaits, request });
    }

    /// Inserts a request on a file that is independent of its names, such as a commit of its data.
    pub fn push_for(&mut self, ino: u64, request: T) {
        let end = self.first_after_bytes(ino).unwrap_or(self.held.len());
        let last = self.held.range(..end).rposition(|held| held.touches.contains(&ino));
        let held = Queued { place: None, touches: vec![ino], awaits: None, request };
        self.held.insert(last.map_or(0, |last| last + 1), held);
    }

    fn first_after_bytes(&self, ino: u64) -> Option<usize> {
        self.held.iter().position(|held| held.awaits == Some(ino))
    }

    /// The first operation that waits for an inode's data.
    pub fn after_bytes_of(&self, ino: u64) -> Option<QueuePosition> {
        self.held.get(self.first_after_bytes(ino)?)?.place
    }

    /// The data that an operation waited for is committed. None: the operation is not queued.
    pub fn committed(&mut self, place: QueuePosition) -> Option<&mut T> {
        let held = self.held.iter_mut().find(|held| held.place == Some(place))?;
        held.awaits = None;
        Some(&mut held.request)
    }

    /// Makes operations wait for their data again, after the commit that they were to accompany failed. `of`
    /// returns the awaited inode.
    pub fn wait_again(&mut self, of: impl Fn(&T) -> Option<u64>) {
        for held in &mut self.held {
            held.awaits = held.awaits.or_else(|| of(&held.request));
        }
    }

    /// How many operations wait for data.
    pub fn awaiting(&self) -> usize {
        self.held.iter().filter(|held| held.awaits.is_some()).count()
    }

    pub fn get(&self, place: QueuePosition) -> Option<&T> {
        self.held.iter().find(|held| held.place == Some(place)).map(|held| &held.request)
    }

    /// Removes an operation, and the later operations that rely on it.
    pub fn give_up(&mut self, place: QueuePosition, relies: impl Fn(&T) -> bool) -> Vec<(QueuePosition, T)> {
        let Some(at) = self.held.iter().position(|held| held.place == Some(place)) else { return Vec::new() };
        let given_up =
            |held: &Queued<T>| held.place == Some(place) || (held.place.is_some() && relies(&held.request));
        let later = self.held.split_off(at);
        let (lost, remaining): (Vec<Queued<T>>, Vec<Queued<T>>) = later.into_iter().partition(given_up);
        self.held.extend(remaining);
        lost.into_iter().filter_map(|held| Some((held.place?, held.request))).collect()
    }

    /// Removes all requests that match.
    pub fn take(&mut self, wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let held = std::mem::take(&mut self.held).into_iter();
        let (taken, remaining) = held.partition(|held| wanted(&held.request));
        self.held = remaining;
        let taken: VecDeque<Queued<T>> = taken;
        taken.into_iter().map(|held| held.request).collect()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.held.iter_mut().map(|held| &mut held.request)
    }

    /// Takes the next request that may be sent.
    pub fn next(&mut self) -> Option<T> {
        self.held.pop_front_if(|held| held.awaits.is_none()).map(|held| held.request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: u64 = 10;
    const C: u64 = 11;
    const DIR: u64 = 1;

    fn sent(queue: &mut OrderedQueue<&'static str>) -> Vec<&'static str> {
        std::iter::from_fn(|| queue.next()).collect()
    }

    fn queue() -> OrderedQueue<&'static str> {
        let mut queue = OrderedQueue::default();
        for (place, ino, awaits, what) in [
            (1, A, None, "create a"),
            (2, A, Some(A), "link a b"),
            (3, A, Some(A), "unlink a"),
            (4, C, None, "create c"),
            (5, C, Some(C), "link c d"),
        ] {
            queue.push(QueuePosition(place), vec![DIR, ino], awaits, what);
        }
        queue
    }

    #[test]
    fn everything_keeps_its_order_and_names_come_after_the_bytes_that_they_wait_for() {
        let mut queue = queue();
        assert_eq!(sent(&mut queue), ["create a"]);
        queue.push_for(C, "commit c");
        assert_eq!(sent(&mut queue), [""; 0], "c is not made yet");

        queue.push_for(A, "commit a");
        assert_eq!(sent(&mut queue), ["commit a"]);
        assert_eq!((queue.after_bytes_of(A), queue.after_bytes_of(DIR)), (Some(QueuePosition(2)), None));
        assert!(queue.committed(QueuePosition(2)).is_some());
        assert_eq!(sent(&mut queue), ["link a b"]);

        queue.push_for(A, "commit more of a");
        assert_eq!(sent(&mut queue), ["commit more of a"]);
        assert!(queue.committed(QueuePosition(3)).is_some());
        assert_eq!(sent(&mut queue), ["unlink a", "create c", "commit c"]);
        assert_eq!((queue.awaiting(), queue.get(QueuePosition(5))), (1, Some(&"link c d")));
        assert_eq!(queue.give_up(QueuePosition(5), |_| false), [(QueuePosition(5), "link c d")]);
        assert!(queue.is_empty() && queue.committed(QueuePosition(5)).is_none());
    }

    #[test]
    fn a_failed_operation_also_fails_later_ones_that_depend_on_it() {
        let mut queue = queue();
        queue.push_for(A, "unlink, they say");
        let lost = queue.give_up(QueuePosition(2), |what| what.starts_with("unlink"));
        assert_eq!(lost, [(QueuePosition(2), "link a b"), (QueuePosition(3), "unlink a")]);
        assert_eq!(sent(&mut queue), ["create a", "unlink, they say", "create c"]);
        assert!(queue.give_up(QueuePosition(2), |_| true).is_empty());
    }

    #[test]
    fn a_commit_comes_after_what_was_done_to_its_file_without_waiting_for_its_bytes() {
        let mut queue = queue();
        assert!(queue.committed(QueuePosition(5)).is_some());
        queue.push_for(C, "commit c");
        queue.push_for(C, "commit more of c");
        assert!(queue.committed(QueuePosition(2)).is_some() && queue.committed(QueuePosition(3)).is_some());
        let last = ["create c", "link c d", "commit c", "commit more of c"];
        assert_eq!(sent(&mut queue), [["create a", "link a b", "unlink a"].as_slice(), &last].concat());
        let mut queue = self::queue();
        assert_eq!(queue.take(|what| what.starts_with("link")), ["link a b", "link c d"]);
        assert_eq!(sent(&mut queue), ["create a"]);
    }
}
