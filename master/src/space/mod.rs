//! What the stored bytes are used for, and which trash frees space. `docs/design/space.md` has the design.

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
