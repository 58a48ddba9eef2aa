//! Sealing: fixes the final length and replica list of a chunk, after which its bytes never change.

pub(crate) mod moved_daemons;
pub mod plan;
mod run;
pub(crate) mod unlisted_replicas;

pub(crate) use run::{SEALED, reveal_if_sealed, seal};
