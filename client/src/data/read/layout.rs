//! Layout cache: maps file ranges to chunk ranges. It holds the committed slices that the master returned,
//! updated by this client's own commits.

use crate::leases::{LeaseTerm, Leases};
use dfs_proto::InodeNo;
use dfs_proto::limits::LAYOUT_SLICES_MAX;
use dfs_proto::v1::{CommitSlice, Layout, Slice};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Limit on cached inodes.
const INODES: usize = 16_384;
/// Limit on cached slices of all inodes together.
const SLICES: usize = 1 << 20;
/// Limit on cached slices of one inode. Beyond it, a new window replaces the old one.
const SLICES_EACH: usize = 16 * LAYOUT_SLICES_MAX as usize;
/// Number of change stamps. Inodes share them by inode number.
const CHANGES: usize = 1024;

/// A range of a file: part of a slice, or a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Where it begins in the file, and how long it is.
    pub offset: u64,
    pub length: u64,
    /// The slice that it is part of; none: a hole.
    pub slice: Option<Slice>,
}

/// The slices of one inode within a window of its file. They never overlap.
struct CachedLayout {
    slices: BTreeMap<u64, Slice>,
    from: u64,
    to: u64,
    /// The lease term under which it is valid. None: valid for as long as it is cached.
    term: Option<LeaseTerm>,
    /// The inode version for which the whole window was correct. 0: unknown.
    version: u64,
}

impl CachedLayout {
    fn punch(&mut self, from: u64, to: u64) {
        let before = self.slices.range(..from).next_back().map(|(_, slice)| *slice);
        if let Some(slice) = before
            && slice.file_offset + slice.length > from
        {
            self.slices.insert(slice.file_offset, Slice { length: from - slice.file_offset, ..slice });
            self.insert_tail(slice, to);
        }
        while let Some((&start, &slice)) = self.slices.range(from..to).next() {
            self.slices.remove(&start);
            self.insert_tail(slice, to);
        }
    }

    fn insert_tail(&mut self, slice: Slice, from: u64) {
        if slice.file_offset + slice.length > from {
            let skip = from - slice.file_offset;
            self.slices.insert(
                from,
                Slice {
                    file_offset: from,
                    chunk: slice.chunk,
                    chunk_offset: slice.chunk_offset + skip,
                    length: slice.length - skip,
                    envelope: slice.envelope,
                },
            );
        }
    }

    fn segments(&self, from: u64, to: u64) -> Vec<Segment> {
        let mut segments = Vec::new();
        let mut at = from;
        let before = self.slices.range(..=from).next_back().map(|(start, _)| *start).unwrap_or(from);
        for slice in self.slices.range(before..to).map(|(_, slice)| slice) {
            let end = slice.file_offset + slice.length;
            if end <= at {
                continue;
            }

            if slice.file_offset > at {
                segments.push(Segment { offset: at, length: slice.file_offset - at, slice: None });
                at = slice.file_offset;
            }

            let length = end.min(to) - at;
            segments.push(Segment { offset: at, length, slice: Some(*slice) });
            at += length;
        }

        if at < to {
            segments.push(Segment { offset: at, length: to - at, slice: None });
        }
        segments
    }
}

struct LayoutTable {
    known: lru::LruCache<InodeNo, CachedLayout>,
    slices: usize,
    /// Counts changes of layouts.
    clock: u64,
    /// For each stamp, when the layout of an inode that maps to it last changed.
    changes: Vec<u64>,
}

/// The layout cache.
pub struct Layouts {
    inner: Mutex<LayoutTable>,
    /// The leases that validate entries. None: a private cache for one read, which has just queried the
    /// master.
    leases: Option<Arc<Leases>>,
}

/// Taken before a layout query. A response that a later change has overtaken is not cached.
#[derive(Clone, Copy, Debug)]
pub struct LayoutTicket(u64);

impl LayoutTable {
    fn last_change(&mut self, ino: InodeNo) -> &mut u64 {
        let at = usize::try_from(ino.get() % CHANGES as u64).expect("below CHANGES");
        &mut self.changes[at]
    }

    fn change(&mut self, ino: InodeNo) {
        self.clock += 1;
        *self.last_change(ino) = self.clock;
    }

    fn remove(&mut self, ino: InodeNo) -> Option<CachedLayout> {
        let known = self.known.pop(&ino)?;
        self.slices -= known.slices.len();
        Some(known)
    }

    fn insert(&mut self, ino: InodeNo, known: CachedLayout) {
        self.slices += known.slices.len();
        if let Some((_, old)) = self.known.push(ino, known) {
            self.slices -= old.slices.len();
        }
        while self.slices > SLICES
            && let Some((_, old)) = self.known.pop_lru()
        {
            self.slices -= old.slices.len();
        }
    }
}

impl Layouts {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(leases: Option<Arc<Leases>>) -> Self {
        let most = NonZeroUsize::MIN.saturating_add(INODES - 1);
        let inner = LayoutTable {
            known: lru::LruCache::sparse(most),
            slices: 0,
            clock: 0,
            changes: vec![0; CHANGES],
        };
        Self { inner: Mutex::new(inner), leases }
    }

    fn lock(&self) -> MutexGuard<'_, LayoutTable> {
        self.inner.lock()
    }

    /// The segments of `[from, to)`, if they are cached for this version of the inode (0: any version). An
    /// older layout would show holes where the file has since grown, a newer one where it was truncated.
    #[must_use]
    pub fn get(&self, ino: InodeNo, from: u64, to: u64, version: u64) -> Option<Vec<Segment>> {
        let mut inner = self.lock();
        let known = inner.known.get(&ino)?;
        self.covers(known, ino, from, to, version).then(|| known.segments(from, to))
    }

    /// At most `count` slices from the start of `first` on, and the offset up to which they are complete.
    /// None: `first` is not cached.
    pub(super) fn slices_from(
        &self,
        ino: InodeNo,
        version: u64,
        first: &std::ops::Range<u64>,
        count: usize,
    ) -> Option<(Vec<Slice>, u64)> {
        let mut inner = self.lock();
        let known =
            inner.known.get(&ino).filter(|known| self.covers(known, ino, first.start, first.end, version))?;
        let before = known.slices.range(..=first.start).next_back().map_or(first.start, |(start, _)| *start);
        let mut later = known
            .slices
            .range(before..known.to)
            .map(|(_, slice)| *slice)
            .filter(|slice| slice.file_offset + slice.length > first.start);
        let slices = later.by_ref().take(count).collect();
        Some((slices, later.next().map_or(known.to, |next| next.file_offset)))
    }

    /// The cached slices and their window, even without a lease, unless they are newer than `version`.
    pub(super) fn up_to(&self, ino: InodeNo, version: u64) -> Option<(Vec<Slice>, std::ops::Range<u64>)> {
        let inner = self.lock();
        let known = inner.known.peek(&ino).filter(|known| (1..=version).contains(&known.version))?;
        Some((known.slices.values().copied().collect(), known.from..known.to))
    }

    /// Whether [`Layouts::get`] would hit.
    #[must_use]
    pub fn knows(&self, ino: InodeNo, from: u64, to: u64, version: u64) -> bool {
        self.lock().known.peek(&ino).is_some_and(|known| self.covers(known, ino, from, to, version))
    }

    fn covers(&self, known: &CachedLayout, ino: InodeNo, from: u64, to: u64, version: u64) -> bool {
        let same = version == 0 || known.version == version;
        same && known.from <= from && to <= known.to && self.is_current(ino, known.term)
    }

    /// Whether so many slices of this inode version are cached that a random read should not replace them.
    #[must_use]
    pub fn is_long(&self, ino: InodeNo, version: u64) -> bool {
        self.lock().known.peek(&ino).is_some_and(|known| {
            known.version == version
                && known.slices.len() >= LAYOUT_SLICES_MAX as usize
                && self.is_current(ino, known.term)
        })
    }

    /// Call this before querying the master.
    #[must_use]
    pub fn asking(&self) -> LayoutTicket {
        LayoutTicket(self.lock().clock)
    }

    fn is_current(&self, ino: InodeNo, term: Option<LeaseTerm>) -> bool {
        match (&self.leases, term) {
            (Some(leases), Some(term)) => leases.is_current(ino, term),
            (Some(_), None) => false,
            (None, _) => true,
        }
    }

    /// Caches a response for `[from, to)`, unless the layout has changed since the query or there is no
    /// lease.
    pub fn learn(&self, ino: InodeNo, layout: &Layout, from: u64, to: u64, ticket: LayoutTicket) {
        // Read the term first: if the lease begins later, the change that makes this query stale is already
        // recorded.
        let term = self.leases.as_ref().and_then(|leases| leases.term(ino));
        let mut inner = self.lock();
        if to <= from || *inner.last_change(ino) > ticket.0 || !self.is_current(ino, term) {
            return;
        }

        let version = version_of(layout);
        let grows = |old: &CachedLayout| {
            old.term == term
                && old.from <= from
                && from <= old.to
                // A private cache must keep everything that its read queried.
                && (old.slices.len() < SLICES_EACH || self.leases.is_none())
                // Merging with another version would keep the response from ever being valid.
                && (old.version == version || self.leases.is_none())
        };

        let known = if let Some(mut old) = inner.remove(ino).filter(grows) {
            // Extend the window. Its version is that of its oldest part. Defragmentation merges slices
            // without a new version, so trim any slice, old or new, that crosses an end of the response.
            // Overlapping slices would show a hole after the shorter one.
            if old.to <= to {
                old.slices.split_off(&to);
            }
            old.punch(from, to);

            for slice in &layout.slices {
                old.insert_tail(*slice, from.max(slice.file_offset));
            }
            old.to = old.to.max(to);
            old.version = old.version.min(version);
            old
        } else {
            let slices = layout.slices.iter().map(|slice| (slice.file_offset, *slice)).collect();
            CachedLayout { slices, from, to, term, version }
        };
        inner.insert(ino, known);
    }

    /// Applies slices that this client committed. `version`: the inode's version after the commit, if known.
    pub fn committed(&self, ino: InodeNo, slices: &[CommitSlice], version: Option<u64>) {
        let mut inner = self.lock();
        inner.change(ino);
        // The commit response may arrive late. A layout cached since then has these slices, or their
        // replacements.
        let has_them =
            |known: &CachedLayout| version.is_some_and(|version| (1..=known.version).contains(&version));
        if inner.known.peek(&ino).is_some_and(has_them) {
            return;
        }
        let Some(mut known) = inner.remove(ino) else { return };

        if version == Some(known.version + 1) {
            known.version += 1;
        }
        for slice in slices {
            known.punch(slice.file_offset, slice.file_offset + slice.length);
            known.slices.insert(
                slice.file_offset,
                Slice {
                    file_offset: slice.file_offset,
                    chunk: slice.chunk,
                    chunk_offset: slice.chunk_offset,
                    length: slice.length,
                    envelope: slice.envelope,
                },
            );
        }

        inner.insert(ino, known);
    }

    /// Invalidates a layout that something else has changed, or may change because the lease is being
    /// returned.
    pub fn forget(&self, ino: InodeNo) {
        let mut inner = self.lock();
        inner.change(ino);
        inner.remove(ino);
    }
}

/// The inode version in a response, or 0 if it has none.
fn version_of(layout: &Layout) -> u64 {
    layout.attr.as_ref().map_or(0, |attr| attr.version)
}

/// The offset up to which the response to a query for `[from, to)` is complete.
#[must_use]
pub fn complete_to(layout: &Layout, from: u64, to: u64, requested: u32) -> u64 {
    // Fewer slices than requested means that there are no more, whatever the response says.
    if layout.complete_to <= from && layout.slices.len() < requested as usize {
        return to;
    }
    layout.complete_to.min(to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::Kind;
    use crate::leases::testing::{SEEN, leases};
    use dfs_proto::v1::Attr;
    use proptest::prelude::*;

    fn slice(file_offset: u64, chunk: u64, chunk_offset: u64, length: u64) -> Slice {
        Slice { file_offset, chunk, chunk_offset, length, envelope: None }
    }

    const INO: InodeNo = InodeNo(5);

    fn layouts() -> (Layouts, Arc<Leases>) {
        let (leases, _) = leases();
        leases.granted(INO, Kind::Read, 1, SEEN);
        (Layouts::new(Some(Arc::clone(&leases))), leases)
    }

    #[test]
    fn holes_lie_between_slices_and_a_stale_response_is_not_cached() {
        let (layouts, leases) = layouts();
        let layout = Layout { slices: vec![slice(10, 1, 0, 10), slice(30, 2, 5, 10)], ..Layout::default() };
        let ticket = layouts.asking();
        layouts.committed(INO, &[], None);
        layouts.learn(INO, &layout, 0, 100, ticket);
        assert_eq!(layouts.get(INO, 0, 100, 0), None);

        layouts.learn(INO, &layout, 0, 100, layouts.asking());
        let seen: Vec<_> = layouts
            .get(INO, 5, 50, 0)
            .unwrap()
            .iter()
            .map(|s| (s.offset, s.length, s.slice.map(|slice| slice.chunk)))
            .collect();

        assert_eq!(
            seen,
            [(5, 5, None), (10, 10, Some(1)), (20, 10, None), (30, 10, Some(2)), (40, 10, None)]
        );
        assert_eq!(layouts.get(INO, 0, 101, 0), None);

        // A later version may be longer, and this layout would show a hole there.
        assert_eq!(layouts.get(INO, 0, 100, 1), None);
        let ticket = layouts.asking();
        assert!(leases.recalled(INO, 1, None).is_ok());
        assert_eq!(layouts.get(INO, 0, 100, 0), None);

        layouts.learn(INO, &layout, 0, 100, layouts.asking());
        layouts.forget(INO);
        assert_eq!(leases.finish_return(INO, leases.tenure(INO), None, || true), Ok(Some(1)));
        leases.granted(INO, Kind::Read, 2, SEEN);
        layouts.learn(INO, &layout, 0, 100, ticket);
        assert_eq!(layouts.get(INO, 0, 100, 0), None, "asked for under another lease");

        layouts.learn(INO, &layout, 0, 100, layouts.asking());
        assert!(layouts.get(INO, 0, 100, 0).is_some());
        let private = Layouts::new(None);
        private.learn(INO, &layout, 0, 100, private.asking());
        assert!(private.get(INO, 0, 100, 0).is_some());
    }

    #[test]
    fn windows_that_touch_become_one() {
        let (layouts, _) = layouts();
        let first = Layout { slices: vec![slice(0, 1, 0, 50)], ..Layout::default() };
        let second = Layout { slices: vec![slice(0, 1, 0, 50), slice(50, 2, 0, 50)], ..Layout::default() };
        layouts.learn(INO, &first, 0, 50, layouts.asking());
        layouts.learn(INO, &second, 50, 100, layouts.asking());
        assert_eq!(layouts.get(INO, 0, 100, 0).unwrap().len(), 2);
    }

    #[test]
    fn the_late_answer_to_a_commit_does_not_bring_back_what_was_changed_since() {
        let (layouts, _) = layouts();
        let at_version = |version, slices| {
            let attr = Some(Attr { version, ..Attr::default() });
            Layout { slices, attr, ..Layout::default() }
        };
        let commit = |chunk| [CommitSlice { file_offset: 0, chunk, length: 50, ..CommitSlice::default() }];
        let chunk = |version| layouts.get(INO, 0, 50, version).unwrap()[0].slice.map(|slice| slice.chunk);

        layouts.learn(INO, &at_version(4, vec![slice(0, 1, 0, 50)]), 0, 100, layouts.asking());
        layouts.committed(INO, &commit(2), Some(5));
        assert_eq!(chunk(5), Some(2));

        // Version 6 is a commit. Version 7 punches a hole over it, and its response arrives first.
        layouts.forget(INO);
        layouts.learn(INO, &at_version(7, Vec::new()), 0, 100, layouts.asking());
        layouts.committed(INO, &commit(3), Some(6));
        assert_eq!(chunk(7), None);
    }

    #[test]
    fn one_read_spans_more_slices_than_are_cached() {
        let layouts = Layouts::new(None);
        let page = u64::from(LAYOUT_SLICES_MAX);
        for first in (0..=SLICES_EACH as u64).step_by(LAYOUT_SLICES_MAX as usize) {
            let slices = (first..first + page).map(|at| slice(at * 16, 1, at * 8, 8)).collect();
            let layout = Layout { slices, ..Layout::default() };
            layouts.learn(INO, &layout, first * 16, (first + page) * 16, layouts.asking());
        }
        assert!(layouts.knows(INO, 0, 1 << 20, 0));
    }

    #[test]
    fn pieces_that_became_one_between_two_answers_leave_no_hole() {
        let pieces = |from: u64, to: u64| Layout {
            slices: (from..to).map(|at| slice(at * 10, 1, 1000 - at * 10, 10)).collect(),
            ..Layout::default()
        };
        let one = Layout { slices: vec![slice(0, 2, 0, 100)], ..Layout::default() };
        let (layouts, _) = layouts();
        layouts.learn(INO, &pieces(0, 3), 0, 30, layouts.asking());
        layouts.learn(INO, &one, 30, 100, layouts.asking());

        let rest = Segment { offset: 40, length: 50, slice: Some(slice(30, 2, 30, 70)) };
        assert_eq!(layouts.get(INO, 40, 90, 0), Some(vec![rest]));
        // An older response arrives after a newer one.
        layouts.forget(INO);
        layouts.learn(INO, &one, 0, 100, layouts.asking());
        layouts.learn(INO, &pieces(3, 5), 30, 50, layouts.asking());

        let chunks = |segments: Vec<Segment>| -> Vec<_> {
            segments.iter().map(|part| (part.offset, part.slice.map(|slice| slice.chunk))).collect()
        };
        let seen = layouts.get(INO, 0, 100, 0).map(chunks);
        assert_eq!(seen, Some(vec![(0, Some(2)), (30, Some(1)), (40, Some(1)), (50, Some(2))]));
    }

    proptest! {
        #[test]
        fn own_commits_show_at_once(commits in proptest::collection::vec((0_u64..100, 1_u64..40, 1_u64..5), 1..20)) {
            let (layouts, _) = layouts();
            layouts.learn(INO, &Layout::default(), 0, 200, layouts.asking());
            let mut model: Vec<Option<(u64, u64)>> = vec![None; 200];
            for (nth, (offset, length, chunk)) in commits.into_iter().enumerate() {
                let at = nth as u64 * 1000;
                layouts.committed(INO, &[CommitSlice { file_offset: offset, chunk, chunk_offset: at, length, ..CommitSlice::default() }], None);
                for byte in 0..length { model[(offset + byte) as usize] = Some((chunk, at + byte)); }
            }
            let mut seen: Vec<Option<(u64, u64)>> = Vec::new();
            for segment in layouts.get(INO, 0, 200, 0).unwrap() {
                prop_assert_eq!(segment.offset, seen.len() as u64);
                for byte in 0..segment.length {
                    seen.push(segment.slice.map(|s| (s.chunk, s.chunk_offset + segment.offset - s.file_offset + byte)));
                }
            }
            prop_assert_eq!(seen, model);
        }
    }
}
