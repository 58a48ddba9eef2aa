//! Mirrors: their limits, and what masters and mirrors both derive from their rows.

pub mod encoding;

use crate::operation::Feature;
use crate::v1::mirror_row::State;
use crate::v1::tree_setting::Value;
use crate::v1::{self, mirror_change, mutation, tree_change};
use crate::{FeatureLevel, InodeNo};

/// The name of the feature in error messages.
pub const FEATURE: &str = "a mirror";
/// Quotas and schedules that a mirror carries.
pub const SETTINGS: Feature = Feature { level: FeatureLevel::V8, name: "mirroring quotas and schedules" };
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

impl v1::MirrorChange {
    /// The feature that it needs.
    #[must_use]
    pub fn feature(&self) -> Feature {
        let row = match &self.op {
            Some(mirror_change::Op::Store(_) | mirror_change::Op::Apply(_)) => return SETTINGS,
            Some(mirror_change::Op::Claim(claim)) => claim.first.as_ref(),
            Some(mirror_change::Op::Save(row)) => Some(row),
            Some(mirror_change::Op::Hold(_)) | None => None,
        };

        if row.is_some_and(|row| row.settings.is_some() || row.setting_lists().next().is_some()) {
            return SETTINGS;
        }
        Feature { level: FeatureLevel::V7, name: FEATURE }
    }
}

impl v1::TreeSetting {
    /// The change that gives a directory of a claimed target this setting.
    #[must_use]
    pub fn applied_to(&self, dir: InodeNo) -> v1::TreeChange {
        let mut change = v1::TreeChange { ino: dir.get(), force: true, ..v1::TreeChange::default() };
        let mut apply = v1::ApplySetting { uid: 0, author_root: self.author_root };
        match self.value {
            Some(Value::Quota(v1::QuotaSetting { account, bytes, files, allowance })) => {
                change.op = Some(tree_change::Op::SetQuota(v1::Quota { bytes, files }));
                change.account = account;
                change.allowance = allowance;
            }
            Some(Value::Schedule(v1::ScheduleSetting { hourly, daily, weekly, uid })) => {
                change.op =
                    Some(tree_change::Op::SetSchedule(v1::Schedule { hourly, daily, weekly, uid: 0 }));
                apply.uid = uid;
            }
            None => {}
        }

        let mirror = v1::MirrorChange { op: Some(mirror_change::Op::Apply(apply)), identity: String::new() };
        v1::TreeChange { mirror: Some(Box::new(mirror)), ..change }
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
        match self.mirror_op() {
            Some(mirror_change::Op::Save(row)) => row.state() != State::Promoted,
            Some(mirror_change::Op::Store(_)) => true,
            _ => false,
        }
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

    /// The ids of the stored lists of settings that it refers to.
    pub fn setting_lists(&self) -> impl Iterator<Item = u64> {
        let v1::MirrorSettings { own, former, stranded, unapplied, .. } = self.settings.unwrap_or_default();
        self.passes().map(|pass| pass.settings).chain([own, former, stranded, unapplied]).flatten()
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
