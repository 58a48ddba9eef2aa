//! Read routing by a chunk's form. Every listed daemon can serve every byte, but a fragment's holder does so
//! without a further hop.

use super::block_cache::Run;
use super::replica_selection::{Peer, Peers};
use dfs_proto::ChunkId;
use dfs_proto::v1::{ChunkAccess, Replica};
use std::sync::Arc;
use std::time::Duration;

/// The shortest delays before a hedged read, which costs a decode or a second download.
const HEDGE_FRAGMENT: Duration = Duration::from_millis(500);
const HEDGE_TIER: Duration = Duration::from_secs(3);

/// The chunk file that has all bytes of a read.
pub(super) struct StoredFile<'a> {
    pub id: ChunkId,
    /// Where its bytes begin in the chunk.
    pub start: u64,
    pub holders: &'a [Replica],
}

impl<'a> StoredFile<'a> {
    pub fn of(access: &'a ChunkAccess, from: u64, len: usize) -> Option<Self> {
        let chunk = ChunkId(access.chunk);
        let form = access.form.unwrap_or_default();
        if form.has_replicas() {
            return Some(Self { id: chunk, start: 0, holders: &access.replicas });
        }

        let length = form.fragment_len(access.length);
        let index = usize::try_from(from / length).ok()?;
        let start = from - from % length;
        let holders = access.replicas.get(index..=index)?;
        let is_in_one_fragment = form.is_coded() && from + len as u64 <= start + length;
        is_in_one_fragment.then_some(Self { id: chunk.fragment(index), start, holders })
    }

    /// Turns bytes of the file into bytes of the chunk.
    pub fn in_chunk(&self, run: Run) -> Run {
        Run { start: self.start + run.start, ..run }
    }
}

/// The daemons to try in turn, and the shortest delay before a hedged read.
pub(super) fn plan(peers: &Peers, access: &ChunkAccess, from: u64) -> (Vec<Arc<Peer>>, Duration) {
    let chunk = ChunkId(access.chunk);
    let form = access.form.unwrap_or_default();
    let mut order = peers.order(chunk, &access.replicas);
    if form.tier != 0
        && let Some(address) = peers.tier_downloads.daemon_of(chunk)
    {
        order.sort_by_cached_key(|peer| peer.address() != address || peers.is_penalized(peer));
        return (order, HEDGE_TIER);
    }
    if form.has_replicas() {
        return (order, Duration::ZERO);
    }

    // All clients prefer the same daemon for a tiered chunk, so that they share its cache.
    let preferred = StoredFile::of(access, from, 1).map_or(&access.replicas[..], |file| file.holders).first();
    order.sort_by_cached_key(|peer| {
        preferred.is_none_or(|preferred| preferred.address != peer.address()) || peers.is_penalized(peer)
    });

    if form.tier == 0 {
        // One of any M + 1 holders is up, or the chunk cannot be decoded.
        let spare = order.split_off(order.len().min(form.parity as usize + 1));
        order.extend(
            spare
                .into_iter()
                .filter(|peer| preferred.is_some_and(|preferred| preferred.address == peer.address())),
        );
    }
    (order, if form.tier_only { HEDGE_TIER } else { HEDGE_FRAGMENT })
}
