//! Work that passes between clients: what saves round trips when one writes and another reads.

mod following;
mod handoff;
mod lending;
mod listings;
mod walks;

pub(super) use handoff::Handoffs;
pub(super) use lending::LentFiles;
pub(super) use walks::Walks;
