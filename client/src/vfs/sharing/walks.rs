//! Walks: predicts which of the files that other clients are writing a program visits next. No I/O.
//!
//! Files form a *group* if one listing has shown them without leases, or if one walk has visited them, as
//! `tail jobs/*/log` does. A walk that reaches a file of a group is expected to visit the others too.

use dfs_proto::InodeNo;
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::Duration;

/// Fewer files are no walk and no group.
const FILES_MIN: usize = 4;
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");
/// A longer time between two files ends a walk. A prediction that was refused is not repeated sooner.
const PAUSE: Duration = Duration::from_millis(100);

/// What a walk will probably need.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::vfs) struct Prediction {
    /// The first is the one that it needs now.
    pub files: Vec<InodeNo>,
    /// It opens them. Otherwise it wants only their attributes.
    pub reads: bool,
}

/// Its lock is a leaf. Times are since boot.
pub(in crate::vfs) struct Walks(Mutex<State>);

struct State {
    /// A group is named after its directory, or after the first file of its walk.
    groups: LruCache<InodeNo, InodeNo>,
    /// The files of the current walk, with the times of their last visits.
    visited: BTreeMap<InodeNo, Duration>,
    /// The group that they join if they have none.
    group: InodeNo,
    has_opened: bool,
    last_visit: Duration,
    next_prediction: Duration,
}

impl Default for Walks {
    fn default() -> Self {
        Self(Mutex::new(State {
            groups: LruCache::sparse(REMEMBERED),
            visited: BTreeMap::new(),
            group: InodeNo(0),
            has_opened: false,
            last_visit: Duration::ZERO,
            next_prediction: Duration::ZERO,
        }))
    }
}

impl Walks {
    /// Records the files of a directory that a listing has left without leases.
    pub fn listed(&self, dir: InodeNo, files: &[InodeNo]) {
        if files.len() < FILES_MIN {
            return;
        }

        let mut state = self.0.lock();
        for file in files {
            state.groups.put(*file, dir);
        }
    }

    pub fn is_in_group(&self, file: InodeNo) -> bool {
        self.0.lock().groups.contains(&file)
    }

    pub fn forget(&self, file: InodeNo) {
        self.0.lock().groups.pop(&file);
    }

    /// Records that a program needs a file that has no lease. After a prediction, no other is made until
    /// [`Walks::fetched`].
    pub fn visit(&self, file: InodeNo, is_open: bool, now: Duration) -> Option<Prediction> {
        let mut state = self.0.lock();
        let is_next_file = state.advance(file, now);
        state.has_opened |= is_open;
        if !is_next_file || state.visited.len() < FILES_MIN {
            return None;
        }

        let group = state.groups.get(&file).copied();
        state.join_group(file);
        let group = group?;
        if now < state.next_prediction {
            return None;
        }

        state.next_prediction = Duration::MAX;
        let members = state.groups.iter().filter(|(_, of)| **of == group).map(|(member, _)| *member);
        let unvisited = members.filter(|member| !state.visited.contains_key(member));
        Some(Prediction { files: std::iter::once(file).chain(unvisited).collect(), reads: state.has_opened })
    }

    /// Records that a program has read and closed a file, which may have had a lease.
    pub fn closed(&self, file: InodeNo, now: Duration) {
        let mut state = self.0.lock();
        if now < state.last_visit + PAUSE && state.groups.contains(&file) {
            state.advance(file, now);
            state.has_opened = true;
        }
    }

    /// The requests for the last prediction have ended. The wait for them was no pause of the walk.
    pub fn fetched(&self, was_refused: bool, now: Duration) {
        let mut state = self.0.lock();
        state.last_visit = now;
        state.next_prediction = if was_refused { now + PAUSE } else { now };
    }
}

impl State {
    /// Adds a file to the walk, or begins another walk with it. False: the walk is still at this file.
    fn advance(&mut self, file: InodeNo, now: Duration) -> bool {
        let earlier = self.visited.get(&file).copied();
        let is_same_visit = earlier.is_some_and(|earlier| now < earlier + PAUSE);
        let is_over =
            earlier.is_some() || now >= self.last_visit + PAUSE || self.visited.len() >= REMEMBERED.get();
        if is_over && !is_same_visit {
            self.visited.clear();
            self.has_opened = false;
            self.group = self.groups.peek(&file).copied().unwrap_or(file);
        }

        self.visited.insert(file, now);
        self.last_visit = now;
        !is_same_visit
    }

    /// Gives the walk's newest file a group, and its first files once they are enough.
    fn join_group(&mut self, newest: InodeNo) {
        let group = self.group;
        self.groups.get_or_insert(newest, || group);
        if self.visited.len() == FILES_MIN {
            for file in self.visited.keys() {
                self.groups.get_or_insert(*file, || group);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    const SECOND: Duration = Duration::from_secs(1);

    fn listed(files: Range<u64>) -> Walks {
        let walks = Walks::default();
        walks.listed(InodeNo(1000), &files.map(InodeNo).collect::<Vec<_>>());
        walks.listed(InodeNo(2000), &[2001, 2002, 2003, 2004].map(InodeNo));
        walks
    }

    /// Visits each file twice, as `stat` and `read` do. Returns the predicted files.
    fn walk(walks: &Walks, files: Range<u64>, now: Duration) -> Vec<u64> {
        let predictions =
            files.flat_map(|file| [file; 2]).filter_map(|file| walks.visit(InodeNo(file), false, now));
        let mut predicted: Vec<_> =
            predictions.flat_map(|prediction| prediction.files).map(InodeNo::get).collect();
        predicted.sort_unstable();
        predicted
    }

    #[test]
    fn the_fourth_file_of_a_listing_predicts_the_rest_of_it() {
        let walks = listed(1..8);
        assert!(walk(&walks, 1..4, SECOND).is_empty());
        assert_eq!(walk(&walks, 4..5, SECOND), [4, 5, 6, 7]);
    }

    #[test]
    fn files_that_were_not_listed_are_predicted_from_their_second_walk_on() {
        let walks = listed(20..30);
        assert!(walk(&walks, 1..8, SECOND).is_empty());
        assert_eq!(walk(&walks, 1..8, 2 * SECOND), [4, 5, 6, 7]);
    }

    #[test]
    fn a_walk_that_closes_files_reads_and_is_not_expected_to_return_to_them() {
        let walks = listed(1..6);
        walk(&walks, 1..3, SECOND);
        walks.closed(InodeNo(3), SECOND);

        let rest = Prediction { files: vec![InodeNo(4), InodeNo(5)], reads: true };
        assert_eq!(walks.visit(InodeNo(4), false, SECOND), Some(rest));
    }

    #[test]
    fn files_with_pauses_between_them_are_no_walk() {
        let walks = listed(1..8);
        for file in 1..8 {
            assert_eq!(walks.visit(InodeNo(file.into()), false, file * PAUSE), None);
        }
    }

    #[test]
    fn a_prediction_waits_for_the_last_one_and_for_a_pause_after_a_refusal() {
        let walks = listed(1..8);
        assert!(!walk(&walks, 1..5, SECOND).is_empty());
        assert!(walk(&walks, 1..5, 2 * SECOND).is_empty());

        walks.fetched(true, 3 * SECOND);
        assert!(walk(&walks, 1..5, 3 * SECOND).is_empty());
        assert!(!walk(&walks, 1..5, 4 * SECOND).is_empty());

        walks.fetched(false, 5 * SECOND);
        assert!(!walk(&walks, 1..5, 5 * SECOND).is_empty());
    }
}
