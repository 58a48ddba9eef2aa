//! The restore transformation: how a restored state differs from its backup.
//!
//! The cluster ran on after the backup, and chunk daemons, clients and kernels remember that lost history. So
//! every number that it may have assigned is skipped and never gets a second meaning.
//!
//! * Inode, chunk and session numbers, and inode versions, continue above all that the lost history can have
//!   reached. That history began below the [`Base`] of its own start, which counts seconds, and assigned
//!   fewer than `PER_SECOND` of each per second. The same holds for the history after each restore.
//! * Sessions end, also dormant ones, with their results and leases: a client of the lost history must not
//!   carry on unaware.
//! * Join tokens end: the lost history may have used or cancelled them.
//! * Open chunks are fenced at an epoch above any of the lost history. Sealing determines their length
//!   (`master/src/chunks/seal/`).
//! * Chunks that the lost history allocated are not deleted like dropped ones, unless the operator asks for
//!   it. Nor are chunks that it may have appended to ([`may_have_more`]).

use super::feature_level;
use super::keys::tag;
use super::rows::{corrupt, decode};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{AccessRow, ChunkRange, ChunkState, ClusterRow, InodeRow};
use prost::Message;
use std::io;

/// An upper bound on how many numbers of one kind a cluster assigns in a second.
const PER_SECOND: u64 = 1 << 20;
/// An upper bound on how often a chunk is ever fenced.
const EPOCHS: u32 = 1024;
/// The fewest snapshot ids that a restore skips. They determine the inode numbers in snapshots.
const SNAPSHOTS_SKIPPED: u64 = 1 << 16;

/// A bound above all numbers assigned up to some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Base(u64);

impl Base {
    /// As of a time, in seconds since 1970.
    #[must_use]
    pub const fn of_second(seconds: u64) -> Self {
        Self(seconds.saturating_mul(PER_SECOND))
    }

    /// A number that is certainly above all those assigned up to that time, and above `number`.
    pub fn lift(self, number: u64) -> u64 {
        self.0.max(number.saturating_add(PER_SECOND))
    }
}

/// Whether a chunk was unsealed in the restored backup, so the lost history may have appended to it.
#[must_use]
pub const fn was_open(chunk: &ChunkState) -> bool {
    chunk.epoch > EPOCHS
}

/// Whether a newer backup may need more of a chunk than this state knows: the chunk was unsealed in the
/// restored backup, and data written after that backup is retained.
#[must_use]
pub fn may_have_more(cluster: &ClusterRow, chunk: &ChunkState) -> bool {
    !cluster.newer.is_empty() && was_open(chunk)
}

/// Whether a restore or a recovery has produced this state. Each lifts the session numbers to the [`Base`] of
/// its time, far above what a cluster reaches by counting from 1.
#[must_use]
pub const fn was_restored(cluster: &ClusterRow) -> bool {
    const YEAR_2001: Base = Base::of_second(1_000_000_000);
    cluster.next_session >= YEAR_2001.0
}

/// When the last restore ran, in seconds since 1970. Each million sessions since then add a second.
#[must_use]
pub fn restored_at_s(cluster: &ClusterRow) -> Option<u64> {
    was_restored(cluster).then_some(cluster.next_session / PER_SECOND)
}

/// Transforms the rows of a backup for a restore.
pub struct Restoring {
    base: Base,
    /// Replicas of chunks made after the backup are deleted.
    discard_newer: bool,
}

impl Restoring {
    #[must_use]
    pub const fn new(base: Base, discard_newer: bool) -> Self {
        Self { base, discard_newer }
    }

    /// The restored value of a row; None if the row is dropped.
    ///
    /// # Errors
    /// When the row cannot be read, or is of a format that this program does not know.
    pub fn row(&self, key: &[u8], value: Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        match key.first().copied() {
            Some(tag::CLUSTER) => self.cluster(key, &value).map(Some),
            Some(tag::INODE) => {
                let mut row: InodeRow = decode(key, &value)?;
                let attr = row.attr.as_mut().ok_or_else(|| corrupt(key, "an inode without attributes"))?;
                attr.version = self.base.lift(attr.version);
                Ok(Some(row.encode_to_vec()))
            }
            Some(tag::CHUNK) => {
                let mut row: ChunkState = decode(key, &value)?;
                if row.phase() == Phase::Sealed {
                    return Ok(Some(value));
                }
                row.set_phase(Phase::Fenced);
                row.epoch = row.epoch.saturating_add(EPOCHS);
                Ok(Some(row.encode_to_vec()))
            }
            Some(tag::ACCESS) => {
                Ok(Some(AccessRow { join_tokens: Vec::new(), ..decode(key, &value)? }.encode_to_vec()))
            }
            Some(tag::TIERS) => Ok(Some(super::forms::tiers::restored(decode(key, &value)?).encode_to_vec())),
            Some(
                tag::SESSION
                | tag::ANSWER
                | tag::LEASED
                | tag::ENDED
                | tag::ENDED_AT
                | tag::DORMANT
                | tag::CONTESTED,
            ) => Ok(None),
            _ => Ok(Some(value)),
        }
    }

    fn cluster(&self, key: &[u8], value: &[u8]) -> io::Result<Vec<u8>> {
        let mut row: ClusterRow = decode(key, value)?;
        feature_level::of_row(&row)?;
        let first_unknown = row.next_chunk;
        row.next_ino = self.base.lift(row.next_ino);
        row.next_chunk = self.base.lift(row.next_chunk);
        row.next_session = self.base.lift(row.next_session);

        if let Some(tree) = &mut row.tree {
            // Snapshot ids have too few bits for `lift`. The lost history took far less than one snapshot in
            // 8 s on average.
            let epoch = (self.base.0 / PER_SECOND / 8).max((tree.last_snapshot >> 32) + SNAPSHOTS_SKIPPED);
            tree.last_snapshot = epoch << 32;
        }

        if self.discard_newer {
            row.newer.clear();
        } else {
            row.newer.push(ChunkRange { from: first_unknown, to: row.next_chunk });
        }
        Ok(row.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kv, MemKv, WriteSet, keys, write_set};
    use dfs_proto::ChunkId;
    use dfs_proto::v1::{Attr, SessionRow};
    use std::ops::ControlFlow;

    /// The state that results from restoring `kv`.
    pub fn restored(kv: &dyn Kv, restoring: &Restoring) -> MemKv {
        let mut rows = WriteSet::new();
        let (from, to) = keys::everything();
        kv.scan(&from, &to, &mut |key, value| {
            if let Some(value) = restoring.row(key, value.to_vec()).unwrap() {
                rows.insert(key.into(), Some(value));
            }
            ControlFlow::Continue(())
        })
        .unwrap();
        let restored = MemKv::new();
        restored.apply(&rows).unwrap();
        restored
    }

    fn state() -> MemKv {
        let cluster = ClusterRow {
            format: keys::FORMAT,
            next_ino: 10,
            next_chunk: 20,
            next_session: 30,
            ..ClusterRow::default()
        };

        let attr = Attr { ino: 5, version: 7, ..Attr::default() };
        let chunk = |chunk, phase: Phase| ChunkState {
            chunk,
            epoch: 1,
            phase: phase.into(),
            committed: 9,
            ..ChunkState::default()
        };

        let rows = [
            (keys::cluster(), cluster.encode_to_vec()),
            (
                keys::inode(dfs_proto::InodeNo(5)),
                InodeRow { attr: Some(attr), ..InodeRow::default() }.encode_to_vec(),
            ),
            (keys::chunk(ChunkId(3)), chunk(3, Phase::Open).encode_to_vec()),
            (keys::chunk(ChunkId(4)), chunk(4, Phase::Sealed).encode_to_vec()),
            (keys::session(dfs_proto::SessionId(8)), SessionRow::default().encode_to_vec()),
            (keys::answer(dfs_proto::SessionId(8), 1), Vec::new()),
            (keys::leased(dfs_proto::SessionId(8), 1, 2), Vec::new()),
            (keys::ended(dfs_proto::SessionId(7)), Vec::new()),
            (keys::ended_at(5, dfs_proto::SessionId(7)), Vec::new()),
        ];

        let kv = MemKv::new();
        kv.apply(&write_set(rows.into_iter().map(|(key, value)| (key, Some(value))))).unwrap();
        kv
    }

    #[test]
    fn no_number_of_the_lost_history_is_given_again() {
        let now = Base::of_second(1_800_000_000);
        let kv = restored(&state(), &Restoring::new(now, false));
        let cluster = crate::cluster_row(&kv).unwrap().unwrap();
        for next in [cluster.next_ino, cluster.next_chunk, cluster.next_session] {
            assert_eq!(next, 1_800_000_000 << 20);
        }
        assert_eq!(crate::attr(&kv, dfs_proto::InodeNo(5)).unwrap().unwrap().version, now.0);

        let open = crate::chunk_state(&kv, ChunkId(3)).unwrap().unwrap();
        assert_eq!((open.phase(), open.epoch, open.committed), (Phase::Fenced, 1 + EPOCHS, 9));
        let sealed = crate::chunk_state(&kv, ChunkId(4)).unwrap().unwrap();
        assert_eq!((sealed.phase(), sealed.epoch), (Phase::Sealed, 1));
        assert!(crate::sessions(&kv).unwrap().is_empty() && crate::leased(&kv).unwrap().is_empty());
        assert!(!crate::is_answered(&kv, [dfs_proto::SessionId(8)], 1).unwrap());
        assert!(
            kv.get(&keys::ended(dfs_proto::SessionId(7))).unwrap().is_none(),
            "nobody of the lost history is answered"
        );

        // A second restore, with a clock that went back: numbers still continue above those of the second
        // history.
        let again = restored(&kv, &Restoring::new(Base::of_second(1_700_000_000), false));
        assert_eq!(crate::cluster_row(&again).unwrap().unwrap().next_chunk, cluster.next_chunk + PER_SECOND);
    }

    #[test]
    fn chunks_that_the_backup_does_not_know_are_kept_unless_that_is_not_wanted() {
        let kv = state();
        let now = Base::of_second(1_800_000_000);
        let cluster = |kv: &MemKv| crate::cluster_row(kv).unwrap().unwrap();
        let kept = cluster(&restored(&kv, &Restoring::new(now, false)));
        assert!(crate::was_given(&kept, ChunkId(19)), "it was dropped before the backup");
        for newer in [20, 21, now.0 - 1] {
            assert!(!crate::was_given(&kept, ChunkId(newer)), "{newer}");
        }

        assert!(!crate::was_given(&kept, ChunkId(now.0)), "nobody has it yet");
        let chunk = |kv: &MemKv, chunk| crate::chunk_state(kv, ChunkId(chunk)).unwrap().unwrap();
        for discards in [false, true] {
            let kv = restored(&kv, &Restoring::new(now, discards));
            let more = [3, 4].map(|id| may_have_more(&cluster(&kv), &chunk(&kv, id)));
            assert_eq!(more, [!discards, false], "only what was open may have been filled since");
        }

        let discarded = cluster(&restored(&kv, &Restoring::new(now, true)));
        assert!(
            crate::was_given(&discarded, ChunkId(20)) && crate::was_given(&discarded, ChunkId(now.0 - 1))
        );
    }

    #[test]
    fn a_backup_of_another_format_is_refused() {
        let row = ClusterRow { format: keys::FORMAT + 1, ..ClusterRow::default() };
        let restoring = Restoring::new(Base::of_second(1), false);
        let error = restoring.row(&keys::cluster(), row.encode_to_vec()).unwrap_err();
        assert!(error.to_string().contains("keyspace format"), "{error}");
    }
}
