//! Decides what becomes of buffered data whose lease was lost. No I/O.
//!
//! | other clients have | positional writes | appends |
//! |---|---|---|
//! | changed names, mode, owner, times or other ranges | stay | move to the end |
//! | written the same ranges, or shrunk the file | conflict | move to the end |
//!
//! Chunks are append-only, so a range that maps to the same chunk bytes as before was not written.
//!
//! If compaction has moved a range and another client has also changed the inode, the range counts as
//! changed. Writes that follow an unanswered asynchronous resize conflict with any change of the inode,
//! because the leader then refuses the resize.
//!
//! An append is committed once. The layout shows whether sealing has applied a prepared commit. If the file
//! no longer uses that chunk, the bytes are compared, so another client's identical append at that offset can
//! be mistaken for this one's. If they cannot be read, the data is appended again.

use crate::data::AttrSet;
use crate::data::write::outage::{Buffered, Pieces, Rewrite};
use bytes::Bytes;
use dfs_proto::FsError;
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::{Attr, ErrorCode, Slice, Timestamp};
use std::ops::Range;

/// Why buffered data must not be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::vfs) enum Conflict {
    #[error("another client has written the same part of the file")]
    Overwritten,
    #[error("another client has truncated the file")]
    Truncated,
    #[error("another client has removed or replaced the file")]
    Removed,
    #[error("another client has made the file immutable or append-only")]
    Protected,
    #[error("another client has changed the file")]
    Changed,
    #[error("it was written under a lock that has been lost")]
    LockLost,
}

impl From<Conflict> for FsError {
    fn from(conflict: Conflict) -> Self {
        Self::new(ErrorCode::ErrorConflict, conflict.to_string())
    }
}

/// A commit that may have taken effect without the client's knowledge. Sealing applies prepared commits.
#[derive(Clone, Debug, Default)]
pub(super) struct UncertainCommit {
    pub slices: Vec<Slice>,
    pub mtime: Option<Timestamp>,
    pub ctime: Option<Timestamp>,
}

/// What this client knows of a file from before it lost the lease.
#[derive(Clone, Debug, Default)]
pub(super) struct Baseline {
    /// None: they were not cached.
    pub attr: Option<Attr>,
    /// Slices that no other client has written since.
    pub slices: Vec<Slice>,
    /// The range in which `slices` is complete.
    pub window: Range<u64>,
    pub uncertain: Vec<UncertainCommit>,
    /// Synchronous appends that have failed. The program may repeat them.
    pub withdrawn: Pieces,
}

pub(super) fn range_of(slice: &Slice) -> Range<u64> {
    slice.file_offset..slice.file_offset + slice.length
}

pub(super) fn span((offset, bytes): &(u64, Bytes)) -> Range<u64> {
    *offset..offset + bytes.len() as u64
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|common| !common.is_empty())
}

/// Two slices with the same mapping have the same bytes wherever they overlap.
fn mapping(slice: &Slice) -> (u64, u64) {
    (slice.chunk, slice.chunk_offset.wrapping_sub(slice.file_offset))
}

/// The part of a slice within a range.
pub(super) fn trim(slice: &Slice, range: &Range<u64>) -> Option<Slice> {
    let Range { start, end } = overlap(&range_of(slice), range)?;
    let chunk_offset = slice.chunk_offset + (start - slice.file_offset);
    Some(Slice { file_offset: start, chunk_offset, length: end - start, ..*slice })
}

/// The parts of `pieces` within a range.
pub(super) fn within(pieces: &[(u64, Bytes)], range: &Range<u64>) -> Pieces {
    let first = pieces.partition_point(|piece| span(piece).end <= range.start);
    let part = |piece: &(u64, Bytes)| {
        let common = overlap(&span(piece), range)?;
        let index = |offset: u64| usize::try_from(offset - piece.0).expect("within the piece");
        Some((common.start, piece.1.slice(index(common.start)..index(common.end))))
    };
    pieces[first..].iter().map_while(part).collect()
}

/// Whether `pieces` have all of these bytes, at this offset.
pub(super) fn contains(pieces: &[(u64, Bytes)], wanted: &(u64, Bytes)) -> bool {
    within(pieces, &span(wanted)).iter().flat_map(|(_, bytes)| bytes.iter()).eq(wanted.1.iter())
}

impl Baseline {
    /// Whether the data can be committed as it is: no other client has changed the inode since version
    /// `lost_at`. Each uncertain commit accounts for at most one version, and the last change must be one of
    /// them.
    pub fn is_current(&self, lost_at: u64, now: &Attr) -> bool {
        let is_last = |commit: &UncertainCommit| commit.ctime == now.ctime && commit.mtime == now.mtime;
        let is_untouched = match now.version.checked_sub(lost_at) {
            // The version may have been predicted for an operation that was then refused.
            Some(0) => self.attr.is_none_or(|old| old.size == now.size && old.mtime == now.mtime),
            Some(changes) => changes <= self.uncertain.len() as u64 && self.uncertain.iter().any(is_last),
            None => false,
        };
        is_untouched && self.withdrawn.is_empty()
    }

    pub fn uncertain_slices(&self) -> impl Iterator<Item = &Slice> {
        self.uncertain.iter().flat_map(|commit| &commit.slices)
    }

    /// Adapts buffered changes to the file as it is `now`. `layout` has its slices in the buffered ranges.
    pub fn merge(
        &self,
        buffered: &Buffered,
        now: &Attr,
        layout: &[Slice],
        time: Timestamp,
    ) -> Result<Rewrite, Conflict> {
        let tail = self.movable_from(buffered, layout);
        let mut pieces = within(&buffered.pieces, &(0..tail));
        self.check_in_place(&pieces, now, layout)?;

        let new_end = pieces.last().map_or(0, |last| span(last).end).max(now.size);
        let mut offset = new_end;
        for (_, bytes) in self.without_withdrawn(within(&buffered.pieces, &(tail..u64::MAX))) {
            let length = bytes.len() as u64;
            pieces.push((offset, bytes));
            offset += length;
        }

        let was_privileged = self.attr.is_some_and(|old| old.is_privileged());
        Ok(Rewrite {
            // Programs that compare times must notice the merged data.
            mtime: (!self.has_own_mtime(now)).then_some(time),
            kill_priv: now.is_privileged() && !was_privileged && !pieces.is_empty(),
            buffered: Buffered {
                pieces,
                appended_from: Some(new_end),
                set: self.merge_attrs(buffered.set, now)?,
            },
        })
    }

    /// Where the appended data begins that is not in the file, and that no committed data of this client
    /// follows.
    fn movable_from(&self, buffered: &Buffered, layout: &[Slice]) -> u64 {
        let Some(appended_from) = buffered.appended_from else { return u64::MAX };
        let last_run = buffered.pieces.chunk_by(|before, piece| span(before).end == piece.0).next_back();
        let is_applied = |own: &&Slice| {
            let shows =
                |slice: &Slice| mapping(slice) == mapping(own) && range_of(slice).contains(&own.file_offset);
            layout.iter().any(shows)
        };

        let applied_ends = self.uncertain_slices().filter(is_applied).map(|own| range_of(own).end);
        let committed_end = self.attr.map(|old| old.size);
        applied_ends.chain(committed_end).chain(last_run.map(|run| run[0].0)).fold(appended_from, u64::max)
    }

    fn without_withdrawn(&self, mut appended: Pieces) -> Pieces {
        for failed in &self.withdrawn {
            if contains(&appended, failed) {
                let Range { start, end } = span(failed);
                appended = [within(&appended, &(0..start)), within(&appended, &(end..u64::MAX))].concat();
            }
        }
        appended
    }

    fn check_in_place(&self, pieces: &Pieces, now: &Attr, layout: &[Slice]) -> Result<(), Conflict> {
        let overwrites = pieces.first().is_some_and(|(offset, _)| *offset < now.size);
        if now.flags & FLAG_IMMUTABLE != 0 || (now.flags & FLAG_APPEND != 0 && overwrites) {
            return Err(Conflict::Protected);
        }
        if pieces.is_empty() {
            return Ok(());
        }

        let old = self.attr.ok_or(Conflict::Changed)?;
        if now.size < old.size {
            return Err(Conflict::Truncated);
        }

        let mut known: Vec<&Slice> = self.slices.iter().chain(self.uncertain_slices()).collect();
        known.sort_unstable_by_key(|slice| (mapping(slice), slice.file_offset));
        for slice in layout {
            for range in within(pieces, &range_of(slice)).iter().map(span) {
                // A program can set the mtime back, so it counts only where the old layout is unknown.
                let is_unknown =
                    range.end <= old.size && overlap(&range, &self.window).as_ref() != Some(&range);
                let is_unchanged =
                    is_covered(&known, slice, &range) || (is_unknown && self.has_own_mtime(now));
                if !is_unchanged {
                    return Err(Conflict::Overwritten);
                }
            }
        }
        Ok(())
    }

    pub fn has_own_mtime(&self, now: &Attr) -> bool {
        let uncertain = self.uncertain.iter().map(|commit| commit.mtime);
        uncertain.chain(self.attr.map(|old| old.mtime)).any(|mtime| mtime == now.mtime)
    }

    /// Another client's change of an attribute is the later one, and wins.
    pub fn merge_attrs(&self, set: AttrSet, now: &Attr) -> Result<AttrSet, Conflict> {
        if set == AttrSet::default() {
            return Ok(set);
        }
        let old = self.attr.ok_or(Conflict::Changed)?;

        // Another client may have changed the ACL and left the mode.
        let is_own_change = old.version == now.version || (self.has_own_mtime(now) && now.ctime == now.mtime);
        if set.removes_acl && now.has_acl && !is_own_change {
            return Err(Conflict::Changed);
        }

        let mut merged = AttrSet {
            mode: set.mode.filter(|_| old.mode == now.mode),
            uid: set.uid.filter(|_| old.uid == now.uid),
            gid: set.gid.filter(|_| old.gid == now.gid),
            atime: set.atime,
            mtime: set.mtime.filter(|_| self.has_own_mtime(now)),
            removes_acl: set.removes_acl && old.mode == now.mode,
        };
        // A later write or chown would have cleared the set-id bits.
        if !self.has_own_mtime(now) || old.uid != now.uid || old.gid != now.gid {
            merged.kill_priv();
        }
        Ok(merged)
    }
}

/// Whether known slices, sorted by mapping and offset, have the bytes that `slice` has in a range.
fn is_covered(known: &[&Slice], slice: &Slice, range: &Range<u64>) -> bool {
    let first = known.partition_point(|known| mapping(known) < mapping(slice));
    let same = known[first..].iter().take_while(|known| mapping(known) == mapping(slice));
    let extend = |end: u64, next: Range<u64>| if next.contains(&end) { next.end } else { end };
    same.map(|known| range_of(known)).fold(range.start, extend) >= range.end
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos: 0 })
    }

    fn file(size: u64, mtime: i64) -> Attr {
        Attr { size, mtime: at(mtime), ctime: at(mtime), mode: 0o644, ..Attr::default() }
    }

    fn slice(chunk: u64, range: Range<u64>) -> Slice {
        let length = range.end - range.start;
        Slice { file_offset: range.start, chunk, chunk_offset: range.start, length, envelope: None }
    }

    /// A file of ten bytes in chunk 1.
    fn baseline() -> Baseline {
        Baseline {
            attr: Some(file(10, 1)),
            slices: vec![slice(1, 0..10)],
            window: 0..u64::MAX,
            ..Baseline::default()
        }
    }

    fn pieces(parts: &[(u64, &'static str)]) -> Pieces {
        parts.iter().map(|(offset, text)| (*offset, Bytes::from(*text))).collect()
    }

    fn written(offset: u64) -> Buffered {
        Buffered { pieces: pieces(&[(offset, "abcd")]), ..Buffered::default() }
    }

    fn appended() -> Buffered {
        Buffered { appended_from: Some(10), ..written(10) }
    }

    fn merge(old: &Baseline, buffered: &Buffered, now: Attr, layout: &[Slice]) -> Result<Pieces, Conflict> {
        old.merge(buffered, &now, layout, Timestamp::default()).map(|rewrite| rewrite.buffered.pieces)
    }

    #[test]
    fn what_this_client_may_have_changed_itself_is_no_change_of_others() {
        let commit = |time| UncertainCommit { slices: Vec::new(), mtime: at(time), ctime: at(time) };
        let old = Baseline { uncertain: vec![commit(2), commit(3)], ..baseline() };
        let is_current = |version, time| old.is_current(7, &Attr { version, ..file(10, time) });
        assert!(is_current(7, 1) && is_current(8, 2) && is_current(8, 3) && is_current(9, 3));
        assert!(!is_current(6, 1) && !is_current(7, 4) && !is_current(9, 4) && !is_current(10, 3));
    }

    #[test]
    fn appends_follow_the_end_of_a_file_that_grew_or_shrank() {
        assert_eq!(
            merge(&baseline(), &appended(), file(13, 2), &[slice(2, 10..13)]),
            Ok(pieces(&[(13, "abcd")]))
        );
        assert_eq!(merge(&baseline(), &appended(), file(0, 2), &[]), Ok(pieces(&[(0, "abcd")])));
    }

    #[test]
    fn an_append_that_sealing_applied_is_not_repeated() {
        let prepared = UncertainCommit { slices: vec![slice(1, 10..12)], ..UncertainCommit::default() };
        let old = Baseline { uncertain: vec![prepared], ..baseline() };
        let applied = [slice(1, 0..12), slice(2, 12..15)];
        assert_eq!(merge(&old, &appended(), file(15, 2), &applied), Ok(pieces(&[(10, "ab"), (15, "cd")])));
        let dropped = [slice(1, 0..10), slice(2, 10..15)];
        assert_eq!(merge(&old, &appended(), file(15, 2), &dropped), Ok(pieces(&[(15, "abcd")])));
    }

    #[test]
    fn an_append_that_a_later_one_has_overtaken_fills_its_hole() {
        let old = Baseline { attr: Some(file(20, 1)), ..baseline() };
        assert_eq!(merge(&old, &appended(), file(30, 2), &[]), Ok(appended().pieces));
    }

    #[test]
    fn a_failed_append_is_left_out_without_a_gap() {
        let old = Baseline { withdrawn: pieces(&[(11, "bc"), (13, "x")]), ..baseline() };
        assert_eq!(merge(&old, &appended(), file(10, 1), &[]), Ok(pieces(&[(10, "a"), (11, "d")])));
    }

    #[test]
    fn a_write_conflicts_only_with_a_change_of_its_range() {
        let layout = [slice(1, 0..5), slice(2, 5..10)];
        assert_eq!(merge(&baseline(), &written(1), file(10, 2), &layout), Ok(written(1).pieces));
        assert_eq!(merge(&baseline(), &written(2), file(10, 1), &layout), Err(Conflict::Overwritten));
        assert_eq!(
            merge(&baseline(), &written(8), file(12, 2), &[slice(1, 0..12)]),
            Err(Conflict::Overwritten)
        );
        assert_eq!(merge(&baseline(), &written(10), file(0, 2), &[]), Err(Conflict::Truncated));
    }

    #[test]
    fn without_the_old_layout_the_mtime_decides() {
        let old = Baseline { attr: Some(file(10, 1)), ..Baseline::default() };
        assert_eq!(merge(&old, &written(1), file(10, 1), &[slice(1, 0..10)]), Ok(written(1).pieces));
        assert_eq!(merge(&old, &written(1), file(10, 2), &[slice(1, 0..10)]), Err(Conflict::Overwritten));
    }

    #[test]
    fn an_acl_that_another_client_may_have_changed_is_not_removed() {
        let set = AttrSet { mode: Some(0o644), removes_acl: true, ..AttrSet::default() };
        let untouched = Attr { has_acl: true, ..file(10, 1) };
        assert_eq!(baseline().merge_attrs(set, &untouched), Ok(set));
        let changed = Attr { version: 1, ctime: at(2), ..untouched };
        assert_eq!(baseline().merge_attrs(set, &changed), Err(Conflict::Changed));
    }

    #[test]
    fn a_later_chmod_wins_but_gives_the_data_no_privileges() {
        let set = AttrSet { mode: Some(0o666), gid: Some(5), ..AttrSet::default() };
        let now = Attr { mode: 0o4700, ..file(10, 1) };
        let rewrite =
            baseline().merge(&Buffered { set, ..appended() }, &now, &[], Timestamp::default()).unwrap();
        assert_eq!(rewrite.buffered.set, AttrSet { mode: None, ..set });
        assert!(rewrite.kill_priv);
    }
}
