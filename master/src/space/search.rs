//! The search for the oldest trash entries whose purge frees space on the daemons that lack it.

use super::gains::Gains;
use super::walk::Walk;
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::ledger;
use crate::chunks::space::rooms::ByDaemon;
use crate::state::automatic_backups;
use crate::state::kv::Tx;
use dfs_proto::NodeId;
use dfs_proto::v1::TrashKey;
use std::collections::BTreeMap;
use std::io;

/// The most pairs of an entry and a chunk that one search collects.
const CANDIDATES_MAX: usize = 100_000;

/// The parts of the trash, in the order in which they give way. Each includes the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// What was written after the newest automatic backup; nothing if there is none.
    Unheld,
    /// What no alert protects.
    Unprotected,
    /// Also what only root's alerts protect.
    All,
}

/// What one daemon should delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Want {
    /// Less than this helps no write.
    pub least: u64,
    pub enough: u64,
}

#[derive(Debug, Default)]
pub struct Shortage {
    pub wants: BTreeMap<NodeId, Want>,
    /// The search ends once so many of these daemons get enough.
    pub missing: usize,
    /// Nothing is purged unless it helps so many.
    pub required: usize,
}

impl Shortage {
    fn is_met_by(&self, gains: &ByDaemon) -> bool {
        self.wants.iter().filter(|(node, want)| gains.on(**node) >= want.enough).count() >= self.missing
    }
}

#[derive(Default)]
pub struct Found {
    pub keys: Vec<TrashKey>,
    pub freed: ByDaemon,
    /// No entry below this number is of any use.
    pub first_useful: u64,
}

impl Found {
    pub fn bytes(&self) -> u64 {
        self.freed.0.values().sum()
    }
}

/// Searches the entries with the numbers from `first` to `last`.
pub async fn find(
    chunks: &ChunkManager,
    shortage: &Shortage,
    rank: Rank,
    (first, last): (u64, u64),
) -> io::Result<Found> {
    let kv = chunks.kv();
    let mut held_below = ledger::held_below(&*kv)?;
    let mut since_ms = 0;
    if rank == Rank::Unheld {
        let row = automatic_backups::read(&*kv)?;
        let Some(newest) = row.complete().rfind(|backup| backup.is_held()) else {
            return Ok(Found::default());
        };
        held_below = held_below.max(newest.chunk_bound);
        since_ms = newest.held_since_s.unwrap_or(0) * 1000;
    }

    let protected = super::protected(&chunks.leader)?;
    let protected = if rank == Rank::All { protected.holding_space() } else { protected };
    let mut walk = Walk::begin(&*kv, first, last, since_ms).await?;
    let mut gains = Gains::new(held_below);
    let mut candidates = Vec::new();
    let mut is_cut_short = false;
    while let Some((key, entry)) = walk.next_entry().await? {
        let is_spared = protected.keeps_entry(&Tx::new(&*kv), &entry)?;
        let mut next = (!is_spared).then(Vec::new);
        let known = gains.bytes;

        while let Some(from) = next.filter(|_| !is_cut_short) {
            let page = walk.data_of(&entry, from).await?;
            next = page.next;
            for piece in page.pieces {
                let is_useful = gains.add(&*kv, piece, |node| shortage.wants.contains_key(&node))?;
                if is_useful && candidates.last() != Some(&(key, piece.chunk)) {
                    candidates.push((key, piece.chunk));
                }
            }
            if gains.is_full() || candidates.len() >= CANDIDATES_MAX {
                gains.prune(&mut candidates);
                is_cut_short = !candidates.is_empty();
            }
        }

        if is_cut_short || (gains.bytes > known && shortage.is_met_by(&gains.by_daemon)) {
            break;
        }
    }

    // The next search begins where this one does, so one that was cut short must purge what it has found.
    let is_helped =
        |node: &NodeId| shortage.wants.get(node).is_some_and(|want| gains.by_daemon.on(*node) >= want.least);
    let first_useful = candidates.first().map_or(last, |(key, _)| key.number);
    if !is_cut_short {
        if shortage.wants.keys().filter(|node| is_helped(node)).count() < shortage.required {
            return Ok(Found { first_useful, ..Found::default() });
        }
        candidates.retain(|(_, chunk)| gains.relieved_by(*chunk).iter().any(is_helped));
    }

    let mut keys: Vec<_> = candidates.into_iter().map(|(key, _)| key).collect();
    keys.dedup();
    Ok(Found { keys, freed: gains.by_daemon, first_useful })
}
