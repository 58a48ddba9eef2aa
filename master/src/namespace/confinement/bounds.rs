//! The bounds of the policies that a confined identity sets, as pure decisions. The cluster's default, and a
//! value that the inode already has, are always allowed.
//!
//! A file that a confined identity restores, or replaces through the gateway, gets its directory's policy
//! where the old one is out of bounds.
//!
//! The leader checks the bounds from its settings, which needs no stored format and holds for every client.

use crate::leader::confined_settings::ConfinedSettings;
use dfs_proto::storage::StorageClass;
use dfs_proto::units::format_bytes;
use dfs_proto::v1::{Attr, ClusterRow, ErrorCode, SetAttr, TiersRow, tree_change};
use dfs_proto::{FsError, FsResult};

pub struct Bounds<'b> {
    pub settings: &'b ConfinedSettings,
    pub cluster: ClusterRow,
    pub tiers: TiersRow,
    /// Those that are not drained.
    pub daemons: usize,
}

fn refusal(allowed: &str, key: &str) -> FsError {
    let text = format!("this identity may set {allowed}; an admin can set it, or change `confined.{key}`");
    FsError::new(ErrorCode::ErrorNotPermitted, text)
}

impl Bounds<'_> {
    /// Removes the values that are out of bounds, and returns the refusal of one of them.
    pub fn restrict(&self, set: &mut SetAttr, current: &Attr) -> FsResult<()> {
        let mut result = Ok(());
        let mut refuse = |allowed: &str, key| result = Err(refusal(allowed, key));
        let settings = self.settings;

        let least = settings.replicas_min.min(self.cluster.replicas);
        let most = settings.replicas_max.max(self.cluster.replicas);
        if set.replicas.take_if(|new| (1..least).contains(new) && *new != current.replicas).is_some() {
            refuse(&format!("no fewer than {least} replicas"), "replicas_min");
        }
        for (value, old) in
            [(&mut set.replicas, current.replicas), (&mut set.min_replicas, current.min_replicas)]
        {
            if value.take_if(|new| *new > most && *new != old).is_some() {
                refuse(&format!("at most {most} replicas"), "replicas_max");
            }
        }

        let least = settings.chunk_size_min.get().min(self.cluster.chunk_size);
        let most = settings.chunk_size_max.get().max(self.cluster.chunk_size);
        if set.chunk_size.take_if(|new| (1..least).contains(new) && *new != current.chunk_size).is_some() {
            refuse(&format!("no chunk size below {}", format_bytes(least)), "chunk_size_min");
        }
        if set.chunk_size.take_if(|new| *new > most && *new != current.chunk_size).is_some() {
            refuse(&format!("no chunk size above {}", format_bytes(most)), "chunk_size_max");
        }

        // By default one daemon stays spare, so that it can be drained.
        let most =
            if settings.fragments_max == 0 { self.daemons.saturating_sub(1) } else { settings.fragments_max };
        let old = current.erasure.unwrap_or_default().form();
        if set.erasure.take_if(|new| new.form().width() > most && new.form() != old).is_some() {
            refuse(&format!("no code of more than {most} fragments"), "fragments_max");
        }

        let old = current.tier.map_or(0, |policy| policy.tier);
        let is_offered = |id| self.tiers.get(id).is_some_and(|tier| settings.tiers.contains(&tier.name));
        if set.tier.take_if(|new| ![0, old].contains(&new.tier) && !is_offered(new.tier)).is_some() {
            refuse("only the tiers that are offered to it", "tiers");
        }

        let old = current.classes.unwrap_or_default();
        let is_allowed = |class: StorageClass| {
            [StorageClass::NONE, old.hot(), old.cold()].contains(&class)
                || settings.classes.iter().any(|name| name.parse() == Ok(class))
        };
        if set.classes.take_if(|new| !is_allowed(new.hot()) || !is_allowed(new.cold())).is_some() {
            refuse("only the classes that are offered to it", "classes");
        }
        result
    }
}

/// Checks how long history is kept. `trash_s`: the retention in effect at the inode.
pub fn check_retention(
    settings: &ConfinedSettings,
    change: &tree_change::Op,
    current: &Attr,
    trash_s: u64,
) -> FsResult<()> {
    let ConfinedSettings { trash_max_s, versions_max, scheduled_max, .. } = *settings;
    match change {
        tree_change::Op::SetTrash(trash) if trash.seconds > Some(trash_max_s.max(trash_s)) => {
            Err(refusal(&format!("a trash retention of at most {trash_max_s} s"), "trash_max_s"))
        }
        tree_change::Op::SetVersions(count) if *count > versions_max.max(current.versions) => {
            Err(refusal(&format!("at most {versions_max} versions"), "versions_max"))
        }
        tree_change::Op::SetSchedule(keep)
            if keep.hourly.max(keep.daily).max(keep.weekly) > scheduled_max =>
        {
            Err(refusal(&format!("at most {scheduled_max} snapshots of each period"), "scheduled_max"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{ErasurePolicy, TierPolicy, TierRow};

    fn allows(mut set: SetAttr, current: &Attr) -> bool {
        let tier = |(id, name): (u32, &str)| TierRow { id, name: name.to_owned(), ..TierRow::default() };
        let settings =
            ConfinedSettings { replicas_min: 2, tiers: vec!["cold".to_owned()], ..Default::default() };
        let bounds = Bounds {
            settings: &settings,
            cluster: ClusterRow { replicas: 3, chunk_size: 1 << 30, ..ClusterRow::default() },
            tiers: TiersRow { tiers: [(1, "cold"), (2, "other")].map(tier).into(), ..TiersRow::default() },
            daemons: 4,
        };

        let is_allowed = bounds.restrict(&mut set, current).is_ok();
        assert_eq!(set.sets_policy(), is_allowed);
        is_allowed
    }

    #[test]
    fn each_policy_has_bounds_that_include_the_default_and_the_current_value() {
        let tier = |tier| Some(TierPolicy { tier, ..TierPolicy::default() });
        let code = |data| Some(ErasurePolicy { data, parity: 1, after_s: 0 });
        let current = Attr { replicas: 5, tier: tier(3), erasure: code(8), ..Attr::default() };
        let none = SetAttr::default();

        let replicas =
            [0, 1, 2, 3, 4, 5].map(|new| allows(SetAttr { replicas: Some(new), ..none }, &current));
        assert_eq!(replicas, [true, false, true, true, false, true]);

        let sizes =
            [0, 8, 1 << 30, 2 << 30].map(|new| allows(SetAttr { chunk_size: Some(new), ..none }, &current));
        assert_eq!(sizes, [true, false, true, false]);

        let codes = [2, 3, 8].map(|new| allows(SetAttr { erasure: code(new), ..none }, &current));
        assert_eq!(codes, [true, false, true]);

        let tiers = [0, 1, 2, 3, 4].map(|new| allows(SetAttr { tier: tier(new), ..none }, &current));
        assert_eq!(tiers, [true, true, false, true, false]);
    }
}
