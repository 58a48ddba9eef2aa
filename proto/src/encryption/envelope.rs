//! Envelope geometry: which chunk bytes store a range of plaintext.
//!
//! The chunk offset of an encrypted slice is the start of its envelope plus an offset into the plaintext.
//! Splitting and trimming therefore work as for any slice. The arithmetic saturates, because the state
//! machine applies it to clients' input.

use super::{OVERHEAD, UNIT};
use crate::v1::{CommitSlice, Envelope, Slice, SliceRow};
use std::ops::Range;

/// The stored length of an envelope with this much plaintext.
#[must_use]
pub const fn stored_len(plain: u64) -> u64 {
    plain.saturating_add(plain.div_ceil(UNIT) * OVERHEAD)
}

/// The most plaintext whose envelope fits into this many bytes.
#[must_use]
pub const fn plain_len(stored: u64) -> u64 {
    stored / (UNIT + OVERHEAD) * UNIT + (stored % (UNIT + OVERHEAD)).saturating_sub(OVERHEAD)
}

impl Envelope {
    /// An envelope at the place for which it was encrypted.
    #[must_use]
    pub const fn at(chunk: u64, start: u64, length: u64) -> Self {
        Self { start, length, origin_chunk: chunk, origin_offset: start }
    }

    /// The chunk bytes that it occupies.
    #[must_use]
    pub const fn stored_range(&self) -> Range<u64> {
        self.start..self.start.saturating_add(stored_len(self.length))
    }

    /// Whether a slice lies within its plaintext.
    #[must_use]
    pub const fn contains(&self, chunk_offset: u64, length: u64) -> bool {
        chunk_offset >= self.start && (chunk_offset - self.start).saturating_add(length) <= self.length
    }

    /// The units that cover a slice, as an envelope of their own, and the slice's offset in their plaintext.
    #[must_use]
    pub fn covering(&self, chunk_offset: u64, length: u64) -> (Self, u64) {
        let from = chunk_offset.saturating_sub(self.start);
        let first = from - from % UNIT;
        let end = from.saturating_add(length).div_ceil(UNIT).saturating_mul(UNIT).min(self.length);
        let units = Self {
            start: self.start.saturating_add(stored_len(first)),
            length: end.saturating_sub(first),
            origin_chunk: self.origin_chunk,
            origin_offset: self.origin_offset.saturating_add(stored_len(first)),
        };
        (units, from - first)
    }
}

fn range_of(envelope: Option<Envelope>, chunk_offset: u64, length: u64) -> Range<u64> {
    envelope.map_or(chunk_offset..chunk_offset.saturating_add(length), |envelope| envelope.stored_range())
}

impl Slice {
    /// The chunk bytes that a reader must fetch for this slice.
    #[must_use]
    pub fn stored_range(&self) -> Range<u64> {
        let units = self.envelope.map(|envelope| envelope.covering(self.chunk_offset, self.length).0);
        range_of(units, self.chunk_offset, self.length)
    }
}

impl CommitSlice {
    /// The chunk bytes that its extent must include.
    #[must_use]
    pub fn extent_range(&self) -> Range<u64> {
        range_of(self.envelope, self.chunk_offset, self.length)
    }
}

impl SliceRow {
    /// The chunk bytes that its extent must include.
    #[must_use]
    pub fn extent_range(&self) -> Range<u64> {
        range_of(self.envelope, self.chunk_offset, self.length)
    }
}
