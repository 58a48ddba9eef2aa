//! Work that passes between clients: what saves round trips when one writes and another reads.

mod handoff;
mod listings;

pub(super) use handoff::Handoffs;
