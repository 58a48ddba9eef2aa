//! Mirrors: their limits, and what masters and mirrors both derive from their rows.

pub mod encoding;

use crate::InodeNo;
use crate::v1::mirror_row::State;
use crate::v1::{self, mirror_change, mutation, tree_change};

/// The name of the feature in error messages.
pub const FEATURE: &str = "a mirror";
/// How the names of a mirror's snapshots begin.
pub const SNAPSHOT_PREFIX: &str = "mirror-";
/// The name of a mirror's sessions at its target. They can change nothing outside a target that they have
/// claimed, so a mirror that has been displaced does no harm after a promotion.
pub const SESSION_NAME: &str = "dfs mirror target";
/// The most files whose names one change list is asked for.
pub const INODES_MAX: usize = 1024;

impl mirror_change::Op {
    /// The mutation that applies this change to a directory.
    #[must_use]
    pub fn on(self, dir: InodeNo, op: Option<tree_change::Op>) -> mutation::Op {
        let mirror = Some(Box::new(v1::MirrorChange { op: Some(self), identity: String::new() }));
        mutation::Op::Tree(v1::TreeChange { ino: dir.get(), op, mirror, ..v1::TreeChange::default() })
    }
}

impl mutation::Op {
    /// The change of a mirror that it carries.
    #[must_use]
    pub fn mirror_op(&self) -> Option<&mirror_change::Op> {
        let Self::Tree(change) = self else { return None };
        change.mirror.as_ref()?.op.as_ref()
    }

    /// Whether it only records a mirror's progress.
    #[must_use]
    pub fn is_mirror_progress(&self) -> bool {
        matches!(self.mirror_op(), Some(mirror_change::Op::Save(row)) if row.state() != State::Promoted)
    }
}

impl v1::MirrorRow {
    /// The age of the newest complete copy, or of the mirror if there is none.
    #[must_use]
    pub fn lag_s(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_complete.as_ref().map_or(self.began_ms, |pass| pass.began_ms)) / 1000
    }

    /// The passes that a promotion or the next pass may need.
    pub fn passes(&self) -> impl Iterator<Item = &v1::MirrorPass> {
        let current = self.progress.as_ref().and_then(|progress| progress.pass.as_ref());
        [self.last.as_ref(), self.last_complete.as_ref(), self.base.as_ref(), current].into_iter().flatten()
    }

    /// Whether one of those passes has this snapshot at the target.
    #[must_use]
    pub fn needs_snapshot(&self, name: &[u8]) -> bool {
        self.passes().flat_map(|pass| [&pass.snapshot, &pass.twin]).any(|own| own.as_bytes() == name)
    }
}

impl v1::MirrorPass {
    /// The time since the source was in this state.
    #[must_use]
    pub const fn age_s(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.began_ms) / 1000
    }
}

impl v1::MirrorHold {
    /// The age of its snapshot.
    #[must_use]
    pub const fn age_s(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.created_ms) / 1000
    }

    /// Whether its mirror should have replaced the snapshot by now.
    #[must_use]
    pub const fn is_stalled(&self, now_ms: u64) -> bool {
        !self.is_deleted && self.age_s(now_ms) > self.lag_max_s
    }
}
