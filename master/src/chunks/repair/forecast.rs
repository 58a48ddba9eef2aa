//! The fill that daemons may have once the recent copies, and the drops that follow them, have taken effect.
//!
//! Heartbeats show a move only afterwards. Where chunks are large beside the daemons, the moves that begin
//! meanwhile would reverse an imbalance, and the next ones would move the chunks back.

use crate::chunks::placement::{self, Candidate, Holder};
use dfs_proto::limits::HEARTBEAT_MS;
use dfs_proto::{ByteLen, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// So long after a copy, the heartbeats show it and the drop.
const SETTLED_AFTER: Duration = Duration::from_millis(2 * HEARTBEAT_MS);

/// Bounds on the free space of the daemons that take part in copies.
#[derive(Clone, Default, Debug)]
pub struct Forecast(BTreeMap<NodeId, Bounds>);

#[derive(Clone, Debug)]
struct Bounds {
    least_free: u64,
    most_free: u64,
    total: ByteLen,
    running: usize,
    last_ended: Duration,
}

impl Forecast {
    /// Records a daemon's part in a copy of `length` bytes. Any holder but the target may lose its replica.
    pub fn begin(&mut self, node: NodeId, is_target: bool, length: u64, (free, total): (ByteLen, ByteLen)) {
        let free = free.get();
        let new = Bounds { least_free: free, most_free: free, total, running: 0, last_ended: Duration::ZERO };
        let bounds = self.0.entry(node).or_insert(new);

        bounds.running += 1;
        if is_target {
            bounds.least_free = bounds.least_free.min(free).saturating_sub(length);
        } else {
            bounds.most_free = bounds.most_free.max(free).saturating_add(length);
        }
    }

    /// Records the end of a copy that a daemon took part in.
    pub fn end(&mut self, node: NodeId, now: Duration) {
        if let Some(bounds) = self.0.get_mut(&node) {
            bounds.running -= 1;
            bounds.last_ended = now;
        }
    }

    /// Forgets the daemons whose heartbeats are up to date.
    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|_, bounds| bounds.running > 0 || now < bounds.last_ended + SETTLED_AFTER);
    }

    /// The highest fill that a daemon may reach with `length` more bytes.
    pub fn highest_fill(&self, target: &Candidate, length: ByteLen) -> u64 {
        let least_free = self.0.get(&target.node).map_or(u64::MAX, |bounds| bounds.least_free);
        placement::fill(ByteLen(least_free.min(target.free.get()).saturating_sub(length.get())), target.total)
    }

    /// The lowest fill that a daemon may reach.
    pub fn lowest_fill(&self, holder: &Holder) -> u64 {
        let Some(bounds) = self.0.get(&holder.node) else { return holder.fill };
        placement::fill(ByteLen(bounds.most_free), bounds.total).min(holder.fill)
    }
}
