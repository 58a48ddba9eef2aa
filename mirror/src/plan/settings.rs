//! Which quotas and schedules belong to a site, and which to the tree that moves between sites.

use bytes::Bytes;
use dfs_proto::v1::tree_setting::Value;
use dfs_proto::v1::{QuotaSetting, ScheduleSetting, TreeSetting};
use std::collections::{BTreeMap, BTreeSet};

/// Which of a directory's settings it is. Schedules sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    Quota(u64),
    Schedule,
}

fn slot(setting: &TreeSetting) -> Slot {
    match setting.value {
        Some(Value::Quota(quota)) => Slot::Quota(quota.account),
        _ => Slot::Schedule,
    }
}

/// Identifies a setting within one cluster, wherever its directory moves.
pub type Key = (u64, Slot);

pub fn key(setting: &TreeSetting) -> Key {
    (setting.dir, slot(setting))
}

pub fn keys<'s>(settings: impl IntoIterator<Item = &'s TreeSetting>) -> BTreeSet<Key> {
    settings.into_iter().map(key).collect()
}

/// Identifies a setting in both clusters.
fn place(setting: &TreeSetting) -> (Bytes, Slot) {
    (setting.path.clone(), slot(setting))
}

/// The setting without limits, which removes it.
pub fn removal(setting: &TreeSetting) -> TreeSetting {
    let value = match slot(setting) {
        Slot::Quota(account) => Value::Quota(QuotaSetting { account, ..QuotaSetting::default() }),
        Slot::Schedule => Value::Schedule(ScheduleSetting::default()),
    };
    TreeSetting { dir: setting.dir, path: setting.path.clone(), value: Some(value), ..TreeSetting::default() }
}

/// The settings of `new` that `old` lacks or has otherwise, and the removals of those that only `old` has.
pub fn changes(old: &[TreeSetting], new: &[TreeSetting]) -> Vec<TreeSetting> {
    let mut old: BTreeMap<_, _> = old.iter().map(|setting| (place(setting), setting)).collect();
    let mut changed = Vec::new();
    for setting in new {
        if old.remove(&place(setting)).is_none_or(|before| before.value != setting.value) {
            changed.push(setting.clone());
        }
    }

    changed.extend(old.into_values().map(removal));
    changed.sort_by_key(place);
    changed
}

/// All settings of a target, as its own. Those that a mirror back has left in force remain the tree's.
pub fn own_at_promotion(in_force: Vec<TreeSetting>, earlier_own: &[TreeSetting]) -> Vec<TreeSetting> {
    let shared = keys(earlier_own.iter().filter(|setting| !setting.is_local));
    let mark = |setting: TreeSetting| TreeSetting { is_local: !shared.contains(&key(&setting)), ..setting };
    in_force.into_iter().map(mark).collect()
}

/// The settings of a writable directory that is becoming a target.
#[derive(Debug, Default)]
pub struct Sorted {
    /// They stay in force.
    pub own: Vec<TreeSetting>,
    /// They are lifted, and the source's take their place at a promotion.
    pub former: Vec<TreeSetting>,
    /// The changes since the common pass.
    pub stranded: Vec<TreeSetting>,
}

/// `is_lacking`: whether the source never got a setting, and so would not bring it back. `common`: the settings
/// of the common pass, if there is one.
pub fn sort(
    in_force: Vec<TreeSetting>,
    earlier_own: &[TreeSetting],
    is_lacking: impl Fn(&TreeSetting) -> bool,
    common: &[TreeSetting],
) -> Sorted {
    let earlier: BTreeMap<_, _> =
        earlier_own.iter().map(|setting| (key(setting), setting.is_local)).collect();
    let mut sorted = Sorted::default();
    for setting in in_force {
        match earlier.get(&key(&setting)) {
            Some(is_local) => sorted.own.push(TreeSetting { is_local: *is_local, ..setting }),
            None if is_lacking(&setting) => sorted.own.push(setting),
            None => sorted.former.push(setting),
        }
    }

    let staying: BTreeSet<_> = sorted.own.iter().map(place).collect();
    sorted.stranded = changes(common, &sorted.former);
    sorted.stranded.retain(|setting| !staying.contains(&place(setting)));
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(dir: u64, bytes: u64) -> TreeSetting {
        let value = Value::Quota(QuotaSetting { bytes: Some(bytes), ..QuotaSetting::default() });
        TreeSetting { dir, path: dir.to_string().into(), value: Some(value), ..TreeSetting::default() }
    }

    fn local(dir: u64, bytes: u64) -> TreeSetting {
        TreeSetting { is_local: true, ..quota(dir, bytes) }
    }

    #[test]
    fn a_mirror_back_lifts_only_what_it_will_bring_back() {
        let in_force = vec![quota(1, 10), quota(2, 10), quota(3, 10), quota(4, 99)];
        let common = [quota(1, 5), quota(2, 5), quota(3, 10), quota(4, 10), quota(5, 10)];
        let sorted = sort(in_force, &[local(1, 7)], |setting| setting.dir == 2, &common);

        assert_eq!(sorted.own, [local(1, 10), quota(2, 10)]);
        assert_eq!(sorted.former, [quota(3, 10), quota(4, 99)]);
        assert_eq!(sorted.stranded, [quota(4, 99), removal(&quota(5, 10))]);
    }

    #[test]
    fn what_was_set_at_a_target_is_local() {
        let own = own_at_promotion(vec![quota(1, 1), quota(2, 1), quota(3, 1)], &[local(1, 1), quota(2, 1)]);
        assert_eq!(own, [local(1, 1), quota(2, 1), local(3, 1)]);
    }
}
