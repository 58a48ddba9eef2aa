//! The upkeep of tiers: takes backups, expires old ones, and then deletes the objects that nothing needs.

mod cleanup;
mod plan;
mod run;

pub use run::TierUpkeep;
