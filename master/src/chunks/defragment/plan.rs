//! Defragmentation policy: which files are defragmented, when, and from which pieces.
//!
//! Small random writes leave a file in many slices. The leader notices this when a client reads the file's
//! layout, or when a chunk gets many short extents of it. Once the file has been idle for a while, its slices
//! are copied into a new chunk in file order and merged.
//!
//! `run.rs` carries out the decisions.
//!
//! A run is merged only if it has many short slices, which bounds the write amplification. Slices with holes
//! between them stay as they are. So do those that a snapshot or an explicit backup keeps, until the file is
//! read. Under a history allowance, those of snapshots and versions are never copied.

use dfs_proto::limits::{
    COMPACT_RESTS_DOUBLED, DEFRAGMENT_BELOW, DEFRAGMENT_MEAN, DEFRAGMENT_PATIENCE, DEFRAGMENT_PIECES,
    GATHER_PIECES_MAX, MOVES_PER_COMMAND, RECORD_MAX,
};
use dfs_proto::v1::{GatherPiece, Run, Slice, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

/// The most files that are tracked. A file that does not fit is found again at its next read.
const FILES_MAX: usize = 1 << 16;

/// Whether merging this many slices is worthwhile.
const fn is_worth_it(pieces: usize, length: u64) -> bool {
    pieces >= DEFRAGMENT_PIECES && length <= pieces as u64 * DEFRAGMENT_MEAN
}

/// Whether a file looks fragmented, judging by the slices sent to a client.
#[must_use]
pub fn looks_fragmented(slices: &[Slice]) -> bool {
    slices.len() >= DEFRAGMENT_PIECES
        && is_worth_it(slices.len(), slices.iter().map(|slice| slice.length).sum())
}

/// The state of a file that looked fragmented.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// Its version, and since when it has had that.
    version: u64,
    changed_at: Duration,
    /// When it was queued.
    since: Duration,
    /// The end of its backoff after an incomplete attempt, and the number of such attempts.
    backoff_until: Duration,
    failures: u32,
    /// The version at which its defragmentation finished.
    done: Option<u64>,
    /// A client has read its layout. Until then it is not worth racing a writer, or doubling a snapshot.
    is_read: bool,
}

/// Files that looked fragmented.
#[derive(Default, Debug)]
pub struct Fragmented(BTreeMap<InodeNo, Seen>);

impl Fragmented {
    /// Records that a reader found a file fragmented at this version. `now`: time since boot.
    pub fn note(&mut self, ino: InodeNo, version: u64, now: Duration) {
        self.note_written(ino, version, now);
        if let Some(seen) = self.0.get_mut(&ino).filter(|seen| !seen.is_read) {
            *seen = Seen { is_read: true, done: None, since: now, backoff_until: Duration::ZERO, ..*seen };
        }
    }

    #[must_use]
    pub fn is_read(&self, ino: InodeNo) -> bool {
        self.0.get(&ino).is_some_and(|seen| seen.is_read)
    }

    /// Records that a file was written in many small pieces.
    pub fn note_written(&mut self, ino: InodeNo, version: u64, now: Duration) {
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&ino) {
            return;
        }

        let fresh = Seen {
            version,
            changed_at: now,
            since: now,
            backoff_until: Duration::ZERO,
            failures: 0,
            done: None,
            is_read: false,
        };

        let seen = self.0.entry(ino).or_insert(fresh);
        if seen.done.is_some_and(|done| done != version) {
            *seen = fresh;
        }
    }

    /// The number of queued files.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.0.values().filter(|seen| seen.done.is_none()).count() as u64
    }

    /// The next queued file after `ino`.
    #[must_use]
    pub fn next(&self, ino: InodeNo) -> Option<InodeNo> {
        let mut later = self.0.range(InodeNo(ino.get().saturating_add(1))..);
        later.find(|(_, seen)| seen.done.is_none()).map(|(ino, _)| *ino)
    }

    /// Whether a file is in backoff, whatever its version.
    #[must_use]
    pub fn is_backing_off(&self, ino: InodeNo, now: Duration) -> bool {
        self.0.get(&ino).is_some_and(|seen| seen.backoff_until > now)
    }

    /// Whether a file, now at `version`, is due: it has been idle for `after`, or has kept changing for too
    /// long.
    pub fn is_due(&mut self, ino: InodeNo, version: u64, now: Duration, after: Duration) -> bool {
        let Some(seen) = self.0.get_mut(&ino) else { return false };
        if seen.version != version {
            seen.version = version;
            seen.changed_at = now;
        }
        let is_overdue = seen.is_read && seen.since + after * DEFRAGMENT_PATIENCE <= now;
        let waited = seen.changed_at + after <= now || is_overdue;
        waited && seen.backoff_until <= now
    }

    /// Marks a file as finished at this version.
    pub fn done(&mut self, ino: InodeNo, version: u64) {
        // Leave space for other files. This one is checked once more at its next read.
        if self.0.len() > FILES_MAX / 2 {
            self.0.remove(&ino);
        } else if let Some(seen) = self.0.get_mut(&ino) {
            seen.done = Some(version);
        }
    }

    /// Backs off for `rest` after an incomplete attempt, doubling with each further one.
    pub fn back_off(&mut self, ino: InodeNo, now: Duration, rest: Duration) {
        if let Some(seen) = self.0.get_mut(&ino) {
            seen.backoff_until = now + rest * (1 << seen.failures.min(COMPACT_RESTS_DOUBLED));
            seen.since = now;
            seen.failures = seen.failures.saturating_add(1);
        }
    }

    /// Removes a file that no longer exists.
    pub fn forget(&mut self, ino: InodeNo) {
        self.0.remove(&ino);
    }
}

/// A run under construction.
#[derive(Default)]
struct Growing {
    run: Run,
    length: u64,
    /// The chunks that hold its slices.
    chunks: Vec<u64>,
}

impl Growing {
    /// Appends a slice if it directly follows the run and fits.
    fn takes(&mut self, at: ByteOffset, slice: &SliceRow, sources_max: usize) -> bool {
        let pieces = self.run.slices.len();
        let is_new = !self.chunks.contains(&slice.chunk);
        let fits = self.length + slice.length <= RECORD_MAX as u64
            && pieces < MOVES_PER_COMMAND
            && self.chunks.len() + usize::from(is_new) <= sources_max;
        if pieces > 0 && (self.run.file_offset + self.length != at.get() || !fits) {
            return false;
        }

        if pieces == 0 {
            self.run.file_offset = at.get();
        }
        self.chunks.extend(is_new.then_some(slice.chunk));
        self.run.slices.push(*slice);
        self.length += slice.length;
        true
    }
}

/// Finds the runs worth merging in a page of a file's slices. Also returns the start of the next page, which
/// includes a run that this page cut off. `may_move`: whether a slice can be copied now and is not shared
/// with another file.
///
/// # Errors
/// Those of `may_move`.
pub fn runs(
    ino: InodeNo,
    slices: &[(ByteOffset, SliceRow)],
    sources_max: usize,
    mut may_move: impl FnMut(ByteOffset, &SliceRow) -> io::Result<bool>,
) -> io::Result<(Vec<Run>, ByteOffset)> {
    let mut runs = Vec::new();
    let mut growing = Growing::default();
    for (at, slice) in slices {
        let moves = slice.length < DEFRAGMENT_BELOW && may_move(*at, slice)?;
        if moves && growing.takes(*at, slice, sources_max) {
            continue;
        }
        runs.push(std::mem::take(&mut growing));
        if moves {
            growing.takes(*at, slice, sources_max);
        }
    }

    let end = slices.last().map_or(ByteOffset(0), |(at, slice)| *at + ByteLen(slice.length));
    let is_cut_off = !growing.run.slices.is_empty() && !runs.is_empty();
    let next = if is_cut_off { ByteOffset(growing.run.file_offset) } else { end };
    if !is_cut_off {
        runs.push(growing);
    }

    let worth = runs.into_iter().filter(|one| is_worth_it(one.run.slices.len(), one.length));
    Ok((worth.map(|one| Run { ino: ino.get(), ..one.run }).collect(), next))
}

/// The pieces of a new chunk, and the runs that move into it.
#[derive(Default, Debug)]
pub struct Plan {
    /// The chunks that hold its pieces.
    pub sources: Vec<u64>,
    /// The index of each in `sources`.
    indexes: BTreeMap<u64, u32>,
    pub pieces: Vec<GatherPiece>,
    pub runs: Vec<Run>,
    pub length: u64,
}

impl Plan {
    /// Adds a run. False: it does not fit.
    pub fn add(&mut self, run: &Run, limit: ByteLen, sources_max: usize) -> bool {
        let length: u64 = run.slices.iter().map(|slice| slice.length).sum();
        let chunks = run.slices.iter().map(|slice| slice.chunk);
        let new_sources: BTreeSet<u64> = chunks.filter(|chunk| !self.indexes.contains_key(chunk)).collect();

        if self.length + length > limit.get()
            || self.pieces.len() + run.slices.len() > GATHER_PIECES_MAX
            || self.sources.len() + new_sources.len() > sources_max
        {
            return false;
        }

        let mut file_offset = run.file_offset;
        for slice in &run.slices {
            let source = *self.indexes.entry(slice.chunk).or_insert_with(|| {
                self.sources.push(slice.chunk);
                self.sources.len() as u32 - 1
            });
            self.pieces.push(GatherPiece {
                source,
                offset: slice.chunk_offset,
                length: slice.length,
                ino: run.ino,
                file_offset,
            });
            file_offset += slice.length;
        }

        self.runs.push(Run { to_offset: self.length, ..run.clone() });
        self.length += length;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(10);
    const INO: InodeNo = InodeNo(7);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(1000 + seconds)
    }

    /// Slices of these lengths, one after the other, from the beginning of a file and of a chunk each.
    fn file(lengths: &[u64]) -> Vec<(ByteOffset, SliceRow)> {
        let mut offset = 0;
        let place = |length: &u64| {
            let slice = SliceRow {
                chunk: 1 + offset % 3,
                chunk_offset: 0,
                length: *length,
                extent: 0,
                envelope: None,
            };
            offset += length;
            (ByteOffset(offset - length), slice)
        };
        lengths.iter().map(place).collect()
    }

    fn found(slices: &[(ByteOffset, SliceRow)]) -> (Vec<(u64, usize)>, u64) {
        let (runs, next) = runs(INO, slices, 64, |_, _| Ok(true)).expect("nothing is read");
        (runs.iter().map(|run| (run.file_offset, run.slices.len())).collect(), next.get())
    }

    #[test]
    fn many_small_adjacent_slices_form_a_run_and_a_page_boundary_is_rescanned() {
        let small = vec![4096; DEFRAGMENT_PIECES];
        let all = 4096 * DEFRAGMENT_PIECES as u64;
        assert_eq!(found(&file(&small)), (vec![(0, DEFRAGMENT_PIECES)], all));
        assert_eq!(found(&file(&small[1..])), (vec![], all - 4096), "too few");
        assert_eq!(found(&file(&[DEFRAGMENT_MEAN + 1; 20])).0, [], "too long");

        let long =
            [vec![4096, DEFRAGMENT_BELOW], small.clone(), vec![DEFRAGMENT_BELOW], vec![100; 3]].concat();
        let end: u64 = long.iter().sum();
        assert_eq!(found(&file(&long)), (vec![(4096 + DEFRAGMENT_BELOW, DEFRAGMENT_PIECES)], end - 300));

        let mut hole = file(&[small.clone(), small].concat());
        hole.remove(DEFRAGMENT_PIECES);
        assert_eq!(found(&hole).0, [(0, DEFRAGMENT_PIECES)]);

        // A run is at most one record long, and has at most as many slices as one command can move.
        assert_eq!(found(&file(&[4096; 300])), (vec![(0, 256)], RECORD_MAX as u64));
        assert_eq!(found(&file(&[1; 600])), (vec![(0, MOVES_PER_COMMAND)], MOVES_PER_COMMAND as u64));
    }

    #[test]
    fn what_cannot_move_ends_a_run() {
        let slices = file(&[10; 40]);
        let (runs, _) = runs(INO, &slices, 64, |_, slice| Ok(slice.chunk != 1)).expect("nothing is read");
        assert_eq!(runs, []);
    }

    #[test]
    fn a_plan_lays_runs_one_after_the_other_up_to_its_limit() {
        let slices = file(&[100; 20]);
        let run = runs(INO, &slices, 64, |_, _| Ok(true)).expect("nothing is read").0.remove(0);
        let mut plan = Plan::default();
        assert!(plan.add(&run, ByteLen(4500), 64) && plan.add(&run, ByteLen(4500), 64));
        assert!(!plan.add(&run, ByteLen(4500), 64));
        assert_eq!((plan.length, plan.pieces.len(), plan.sources.len()), (4000, 40, 3));
        assert_eq!((plan.runs[0].to_offset, plan.runs[1].to_offset), (0, 2000));
        let piece = plan.pieces[21];
        assert_eq!((piece.ino, piece.file_offset, piece.length), (7, 100, 100));
        assert_eq!(plan.sources[piece.source as usize], slices[1].1.chunk);
    }

    #[test]
    fn a_file_that_nobody_reads_is_due_only_once_idle() {
        let mut files = Fragmented::default();
        files.note_written(INO, 0, at(0));
        assert!((0..1000).all(|second| !files.is_due(INO, second, at(second), AFTER)));
        assert!(files.is_due(INO, 999, at(1009), AFTER));

        files.done(INO, 999);
        files.note(INO, 999, at(1010));
        assert_eq!(files.waiting(), 1, "a reader also wants the slices that snapshots keep");
    }

    #[test]
    fn a_file_is_due_once_idle_and_stays_done_until_it_changes() {
        let mut files = Fragmented::default();
        files.note(INO, 3, at(0));
        assert_eq!((files.next(InodeNo(0)), files.next(INO)), (Some(INO), None));
        assert!(!files.is_due(INO, 3, at(9), AFTER) && files.is_due(INO, 3, at(10), AFTER));
        assert!(!files.is_due(INO, 4, at(10), AFTER) && files.is_due(INO, 4, at(20), AFTER));
        for second in 20..600 {
            assert!(!files.is_due(INO, second, at(second), AFTER));
        }

        assert!(files.is_due(INO, 600, at(600), AFTER), "it is never idle");
        files.done(INO, 600);
        files.note(INO, 600, at(601));
        assert_eq!(files.next(InodeNo(0)), None);

        files.note(INO, 601, at(601));
        assert!(files.next(InodeNo(0)).is_some() && !files.is_due(INO, 601, at(602), AFTER));
        for (now, rest) in [(610, 10), (620, 20), (640, 40)] {
            files.back_off(INO, at(now), AFTER);
            assert!(!files.is_due(INO, 601, at(now + rest - 1), AFTER));
            assert!(files.is_due(INO, 601, at(now + rest), AFTER));
        }

        files.forget(INO);
        assert_eq!(files.next(InodeNo(0)), None);
    }
}
