//! Dead bytes inside extents: finds the parts of an extent that slices still use, and counts the rest.

pub mod plan;
mod run;

pub(crate) use run::{CutChunks, DeadByteCounter, counts_dead_bytes, seal_if_safe, used_parts};
