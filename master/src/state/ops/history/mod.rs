//! The operations that create and free history: snapshots, versions, and the rows that they keep.

pub mod handovers;
pub mod placement;
pub(super) mod preserve;
pub mod release;
mod save_names;
pub mod snapshots;
pub(in crate::state) mod succession;
pub(super) mod versions;
