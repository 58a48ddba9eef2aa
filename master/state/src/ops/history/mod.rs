//! The operations that create and free history: snapshots, versions, and the rows that they keep.

pub mod alert_snapshots;
pub(super) mod charge;
pub mod handovers;
pub mod placement;
pub(super) mod preserve;
pub mod protection;
pub mod release;
mod save_names;
pub mod snapshots;
pub(crate) mod succession;
pub mod trim;
pub(super) mod versions;
