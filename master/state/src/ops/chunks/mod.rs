//! Chunk operations: the chunk lifecycle, the daemon registry, compaction and defragmentation.

pub(crate) mod compact;
pub(crate) mod defragment;
pub(crate) mod forms;
pub(crate) mod lifecycle;
pub(crate) mod locations;
pub(crate) mod nodes;
