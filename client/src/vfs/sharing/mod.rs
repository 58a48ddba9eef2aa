//! Work that passes between clients: what saves round trips when several use one file or directory.

mod following;
mod handoff;
mod lending;
mod listings;
mod ranges;
mod walks;
mod write_pattern;

pub(super) use handoff::Handoffs;
pub(super) use lending::LentFiles;
pub(super) use walks::Walks;
pub(super) use write_pattern::WritePattern;
