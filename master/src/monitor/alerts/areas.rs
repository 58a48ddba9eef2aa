//! Which directories a mass change affects, as a pure decision. The root's path is empty.
//!
//! The common ancestor of all losses is too wide: for two distant directories it is `/`. The files' own
//! directories are too narrow, because a program that walks a tree has finished with those. So a directory is
//! chosen if it has lost files itself, or if the change has spread over several of its subdirectories.

use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Fewer losses than one for so many others are taken for unrelated work.
pub const STRAY_RATIO: usize = 10;
/// A change has spread over a directory once it has reached so many subdirectories.
const BRANCHES: usize = 3;
/// The most directories that are chosen. `/` takes their place only if that is too few.
const CHOSEN_MAX: usize = 8;

/// The subdirectory of `dir` that leads to `path`.
fn branch(dir: &[u8], path: &Bytes) -> Option<Bytes> {
    let rest = path.strip_prefix(dir)?.strip_prefix(b"/")?;
    let length = rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len());
    Some(path.slice(..=dir.len() + length))
}

/// `losses`: the directory of each lost file. `earlier`: those that the same change has reached before.
/// `is_at_risk`: whether its author can change a directory.
pub fn choose(losses: &[Bytes], earlier: &[Bytes], is_at_risk: impl Fn(&[u8]) -> bool) -> Vec<Bytes> {
    let mut chosen = Vec::new();
    let mut pending = vec![(Bytes::new(), Vec::from_iter(losses))];

    while let Some((dir, losses)) = pending.pop().filter(|(_, losses)| !losses.is_empty()) {
        let mut branches = BTreeMap::<Bytes, Vec<&Bytes>>::new();
        let mut own = 0;
        for &loss in &losses {
            match branch(&dir, loss) {
                Some(below) => branches.entry(below).or_default().push(loss),
                None => own += 1,
            }
        }
        let heaviest = branches.values().map(Vec::len).max().unwrap_or(0);
        branches.retain(|_, losses| losses.len() * STRAY_RATIO >= heaviest);

        let mut reached: BTreeSet<Bytes> = branches.keys().cloned().collect();
        reached.extend(earlier.iter().filter_map(|path| branch(&dir, path)));
        let is_root = dir.is_empty();
        let has_spread = reached.len() >= if is_root { CHOSEN_MAX + 1 } else { BRANCHES };
        let has_lost_files = own * if is_root { 2 } else { STRAY_RATIO } >= losses.len();

        if has_lost_files || (has_spread && is_at_risk(&dir)) {
            chosen.push((Reverse(losses.len()), dir));
        } else {
            pending.extend(branches);
        }
    }

    chosen.sort();
    chosen.into_iter().take(CHOSEN_MAX).map(|(_, dir)| dir).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For an author who can change everything but `/home`.
    fn chosen(losses: &[(&'static str, usize)], earlier: &[&'static str]) -> Vec<Bytes> {
        let losses: Vec<_> = losses.iter().flat_map(|(dir, files)| vec![Bytes::from(*dir); *files]).collect();
        let earlier: Vec<_> = earlier.iter().copied().map(Bytes::from).collect();
        choose(&losses, &earlier, |dir| dir != b"/home")
    }

    #[test]
    fn distant_directories_stay_apart() {
        assert_eq!(chosen(&[("/d/a/x", 200), ("/d/b", 300)], &[]), ["/d/b", "/d/a/x"]);
        assert_eq!(chosen(&[("/a", 9), ("/b", 9), ("/c", 9)], &[]), ["/a", "/b", "/c"]);
        assert_eq!(chosen(&[("/home/a", 9), ("/home/b", 9), ("/home/c", 9)], &[]).len(), 3);
    }

    #[test]
    fn stray_files_protect_nothing() {
        assert_eq!(chosen(&[("", 60), ("/home", 3), ("/a", 2), ("/a/b", 400)], &[]), ["/a/b"]);
        assert!(chosen(&[], &["/a/x", "/a/y", "/a/z"]).is_empty());
    }

    #[test]
    fn a_change_that_spreads_is_met_at_the_parent() {
        assert_eq!(chosen(&[("/a/x", 9), ("/a/y/deep", 9), ("/a/z", 9)], &[]), ["/a"]);
        assert_eq!(chosen(&[("/a/z", 9)], &["/a/x", "/a/y"]), ["/a"]);
        assert_eq!(chosen(&[("/a/z", 9)], &["/a/x", "/ab/y"]), ["/a/z"]);
        assert_eq!(chosen(&[("/9", 9)], &["/1", "/2", "/3", "/4", "/5", "/6", "/7", "/8"]), [""]);
        assert_eq!(chosen(&[("", 9)], &[]), [""]);
    }
}
