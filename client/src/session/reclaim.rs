//! Reclaim: the open files and locks that a session asserts again after it reconnects.

use dfs_proto::v1::{Cred, HeldLock, Lock, LockState, OpenFile, hold, lock::Type};
use std::collections::{BTreeMap, BTreeSet};

/// The open files and locks that the master has confirmed.
#[derive(Debug, Default)]
pub(super) struct ReclaimSet {
    opens: BTreeMap<u64, OpenFile>,
    /// The open files that more than one user may have written.
    several_writers: BTreeSet<u64>,
    /// By inode and owner; the ranges of one owner never overlap and are in order.
    locks: BTreeMap<(u64, u64), Vec<Range>>,
    /// Locks granted after their callers stopped waiting, while their owners had other requests pending in
    /// the same range.
    unwanted: Vec<Lock>,
    /// Locks granted to callers that may have stopped waiting, by sequence number, with the owner's previous
    /// state of the range.
    unreceived: BTreeMap<u64, (Lock, Vec<Lock>)>,
}

/// Whether two locks of one owner have a byte in common.
pub(super) fn overlap(one: &Lock, other: &Lock) -> bool {
    (one.ino, one.owner) == (other.ino, other.owner) && one.start <= other.end && other.start <= one.end
}

/// The parts of `lock` that lie outside `other`.
pub(super) fn parts_outside(lock: &Lock, other: &Lock) -> impl Iterator<Item = Lock> {
    let before = other.start.checked_sub(1).filter(|end| *end >= lock.start);
    let after = other.end.checked_add(1).filter(|start| *start <= lock.end);
    let before = before.map(|end| Lock { end, ..*lock });
    let after = after.map(|start| Lock { start, ..*lock });
    before.into_iter().chain(after)
}

/// `end` is inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    start: u64,
    end: u64,
    kind: i32,
    pid: u32,
}

impl Range {
    fn to_held_lock(self, ino: u64, owner: u64) -> HeldLock {
        let Self { start, end, kind, pid } = self;
        HeldLock { ino, owner, start, end, r#type: kind, pid }
    }
}

impl ReclaimSet {
    /// Counts one more open. `reader`, `writer`: the opener's credential, if the open is for reading or for
    /// writing.
    pub fn opened(&mut self, ino: u64, reader: Option<&Cred>, writer: Option<&Cred>) {
        let open = self.opens.entry(ino).or_insert_with(|| OpenFile { ino, ..OpenFile::default() });
        open.count += 1;
        if open.writer.as_ref().zip(writer).is_some_and(|(earlier, writer)| earlier.uid != writer.uid) {
            self.several_writers.insert(ino);
        }
        for (held, new) in [(&mut open.reader, reader), (&mut open.writer, writer)] {
            if let Some(new) = new {
                *held = Some(new.clone());
            }
        }
    }

    pub fn writer(&self, ino: u64) -> Option<&Cred> {
        self.opens.get(&ino)?.writer.as_ref()
    }

    pub fn has_several_writers(&self, ino: u64) -> bool {
        self.several_writers.contains(&ino)
    }

    pub fn closed(&mut self, ino: u64) {
        if let Some(open) = self.opens.get_mut(&ino) {
            open.count -= 1;
            if open.count == 0 {
                self.opens.remove(&ino);
                self.several_writers.remove(&ino);
                // As the master does: nothing can release these locks any more.
                self.drop_locks_on(ino);
            }
        }
    }

    /// Records a lock or an unlock. It replaces whatever its owner held in the range.
    pub fn set_lock(&mut self, lock: &Lock) {
        for (_, before) in self.unreceived.values_mut() {
            // This lock now supersedes the saved state of its range.
            let (under, others): (Vec<Lock>, Vec<Lock>) =
                before.drain(..).partition(|old| overlap(old, lock));
            before.extend(others);
            before.extend(under.iter().flat_map(|old| parts_outside(old, lock)));
        }

        let ranges = self.locks.entry((lock.ino, lock.owner)).or_default();
        let mut remaining = Vec::with_capacity(ranges.len() + 2);
        for range in ranges.drain(..) {
            if range.end < lock.start || range.start > lock.end {
                remaining.push(range);
                continue;
            }
            if range.start < lock.start {
                remaining.push(Range { end: lock.start - 1, ..range });
            }
            if range.end > lock.end {
                remaining.push(Range { start: lock.end + 1, ..range });
            }
        }

        if lock.r#type != Type::Unlock as i32 {
            remaining.push(Range { start: lock.start, end: lock.end, kind: lock.r#type, pid: lock.pid });
        }
        remaining.sort_unstable_by_key(|range| range.start);

        if remaining.is_empty() {
            self.locks.remove(&(lock.ino, lock.owner));
        } else {
            *ranges = remaining;
        }
    }

    pub fn release_locks(&mut self, ino: u64, owner: u64) {
        self.locks.remove(&(ino, owner));
        self.unreceived.retain(|_, (lock, _)| (lock.ino, lock.owner) != (ino, owner));
    }

    /// Records a granted lock and the state that it replaced, in case the caller has stopped waiting:
    /// [`Self::take_unreceived`].
    pub fn hand_over(&mut self, seq: u64, lock: Lock, before: Vec<Lock>) {
        self.unreceived.insert(seq, (lock, before));
    }

    /// The caller received the lock.
    pub fn taken(&mut self, seq: u64) {
        self.unreceived.remove(&seq);
    }

    /// The caller had stopped waiting. Returns the lock and the state to restore, except where the owner has
    /// set other locks since. None: no lock was granted.
    pub fn take_unreceived(&mut self, seq: u64) -> Option<(Lock, Vec<Lock>)> {
        self.unreceived.remove(&seq)
    }

    pub fn has_locks_on(&self, ino: u64) -> bool {
        self.locks.range((ino, 0)..=(ino, u64::MAX)).next().is_some()
    }

    pub fn has_locks(&self, ino: u64, owner: u64) -> bool {
        self.locks.contains_key(&(ino, owner))
    }

    /// How many locks there are.
    pub fn count_locks(&self) -> usize {
        self.locks.values().map(Vec::len).sum()
    }

    /// The conflicting lock of another owner that has the lowest start offset.
    pub fn conflict(&self, lock: &Lock) -> Option<LockState> {
        if lock.r#type == Type::Unlock as i32 {
            return None;
        }

        let write = Type::Write as i32;
        let others = self.on_file(lock.ino).filter(|(owner, _)| *owner != lock.owner);
        let conflicting = others.map(|(_, range)| range).filter(|range| {
            let overlaps = range.start <= lock.end && range.end >= lock.start;
            overlaps && (range.kind == write || lock.r#type == write)
        });

        conflicting.min_by_key(|range| range.start).map(|range| LockState {
            held: true,
            start: range.start,
            end: range.end,
            r#type: range.kind,
            pid: range.pid,
            alone: false,
        })
    }

    fn on_file(&self, ino: u64) -> impl Iterator<Item = (u64, Range)> {
        let owners = self.locks.range((ino, 0)..=(ino, u64::MAX));
        owners.flat_map(|((_, owner), ranges)| ranges.iter().map(|range| (*owner, *range)))
    }

    /// The locks on one file.
    pub fn locks_on(&self, ino: u64) -> Vec<HeldLock> {
        self.on_file(ino).map(|(owner, range)| range.to_held_lock(ino, owner)).collect()
    }

    pub fn drop_locks_on(&mut self, ino: u64) {
        self.locks.retain(|(locked, _), _| *locked != ino);
        self.unreceived.retain(|_, (lock, _)| lock.ino != ino);
    }

    /// Records a request that gives up locks.
    pub fn apply_unlock(&mut self, unlock: &hold::Op) {
        match unlock {
            hold::Op::Lock(lock) => self.set_lock(lock),
            hold::Op::ReleaseLocks(release) => self.release_locks(release.ino, release.owner),
            _ => {}
        }
    }

    pub fn has_any_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    pub fn is_open(&self, ino: u64) -> bool {
        self.opens.contains_key(&ino)
    }

    /// After a hello, the master knows only the locks that the hello lists.
    pub fn forget_unwanted(&mut self) {
        self.unwanted.clear();
    }

    /// Records a granted lock that no caller waits for. Its release waits for the outcome of another request
    /// in its range.
    pub fn mark_unwanted(&mut self, lock: Lock) {
        self.unwanted.push(lock);
    }

    /// That other request was answered. Takes the unwanted locks in its range.
    pub fn unwanted_under(&mut self, later: &Lock) -> Vec<Lock> {
        self.unwanted.extract_if(.., |lock| overlap(later, lock)).collect()
    }

    /// The requests that restore a lock's range to the recorded state. They undo a lock that was granted to a
    /// program that no longer waits for it.
    pub fn restore(&self, lock: &Lock) -> Vec<Lock> {
        let mut steps = Vec::new();
        let mut step = |start: u64, end: u64, kind: i32, pid: u32| {
            steps.push(Lock { start, end, r#type: kind, pid, wait: false, ..*lock });
        };
        let mut at = Some(lock.start);

        for range in self.locks.get(&(lock.ino, lock.owner)).into_iter().flatten() {
            let Some(from) = at else { break };
            if range.end < from || range.start > lock.end {
                continue;
            }
            if range.start > from {
                step(from, range.start - 1, Type::Unlock as i32, lock.pid);
            }
            step(range.start.max(from), range.end.min(lock.end), range.kind, range.pid);
            at = range.end.checked_add(1);
        }

        if let Some(from) = at.filter(|from| *from <= lock.end) {
            step(from, lock.end, Type::Unlock as i32, lock.pid);
        }
        steps
    }

    /// Adds what [`Self::opens`] and [`Self::locks`] returned in another process.
    pub fn load(&mut self, opens: Vec<OpenFile>, locks: &[HeldLock]) {
        self.several_writers.extend(opens.iter().filter(|open| open.count > 1).map(|open| open.ino));
        self.opens.extend(opens.into_iter().map(|open| (open.ino, open)));
        for &HeldLock { ino, owner, start, end, r#type: kind, pid } in locks {
            self.locks.entry((ino, owner)).or_default().push(Range { start, end, kind, pid });
        }
    }

    pub fn opens(&self) -> Vec<OpenFile> {
        self.opens.values().cloned().collect()
    }

    pub fn locks(&self) -> Vec<HeldLock> {
        let ranges = self.locks.iter().flat_map(|(key, ranges)| ranges.iter().map(move |range| (key, range)));
        ranges.map(|((ino, owner), range)| range.to_held_lock(*ino, *owner)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(start: u64, end: u64, kind: Type) -> Lock {
        Lock { ino: 1, owner: 2, start, end, r#type: kind as i32, wait: true, pid: 3 }
    }

    fn ranges(held: &ReclaimSet) -> Vec<(u64, u64, i32)> {
        held.locks().iter().map(|lock| (lock.start, lock.end, lock.r#type)).collect()
    }

    #[test]
    fn a_lock_takes_the_place_of_what_its_owner_had_there() {
        let mut held = ReclaimSet::default();
        held.set_lock(&lock(0, u64::MAX, Type::Read));
        held.set_lock(&lock(10, 19, Type::Write));
        assert_eq!(ranges(&held), [(0, 9, 0), (10, 19, 1), (20, u64::MAX, 0)]);
        held.set_lock(&lock(5, 14, Type::Unlock));
        assert_eq!(ranges(&held), [(0, 4, 0), (15, 19, 1), (20, u64::MAX, 0)]);
        assert!(held.has_locks(1, 2) && !held.has_locks(1, 3));
        held.set_lock(&lock(0, u64::MAX, Type::Unlock));
        assert!(!held.has_locks(1, 2));
    }

    #[test]
    fn a_lock_granted_too_late_is_taken_back_to_what_was_held() {
        let mut held = ReclaimSet::default();
        let shape = |held: &ReclaimSet, wanted: &Lock| -> Vec<(u64, u64, i32)> {
            held.restore(wanted).iter().map(|lock| (lock.start, lock.end, lock.r#type)).collect()
        };
        let unlock = Type::Unlock as i32;
        assert_eq!(shape(&held, &lock(5, 9, Type::Write)), [(5, 9, unlock)]);
        held.set_lock(&lock(0, 6, Type::Read));
        held.set_lock(&lock(8, u64::MAX, Type::Read));
        assert_eq!(shape(&held, &lock(5, 9, Type::Write)), [(5, 6, 0), (7, 7, unlock), (8, 9, 0)]);
        assert_eq!(shape(&held, &lock(9, u64::MAX, Type::Write)), [(9, u64::MAX, 0)]);
    }

    #[test]
    fn opens_are_counted() {
        let mut held = ReclaimSet::default();
        let one = Cred { uid: 1, ..Cred::default() };
        let two = Cred { uid: 2, ..Cred::default() };
        held.opened(4, Some(&one), Some(&one));
        held.opened(4, None, Some(&two));
        held.closed(4);
        assert_eq!(held.opens(), [OpenFile { ino: 4, count: 1, reader: Some(one), writer: Some(two) }]);
        held.closed(4);
        held.closed(4);
        assert!(held.opens().is_empty());
    }
}
