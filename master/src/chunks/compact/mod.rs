//! Compaction: reclaims the dead space of sparse chunks by rewriting their live extents.

pub mod plan;
mod run;

pub(crate) use run::{Compactions, Compactor, add_extents, commit, release_all};
use std::time::Duration;

/// For how long compaction skips its idle time after a purge for space.
pub(crate) const EXPEDITE: Duration = Duration::from_secs(30);
