//! Why a chunk stays on a draining daemon. `dfs status`, `dfs jobs` and `dfs node drain` show these texts.

use super::plan::{Replicas, Urgency};
use crate::chunks::placement::Candidate;

/// The most serious one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Obstacle {
    #[error("no live chunk daemon has the data of a chunk: start the dead ones, or run `dfs fsck`")]
    NoSource,
    #[error(
        "too few chunk daemons are up and not draining (a chunk needs {needed}): start, add or undrain one, \
         or store the files with fewer replicas or fragments"
    )]
    TooFewDaemons { needed: u32 },
    #[error(
        "erasure-coded data would not survive the loss of one host: add or start a chunk daemon on a host \
         with fewer fragments, or choose another code"
    )]
    TooFewHosts,
    #[error("the chunk daemons that could take a chunk are full: free space, or add a daemon")]
    NoSpace,
    #[error("an open chunk cannot be sealed: start its chunk daemons, or free space on them")]
    Unsealed,
    #[error("it has chunks that a newer backup may need: see `dfs-master forget-newer`")]
    NewerBackup,
    #[error("a chunk daemon does not respond: see `dfs node ls`")]
    Silent,
    #[error("a chunk could not be moved, which will be retried: see the repair job in `dfs jobs`")]
    Retrying,
    #[error("unused chunks are not moved, but deleted after their grace period")]
    Garbage,
}

/// What keeps repair from moving a sealed chunk that takes `needed` daemons. `others`: the daemons that have
/// no part of it.
pub(super) fn of_replicas<'a>(
    replicas: &Replicas<'_>,
    needed: u32,
    others: impl Iterator<Item = &'a Candidate>,
) -> Option<Obstacle> {
    if !replicas.has_source() {
        return Some(Obstacle::NoSource);
    }
    if replicas.urgency()? == Urgency::OverReplicated {
        return (!replicas.is_whole()).then_some(Obstacle::Silent);
    }

    let mut targets = others.filter(|other| other.is_open()).peekable();
    if targets.peek().is_none() {
        return Some(Obstacle::TooFewDaemons { needed });
    }
    (!targets.any(|target| replicas.fits(target))).then_some(Obstacle::NoSpace)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::{Domain, Health, Holder};
    use dfs_proto::v1::ChunkState;
    use dfs_proto::{ByteLen, NodeId};
    use std::collections::BTreeMap;

    const PLENTY: u64 = 1 << 30;

    /// For a chunk of one replica, whose first holder is draining.
    fn obstacle(holders: &[Health], target: Health, free: u64) -> Option<Obstacle> {
        let holder = |(node, health): (u64, &Health)| Holder {
            node: NodeId(node),
            domain: Domain::default(),
            health: *health,
            draining: node == 1,
            in_maintenance: false,
            reported: true,
            fill: 0,
        };
        let holders: Vec<_> = (1..).zip(holders).map(holder).collect();
        let target = Candidate {
            node: NodeId(9),
            domain: Domain::default(),
            free: ByteLen(free),
            total: ByteLen(PLENTY),
            penalty: 0,
            health: target,
            draining: false,
        };

        of_replicas(&Replicas::new(&ChunkState::default(), &holders, &BTreeMap::new()), 1, [target].iter())
    }

    #[test]
    fn dead_full_and_silent_daemons_are_told_apart() {
        use Health::{Dead, Suspect, Up};

        assert_eq!(obstacle(&[Up], Up, PLENTY), None);
        assert_eq!(obstacle(&[Up, Up], Dead, 0), None);
        assert_eq!(obstacle(&[Dead], Up, PLENTY), Some(Obstacle::NoSource));
        assert_eq!(obstacle(&[Up], Dead, PLENTY), Some(Obstacle::TooFewDaemons { needed: 1 }));
        assert_eq!(obstacle(&[Up], Up, 0), Some(Obstacle::NoSpace));
        assert_eq!(obstacle(&[Up, Suspect], Up, PLENTY), Some(Obstacle::Silent));
    }
}
