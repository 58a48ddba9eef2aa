//! In-flight mutations of this client. Other clients can see a mutation's effect before its answer arrives
//! here, so the cache is bypassed for what it touches until then, and for a while longer if no answer comes.

use dfs_proto::InodeNo;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How long an abandoned mutation may still take effect. It exceeds both the master's processing time and the
/// retry period of a request.
const AFTERMATH: Duration = Duration::from_secs(90);

/// What a mutation touches: inodes, and names together with their directories.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    pub inos: Vec<InodeNo>,
    pub names: Vec<(InodeNo, Vec<u8>)>,
}

impl Touched {
    pub fn inode(ino: InodeNo) -> Self {
        Self { inos: vec![ino], names: Vec::new() }
    }

    pub fn name(dir: InodeNo, name: &[u8]) -> Self {
        Self::default().and_name(dir, name)
    }

    /// The inodes, without the directories of the names.
    pub(super) fn changed_themselves(&self) -> impl Iterator<Item = InodeNo> {
        self.inos.iter().copied().filter(|ino| self.names.iter().all(|(dir, _)| dir != ino))
    }

    /// Adds an inode, if one is given.
    #[must_use]
    pub fn and(mut self, ino: Option<InodeNo>) -> Self {
        self.inos.extend(ino);
        self
    }

    #[must_use]
    pub fn and_name(mut self, dir: InodeNo, name: &[u8]) -> Self {
        self.inos.push(dir);
        self.names.push((dir, name.to_vec()));
        self
    }
}

struct Mutation {
    id: u64,
    touched: Touched,
    /// Set when the mutation is abandoned: when it expires.
    until: Option<Duration>,
}

#[derive(Default)]
struct MutationList {
    next: u64,
    in_flight: Vec<Mutation>,
}

/// The mutations that are in flight, or were abandoned recently.
#[derive(Default)]
pub struct InFlightMutations {
    count: AtomicUsize,
    all: Mutex<MutationList>,
}

impl InFlightMutations {
    fn lock(&self) -> MutexGuard<'_, MutationList> {
        self.all.lock()
    }

    /// Registers a mutation.
    pub fn begin(&self, touched: Touched) -> u64 {
        let mut all = self.lock();
        all.next += 1;
        let id = all.next;
        all.in_flight.push(Mutation { id, touched, until: None });
        self.count.store(all.in_flight.len(), Ordering::SeqCst);
        id
    }

    /// Removes a mutation whose outcome is known.
    pub fn end(&self, id: u64) {
        let mut all = self.lock();
        all.in_flight.retain(|mutation| mutation.id != id);
        self.count.store(all.in_flight.len(), Ordering::SeqCst);
    }

    /// Marks a mutation as abandoned: its outcome will never be known.
    pub fn give_up(&self, id: u64, now: Duration) {
        let mut all = self.lock();
        for mutation in all.in_flight.iter_mut().filter(|mutation| mutation.id == id) {
            mutation.until = Some(now + AFTERMATH);
        }
    }

    /// Whether the list is empty. The caller can then skip reading the clock.
    pub fn is_empty(&self) -> bool {
        self.count.load(Ordering::SeqCst) == 0
    }

    /// Whether an in-flight mutation touches an inode.
    pub fn touches(&self, ino: InodeNo, now: Duration) -> bool {
        self.any(now, |touched| touched.inos.contains(&ino))
    }

    /// Whether an in-flight mutation changes more of an inode than its entries.
    pub fn changes_itself(&self, ino: InodeNo, now: Duration) -> bool {
        self.any(now, |touched| touched.changed_themselves().any(|changed| changed == ino))
    }

    /// Whether an in-flight mutation touches a name.
    pub fn touches_name(&self, dir: InodeNo, name: &[u8], now: Duration) -> bool {
        self.any(now, |touched| touched.names.iter().any(|(of, one)| *of == dir && one == name))
    }

    fn any(&self, now: Duration, touched: impl Fn(&Touched) -> bool) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut all = self.lock();
        all.in_flight.retain(|mutation| mutation.until.is_none_or(|until| now < until));
        self.count.store(all.in_flight.len(), Ordering::SeqCst);
        all.in_flight.iter().any(|mutation| touched(&mutation.touched))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mutation_is_in_flight_until_it_is_answered_or_expires() {
        let in_flight = InFlightMutations::default();
        let dir = InodeNo(1);
        let ino = InodeNo(2);
        let now = Duration::from_secs(1_000);
        assert!(!in_flight.touches(dir, now));

        let first = in_flight.begin(Touched::name(dir, b"a").and(Some(ino)));
        let second = in_flight.begin(Touched::inode(ino));
        assert!(in_flight.touches(dir, now) && in_flight.touches(ino, now));
        assert!(in_flight.touches_name(dir, b"a", now) && !in_flight.touches_name(dir, b"b", now));

        in_flight.end(first);
        assert!(!in_flight.touches(dir, now) && in_flight.touches(ino, now));
        in_flight.give_up(second, now);
        assert!(in_flight.touches(ino, now + AFTERMATH / 2) && !in_flight.touches(ino, now + AFTERMATH));
        assert_eq!(in_flight.count.load(Ordering::SeqCst), 0);
    }
}
