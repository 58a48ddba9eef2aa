//! What a pass does with a tree that nests deeper than the target can.
//!
//! Both clusters have the same limit, but the target may lie deeper than the source. The target's tree then is
//! the source's without the directories from a certain *level* down. A change that moves something across that
//! level, or changes a file with names on both sides, cannot be applied to the base.
//!
//! Such a change abandons the pass for a full comparison. Only a pass without a base learns the level,
//! because a directory that waits in staging is not at the level of its path.

use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Kind, SnapshotChange};

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Apply,
    Skip,
    /// It adds a directory at the first level that is too deep.
    ListAsMissing,
    /// The name is too deep, but it carries the contents of a new file that has others.
    ApplyWithoutName,
    CompareEverything,
}

/// How many names a path has.
pub fn level(path: &[u8]) -> u64 {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count() as u64
}

/// `too_deep`: the first level at which the target cannot have a directory.
pub fn judge(change: &SnapshotChange, too_deep: u64) -> Verdict {
    let attr = change.attr.unwrap_or_default();
    let is_dir = attr.kind() == Kind::Dir;
    let fits = |path: &[u8]| level(path) < too_deep + u64::from(!is_dir);
    let has_fitted = change.other_path.as_deref().map(fits);
    let is_anchored = change.depth == 0 || level(&change.anchor) < too_deep;
    let had_other_names = !is_dir && change.old_attr.is_some_and(|old| old.nlink > 1);

    match (change.action(), fits(&change.path), has_fitted) {
        (Action::Removed, true, _) | (Action::Permissions | Action::Updated, _, Some(true)) => Verdict::Apply,
        (_, true, Some(false)) => Verdict::CompareEverything,
        (_, true, _) if is_anchored => Verdict::Apply,
        (_, true, _) => Verdict::CompareEverything,
        (Action::Permissions | Action::Updated, ..) if had_other_names => Verdict::CompareEverything,
        (Action::Added, ..) if is_dir && level(&change.path) == too_deep => Verdict::ListAsMissing,
        (Action::Added, _, None) if !is_dir && attr.nlink > 1 && change.contents.is_some() => {
            Verdict::ApplyWithoutName
        }
        _ => Verdict::Skip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Attr;

    #[test]
    fn only_what_crosses_the_level_needs_a_full_comparison() {
        for (action, kind, path, other_path, expected) in [
            (Action::Added, Kind::Dir, "a", None, Verdict::Apply),
            (Action::Added, Kind::File, "a/f", None, Verdict::Apply),
            (Action::Added, Kind::Dir, "a/b", None, Verdict::ListAsMissing),
            (Action::Added, Kind::Dir, "a/b/c", None, Verdict::Skip),
            (Action::Added, Kind::File, "a/b/f", Some("f"), Verdict::Skip),
            (Action::Removed, Kind::File, "f", Some("a/b/f"), Verdict::Apply),
            (Action::Removed, Kind::Dir, "a/b", Some("b"), Verdict::Skip),
            (Action::Added, Kind::Dir, "b", Some("a/b"), Verdict::CompareEverything),
            (Action::Updated, Kind::File, "a/b/f", Some("a/b/f"), Verdict::Skip),
        ] {
            let change = SnapshotChange {
                action: action.into(),
                attr: Some(Attr { kind: kind.into(), nlink: 1, ..Attr::default() }),
                path: path.into(),
                other_path: other_path.map(Into::into),
                ..SnapshotChange::default()
            };
            assert_eq!(judge(&change, 2), expected, "{change:?}");
        }
    }
}
