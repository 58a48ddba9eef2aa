//! The arithmetic and the names of the space report.

use crate::v1::{ChunkState, SpaceReport, StoredBytes};

impl StoredBytes {
    /// Adds `bytes` of a chunk, in all places where the chunk is stored.
    pub fn count(&mut self, chunk: &ChunkState, bytes: u64) {
        let usage = chunk.usage(bytes, bytes);
        self.logical += bytes;
        self.local += usage.local_bytes;
        self.tier += usage.tier_bytes;
    }

    /// Removes and returns as much of `part` as there is.
    #[must_use]
    pub fn split_off(&mut self, part: Self) -> Self {
        let logical = part.logical.min(self.logical);
        let local = part.local.min(self.local);
        let tier = part.tier.min(self.tier);

        self.logical -= logical;
        self.local -= local;
        self.tier -= tier;
        Self { logical, local, tier }
    }
}

impl SpaceReport {
    /// Every use, with its name in JSON and metrics.
    pub fn uses(&self) -> impl Iterator<Item = (&'static str, StoredBytes)> + use<> {
        [
            ("live", self.live),
            ("trash", self.trash),
            ("versions", self.versions),
            ("snapshots", self.snapshots),
            ("backups", self.backups),
            ("automatic_backups", self.automatic_backups),
            ("awaiting_compaction", self.awaiting_compaction),
            ("awaiting_deletion", self.awaiting_deletion),
            ("overhead", self.overhead),
        ]
        .into_iter()
        .map(|(name, bytes)| (name, bytes.unwrap_or_default()))
    }
}
