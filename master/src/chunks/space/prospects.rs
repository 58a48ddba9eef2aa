//! Whether an allocation that has failed may still get space from the job in `relief/`.

use super::USEFUL_BYTES_MIN;
use crate::chunks::manager::ChunkManager;
use std::time::Duration;

/// What may still free space for an allocation that has failed, apart from orphans.
#[derive(Clone, Copy, Default)]
pub struct Prospects {
    /// The trash is not empty, and was not searched in vain.
    may_trash_help: bool,
    /// Files that were removed before the election cannot be freed until all sessions have reclaimed their opens.
    awaits_reclaim: bool,
    /// The unused chunks that only automatic backups hold.
    held_bytes: u64,
    is_freeing: bool,
}

impl Prospects {
    /// Whether it is the orphans' turn. Without any, waiting does not help.
    pub fn are_exhausted(self) -> bool {
        !self.may_trash_help && !self.awaits_reclaim && self.held_bytes < USEFUL_BYTES_MIN && !self.is_freeing
    }
}

/// Whether anything may still give way to an allocation on so many daemons.
pub fn may_help(chunks: &ChunkManager, quorum: usize) -> bool {
    chunks.sessions.has_held_orphans() || !prospects(chunks, quorum, chunks.now()).are_exhausted()
}

pub fn prospects(chunks: &ChunkManager, quorum: usize, at: Duration) -> Prospects {
    let has_trash = chunks.leader.master.tree().trash_bytes > 0;
    Prospects {
        may_trash_help: has_trash && !chunks.waiting_writes.is_beyond_trash(quorum),
        awaits_reclaim: !chunks.sessions.is_reclaimed(),
        held_bytes: chunks.space.reclaimable().bytes,
        is_freeing: chunks.space.is_freeing(at),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_go_only_after_all_else() {
        let none = Prospects { held_bytes: USEFUL_BYTES_MIN - 1, ..Prospects::default() };
        assert!(none.are_exhausted());

        for some in [
            Prospects { may_trash_help: true, ..none },
            Prospects { awaits_reclaim: true, ..none },
            Prospects { held_bytes: USEFUL_BYTES_MIN, ..none },
            Prospects { is_freeing: true, ..none },
        ] {
            assert!(!some.are_exhausted());
        }
    }
}
