//! The counts of stored bytes: the chunk scanner's of all chunks, and the survey's of the history.

use super::USEFUL_BYTES_MIN;
use super::garbage::{self, Garbage};
use super::rooms::{self, ByDaemon};
use crate::chunks::manager::ChunkManager;
use crate::chunks::replicas;
use crate::state::retention::{self, Holder};
use crate::state::{Kv, cluster_row};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, StoredBytes};
use dfs_proto::{ChunkId, NodeId};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// While writes wait, a chunk is worth copying if one byte in this many is dead.
const DEAD_SHARE_WHEN_FULL: u64 = 32;

/// Whether a chunk is ever compacted for space.
pub fn is_worthwhile(live: u64, dead: u64) -> bool {
    dead > 0 && dead * DEAD_SHARE_WHEN_FULL >= live + dead
}

/// The bytes that a full cluster gets back from a chunk once `purged` more of them are dead.
pub fn recoverable_bytes(chunk: &ChunkState, purged: u64) -> u64 {
    let dead = chunk.committed.saturating_sub(chunk.live.saturating_sub(purged));
    if is_worthwhile(chunk.committed - dead, dead) { dead } else { 0 }
}

/// The chunks below this id stay for an explicit backup when they lose their data.
pub fn held_below(kv: &dyn Kv) -> io::Result<u64> {
    Ok(retention::holds(kv)?.iter().map(|hold| hold.chunk_bound).max().unwrap_or(0))
}

/// The committed bytes of all chunks, as of one scan.
#[derive(Default)]
pub struct Ledger {
    /// Since boot.
    pub began: Duration,
    pub took: Duration,
    held_below: u64,
    /// The largest copy that each daemon can take.
    copy_limits: ByDaemon,
    /// The counters of the state and of pacing when the scan began.
    pub live_bytes: u64,
    pub written_bytes: u64,

    pub referenced: StoredBytes,
    pub backups: StoredBytes,
    pub automatic_backups: StoredBytes,
    pub awaiting_compaction: StoredBytes,
    pub awaiting_deletion: StoredBytes,

    /// What garbage collection frees by itself, and what it frees after a seal or a compaction.
    pub idle: ByDaemon,
    pub recoverable: ByDaemon,
    /// For statfs, which must not count on estimates.
    pub garbage: Garbage,
}

impl Ledger {
    pub fn begin(manager: &ChunkManager) -> io::Result<Self> {
        let mut copy_limits = garbage::borrowed_bytes(manager, true);
        for room in rooms::read(manager) {
            let rescue = manager.nodes.read_heartbeat(room.node, |beat| beat.rescue_bytes).unwrap_or(0);
            *copy_limits.0.entry(room.node).or_default() += room.free + rescue;
        }

        let kv = manager.kv();
        let written_bytes = manager.space.pacing().written_bytes;
        Ok(Self {
            began: manager.now(),
            held_below: held_below(&*kv)?,
            copy_limits,
            live_bytes: cluster_row(&*kv)?.unwrap_or_default().live_bytes,
            written_bytes,
            ..Self::default()
        })
    }

    pub fn add_page(&mut self, manager: &ChunkManager, page: &[ChunkState]) -> io::Result<()> {
        let kv = manager.kv();
        for chunk in page.iter().filter(|chunk| !chunk.is_fragment() && chunk.committed > 0) {
            let holders = rooms::holders(&*kv, chunk)?;
            let unused = if chunk.is_idle() {
                self.add_idle(manager, chunk, &holders)?
            } else {
                self.add_used(chunk, &holders)
            };
            self.garbage.unused.count(chunk, &holders, unused);
            self.garbage.staying.count(chunk, &holders, chunk.committed - unused);
        }
        Ok(())
    }

    /// Returns the bytes that give way to a write.
    fn add_idle(
        &mut self,
        manager: &ChunkManager,
        chunk: &ChunkState,
        holders: &[NodeId],
    ) -> io::Result<u64> {
        let id = ChunkId(chunk.chunk);
        let is_kept = replicas::is_kept(manager, id);
        match retention::holder(&*manager.kv(), id)? {
            Some(Holder::Automatic) if !is_kept => self.automatic_backups.count(chunk, chunk.committed),
            None if !is_kept => {
                self.awaiting_deletion.count(chunk, chunk.committed);
                self.idle.count(chunk, holders, chunk.committed);
            }
            _ => {
                self.backups.count(chunk, chunk.committed);
                return Ok(0);
            }
        }
        Ok(chunk.committed)
    }

    /// Returns the bytes that give way to a write.
    fn add_used(&mut self, chunk: &ChunkState, holders: &[NodeId]) -> u64 {
        self.referenced.count(chunk, chunk.live);
        let dead = chunk.committed.saturating_sub(chunk.live);
        if chunk.chunk < self.held_below {
            self.backups.count(chunk, dead);
            return 0;
        }
        self.awaiting_compaction.count(chunk, dead);

        // Recent cuts are counted within seconds when space is short.
        let cut = chunk.counted_cut_bytes.map_or(0, |_| chunk.uncounted_bytes());
        let bytes = recoverable_bytes(chunk, cut);
        let is_open = chunk.phase() == Phase::Open;
        if bytes == 0 || (is_open && bytes < USEFUL_BYTES_MIN) {
            return 0;
        }

        self.recoverable.count(chunk, holders, bytes);

        let copy = chunk.live / u64::from(chunk.form().data.max(1));
        let fits = |node: &NodeId| self.copy_limits.0.get(node).is_none_or(|limit| copy <= *limit);
        if holders.iter().all(fits) { recoverable_bytes(chunk, 0) } else { 0 }
    }
}

/// The bytes that no live file uses, as of one survey.
#[derive(Default)]
pub struct Survey {
    /// Since boot.
    pub began: Duration,
    pub snapshots: StoredBytes,
    pub versions: StoredBytes,
    pub trash: StoredBytes,
    /// The space on the daemons, by the newest snapshot that keeps it. It may lack snapshots.
    pub by_snapshot: BTreeMap<u64, u64>,

    /// What purging the whole trash would free, and the same without replicas.
    pub freeable: ByDaemon,
    pub freeable_bytes: u64,
    /// The state's counter when the survey began.
    pub trash_bytes: u64,
}

impl Survey {
    /// What the trash still frees on a daemon, assuming the worst of the entries that have left it since.
    pub fn freeable_on(&self, node: NodeId, trash_bytes: u64) -> u64 {
        // With encryption, the stored bytes exceed the counter.
        let whole = self.freeable_bytes.min(self.trash_bytes);
        let left = whole.saturating_sub(self.trash_bytes.saturating_sub(trash_bytes));
        share(self.freeable.on(node), left, whole)
    }
}

/// `bytes` times `part / whole`, and no more than `bytes`.
pub fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_dead_bytes_of_a_chunk_are_not_recovered() {
        let chunk = ChunkState { committed: 3200, live: 3150, ..ChunkState::default() };
        assert_eq!([0, 49, 50, 9999].map(|purged| recoverable_bytes(&chunk, purged)), [0, 0, 100, 3200]);
    }

    #[test]
    fn dead_bytes_are_free_only_if_a_compaction_can_free_them() {
        let node = NodeId(1);
        let chunk = ChunkState {
            chunk: 5,
            committed: 100,
            live: 60,
            phase: Phase::Sealed.into(),
            ..ChunkState::default()
        };
        let freed = |held_below, limit| {
            let copy_limits = ByDaemon([(node, limit)].into());
            Ledger { held_below, copy_limits, ..Ledger::default() }.add_used(&chunk, &[node])
        };
        assert_eq!([freed(5, 60), freed(6, 60), freed(5, 59)], [40, 0, 0]);
    }

    #[test]
    fn an_old_survey_counts_neither_purged_nor_newer_trash() {
        let freeable = ByDaemon([(NodeId(1), 20)].into());
        let survey = Survey { freeable, freeable_bytes: 40, trash_bytes: 100, ..Survey::default() };
        assert_eq!([500, 100, 80, 50].map(|now| survey.freeable_on(NodeId(1), now)), [20, 20, 10, 0]);
    }
}
