//! Prepared commits: helpers for the messages that confirm or drop one.

use crate::v1::{Commit, CommitSlice, Confirmed};

impl Confirmed {
    /// Names the prepared commit of these slices, which are all of one chunk.
    #[must_use]
    pub fn of(slices: &[CommitSlice]) -> Self {
        let record_end = slices.iter().map(|slice| slice.record_end).max().unwrap_or_default();
        Self { chunk: slices.first().map_or(0, |slice| slice.chunk), record_end }
    }
}

impl Commit {
    /// Whether it says only what becomes of the commit that was prepared before.
    #[must_use]
    pub fn only_decides(&self) -> bool {
        self.confirms.is_some()
            && !self.prepare
            && self.slices.is_empty()
            && self.set.is_none()
            && !self.kill_priv
    }
}
