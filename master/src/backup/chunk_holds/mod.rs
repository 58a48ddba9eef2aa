//! Backup holds: keep the chunks that a backup refers to, for a limited time.

mod plan;
mod run;

pub use run::{HoldExpiry, begin, release};
