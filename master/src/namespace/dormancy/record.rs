//! The record of one dormant session: which locks it may hold, and which inodes it may have open. No I/O.
//!
//! | the leader knew | grants that are logged | orphans that are kept |
//! |---|---|---|
//! | The session's locks and opens | The first one on a file that conflicts | Those that it had open |
//! | Its leases, which allow delegations | Each new range of an open, write-leased file | The leased ones |
//! | Nothing, because of an election | Each new range of any file that existed then | All that existed then |

use crate::namespace::locks::table::{Kind, Lock};
use dfs_proto::InodeNo;
use dfs_proto::v1::{DormantRow, InodeSpan, LockSpan};

/// The most entries in each list of a record.
pub const ENTRIES_MAX: usize = 4096;
/// A session whose locks are unknown forfeits a file after this many different grants on it, which is what
/// one SQLite transaction takes. Otherwise no locks could be delegated for a day after a power cut.
const GRANTS_WHILE_UNKNOWN: usize = 5;

/// What the leader knows of a session's locks on one file.
enum Knowledge<'r> {
    Exact(&'r [LockSpan]),
    /// The client had the write lease, and may have locked anything under it.
    Delegated,
    /// The client has not reclaimed its locks from the leader that wrote the record, or had too many.
    Unknown,
}

pub fn span_of(ino: InodeNo, lock: &Lock) -> LockSpan {
    let exclusive = lock.kind == Kind::Write;
    LockSpan { ino: ino.get(), start: lock.range.start, end: lock.range.end, exclusive }
}

pub fn whole_file(ino: InodeNo) -> LockSpan {
    LockSpan { ino: ino.get(), start: 0, end: u64::MAX, exclusive: true }
}

pub fn conflict(one: &LockSpan, other: &LockSpan) -> bool {
    let overlap = one.ino == other.ino && one.start <= other.end && other.start <= one.end;
    overlap && (one.exclusive || other.exclusive)
}

/// Whether everything that conflicts with `inner` also conflicts with `outer`, on the same file.
pub fn covers(outer: &LockSpan, inner: &LockSpan) -> bool {
    outer.start <= inner.start && inner.end <= outer.end && (outer.exclusive || !inner.exclusive)
}

fn knowledge(row: &DormantRow, ino: u64) -> Knowledge<'_> {
    if ino < row.unknown_below {
        return Knowledge::Unknown;
    }
    if row.delegated.binary_search(&ino).is_ok() {
        return Knowledge::Delegated;
    }

    let first = row.locks.partition_point(|lock| lock.ino < ino);
    let end = row.locks.partition_point(|lock| lock.ino <= ino);
    Knowledge::Exact(row.locks.get(first..end).unwrap_or_default())
}

/// Whether the session may hold a lock that conflicts with this one.
pub fn may_conflict(row: &DormantRow, lock: &LockSpan) -> bool {
    match knowledge(row, lock.ino) {
        Knowledge::Exact(held) => held.iter().any(|held| conflict(held, lock)),
        Knowledge::Delegated | Knowledge::Unknown => true,
    }
}

/// Whether these grants have cost the session all its locks on a file, whichever it lists when it returns.
/// `requested`: how many of them are not inherited.
pub fn has_forfeited(row: &DormantRow, ino: u64, grants: &[LockSpan], requested: usize) -> bool {
    match knowledge(row, ino) {
        Knowledge::Exact(_) => grants.iter().any(|grant| may_conflict(row, grant)),
        Knowledge::Delegated => false,
        Knowledge::Unknown => requested >= GRANTS_WHILE_UNKNOWN,
    }
}

pub fn contains(spans: &[InodeSpan], ino: InodeNo) -> bool {
    let at = spans.partition_point(|span| span.last < ino.get());
    spans.get(at).is_some_and(|span| span.first <= ino.get())
}

/// Covers ascending inode numbers with at most [`ENTRIES_MAX`] spans, by bridging the smallest gaps.
pub fn spans_of(inos: impl Iterator<Item = InodeNo>) -> Vec<InodeSpan> {
    let mut spans: Vec<_> = inos.map(|ino| InodeSpan { first: ino.get(), last: ino.get() }).collect();
    let mut bridged = 1_u64;
    loop {
        spans.dedup_by(|next, span| {
            let joins = next.first - span.last <= bridged;
            if joins {
                span.last = next.last;
            }
            joins
        });

        if spans.len() <= ENTRIES_MAX {
            return spans;
        }
        bridged = bridged.saturating_mul(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_inodes_are_covered_exactly() {
        let spans = spans_of([3, 4, 5, 7].map(InodeNo).into_iter());
        let covered: Vec<u64> = (0..10).filter(|ino| contains(&spans, InodeNo(*ino))).collect();
        assert_eq!((spans.len(), covered), (2, vec![3, 4, 5, 7]));
    }

    #[test]
    fn many_inodes_are_all_covered_by_a_bounded_list() {
        let inos = || (1..20_000_u64).map(|n| n * n).chain([u64::MAX]).map(InodeNo);
        let spans = spans_of(inos());
        assert!(spans.len() <= ENTRIES_MAX);
        assert!(inos().all(|ino| contains(&spans, ino)));
        assert!(!contains(&spans, InodeNo(1 << 40)));
    }
}
