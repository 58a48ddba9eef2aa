//! Dead bytes inside extents: what the rows say about them (`docs/design/chunks.md`).

use crate::v1::{ChunkState, ExtentRow, Move, SliceRow};
use std::ops::Range;

impl SliceRow {
    /// The chunk bytes that it needs: whole units, if it is encrypted.
    #[must_use]
    pub fn used_range(&self) -> Range<u64> {
        match self.envelope {
            Some(envelope) => envelope.covering(self.chunk_offset, self.length).0.stored_range(),
            None => self.extent_range(),
        }
    }
}

impl ExtentRow {
    /// Its share of its chunk's live bytes. A wrong count cannot make that 0, which would drop the chunk.
    #[must_use]
    pub const fn live(&self) -> u64 {
        if self.dead < self.length { self.length - self.dead } else { self.length }
    }
}

impl ChunkState {
    /// At most so many of its live bytes have died since they were counted.
    #[must_use]
    pub fn uncounted_bytes(&self) -> u64 {
        let cut = self.counted_cut_bytes.map_or(u64::MAX, |counted| self.cut_bytes.wrapping_sub(counted));
        cut.min(self.live)
    }
}

impl Move {
    /// The bytes that were copied, counted from the start of the extent.
    #[must_use]
    pub fn copied(&self) -> Range<u64> {
        self.part.map_or(0..self.length, |part| part.start..part.end)
    }
}
