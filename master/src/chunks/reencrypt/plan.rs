//! What a re-encryption copies, and where it lands in the new chunk, as pure decisions.
//!
//! ```text
//!  layout ──▶ ReserveChunk ──▶ read, decrypt, encrypt, append ──▶ seal, read back ──▶ Relocate or Defragment
//!                                        └── any failure ──▶ ReleaseChunks ──▶ the new replicas are deleted
//! ```
//!
//! The last command points the files at the offsets that are chosen here, and the old chunks become garbage.
//! Whatever the layout moves without copying it is therefore lost. Three rules prevent that:
//!
//! 1. All that a move names is copied, as one envelope: the whole extent, or the move's part. The slice
//!    through which the extent was found may use less, and a clone or a snapshot the rest.
//! 2. An extent that is not copied gets no move. It stays in its chunk, which the scanner finds again.
//! 3. Offsets count stored bytes, with the overhead of each envelope.
//!
//! `run.rs` reads the state and copies the data.

use dfs_proto::encryption::{RECORD_PLAINTEXT, plain_len, stored_len};
use dfs_proto::limits::CHUNK_SIZE_MAX;
use dfs_proto::v1::{ExtentRow, Move, Run, SliceRow};
use dfs_proto::{ByteOffset, ChunkId};

/// The contents of a new chunk.
#[derive(Default)]
pub struct Layout {
    /// For each envelope, the slices that make up its plaintext.
    pub envelopes: Vec<Vec<SliceRow>>,
    /// The stored bytes of all envelopes.
    pub length: u64,
}

impl Layout {
    /// One envelope for each run. Sets the runs' target offsets.
    pub fn of_runs(runs: &mut [Run]) -> Self {
        let mut layout = Self::default();
        for run in runs {
            run.to_offset = layout.add_envelope(run.slices.clone());
        }
        layout
    }

    /// Adds an extent with its [`whole_extent`], and returns its move. None: it stays where it is.
    pub fn add_extent(&mut self, extent: &Move, data: Option<SliceRow>) -> Option<Move> {
        let whole = data?;
        debug_assert_eq!((whole.chunk, whole.chunk_offset), (extent.chunk, extent.extent));
        let plaintext = |stored| if whole.envelope.is_some() { plain_len(stored) } else { stored };
        let data = extent.part.map_or(whole, |part| SliceRow {
            chunk_offset: whole.chunk_offset + plaintext(part.start),
            length: plaintext(part.end - part.start),
            ..whole
        });

        // With the overhead, the extents of one plaintext chunk may exceed the largest chunk.
        if self.length + stored_len(data.length) > CHUNK_SIZE_MAX {
            return None;
        }
        Some(Move { to_offset: self.add_envelope(vec![data]), ..*extent })
    }

    /// Returns the envelope's offset.
    fn add_envelope(&mut self, slices: Vec<SliceRow>) -> u64 {
        let offset = self.length;
        self.length += stored_len(slices.iter().map(|slice| slice.length).sum());
        self.envelopes.push(slices);
        offset
    }
}

/// Widens the slice of one of an extent's users to all the data in the extent. None: that user has just
/// changed, and the slice belongs to another extent.
pub fn whole_extent(chunk: ChunkId, at: ByteOffset, extent: &ExtentRow, user: SliceRow) -> Option<SliceRow> {
    let uses_extent = user.chunk == chunk.get() && user.extent == at.get();
    let length = user.envelope.map_or(extent.length, |envelope| envelope.length);
    uses_extent.then_some(SliceRow { chunk_offset: at.get(), length, ..user })
}

/// Cuts a slice into pieces of one read each.
pub fn split_into_reads(slice: SliceRow) -> impl Iterator<Item = SliceRow> {
    (0..slice.length).step_by(RECORD_PLAINTEXT as usize).map(move |skipped| SliceRow {
        chunk_offset: slice.chunk_offset + skipped,
        length: (slice.length - skipped).min(RECORD_PLAINTEXT),
        ..slice
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Envelope;
    use proptest::prelude::*;

    /// The start of the extent at offset 100 of chunk 1.
    fn slice(length: u64) -> SliceRow {
        SliceRow { chunk: 1, extent: 100, chunk_offset: 100, length, ..SliceRow::default() }
    }

    fn widen(user: SliceRow) -> Option<SliceRow> {
        whole_extent(ChunkId(1), ByteOffset(100), &ExtentRow { length: 500, ..ExtentRow::default() }, user)
    }

    #[test]
    fn an_extent_is_copied_whole_however_little_its_first_user_has() {
        let part = SliceRow { chunk_offset: 130, ..slice(5) };
        assert_eq!(widen(part), Some(slice(500)));

        let envelope = Some(Envelope { length: 470, ..Envelope::default() });
        assert_eq!(widen(SliceRow { envelope, ..part }), Some(SliceRow { envelope, ..slice(470) }));
    }

    #[test]
    fn the_slice_of_an_overwritten_user_is_not_taken_for_the_extent() {
        assert_eq!(widen(SliceRow { chunk: 2, ..slice(5) }), None);
        assert_eq!(widen(SliceRow { extent: 600, ..slice(5) }), None);
    }

    #[test]
    fn an_extent_that_is_gone_or_does_not_fit_is_not_moved() {
        let extent = Move { chunk: 1, extent: 100, length: 7, to_offset: 999, part: None };
        let half = CHUNK_SIZE_MAX / 2;
        let mut layout = Layout::default();
        let offsets = [Some(half), None, Some(half), Some(7)]
            .map(|length| layout.add_extent(&extent, length.map(slice)).map(|moved| moved.to_offset));

        assert_eq!(offsets, [Some(0), None, None, Some(stored_len(half))]);
        assert_eq!(layout.envelopes, [[slice(half)], [slice(7)]]);
        assert_eq!(layout.length, stored_len(half) + stored_len(7));
    }

    #[test]
    fn the_slices_of_a_run_share_one_envelope() {
        let mut runs =
            [vec![slice(3), slice(4)], vec![slice(5)]].map(|slices| Run { slices, ..Run::default() });
        let layout = Layout::of_runs(&mut runs);
        assert_eq!(runs.map(|run| run.to_offset), [0, stored_len(7)]);
        assert_eq!(layout.length, stored_len(7) + stored_len(5));
    }

    proptest! {
        #[test]
        fn reads_cover_a_slice_exactly(
            records in 0_u64..4,
            rest in prop_oneof![0..2_u64, 0..RECORD_PLAINTEXT],
        ) {
            let whole = slice(records * RECORD_PLAINTEXT + rest);
            let mut next = whole.chunk_offset;
            for read in split_into_reads(whole) {
                prop_assert_eq!(read.chunk_offset, next);
                prop_assert!((1..=RECORD_PLAINTEXT).contains(&read.length));
                next += read.length;
            }
            prop_assert_eq!(next, whole.chunk_offset + whole.length);
        }
    }
}
