//! Claims: how the copies of one cluster notice each other in a bucket, and spare each other's objects (I21,
//! `docs/design/chunks.md`).

pub mod branches;
pub mod plan;
mod run;
pub mod store;
#[cfg(test)]
mod tests;

pub use run::{Claimant, DeletionGate, TierClaims};
