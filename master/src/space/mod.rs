//! What the stored bytes are used for, and which trash frees space.
//!
//! The chunk scanner divides each chunk into referenced and unused bytes. The survey then reads the slices of
//! the history alone. A byte belongs to a live file if one uses it, otherwise to snapshots and versions, and
//! otherwise to the trash. Live data is the remainder, so no count reads the whole namespace.
//!
//! Neither count is replicated. Between two surveys, statfs assumes that new trash frees nothing, and that
//! all purged trash was of the kind that does.
//!
//! Exact counters in place of the survey would make a snapshot, or the removal of a clone, visit every
//! extent.

mod gains;
pub mod report;
pub mod search;
pub mod survey;
mod walk;

use crate::leader::state::LeaderState;
use crate::state::audit::protection::Protected;
use crate::state::cluster_row;
use crate::state::kv::Tx;

/// What the open alerts protect now.
pub fn protected(leader: &LeaderState) -> std::io::Result<Protected> {
    let kv = leader.kv();
    let cluster = cluster_row(&*kv)?.unwrap_or_default();
    Ok(Protected::load(&Tx::new(&*kv), &cluster)?.at(leader.master.clock.reading()))
}
