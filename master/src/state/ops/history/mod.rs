//! The operations that create and free history: snapshots, versions, and the rows that they keep.

pub(super) mod preserve;
pub mod release;
pub mod snapshots;
pub(super) mod versions;
