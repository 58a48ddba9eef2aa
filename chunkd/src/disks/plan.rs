//! Levelling: between which two disks of a daemon chunks move, and for how long.

use dfs_env::disk::Space;

/// Disks are level while their used shares differ by no more than this.
const TOLERANCE: f64 = 0.1;

fn used_share(space: Space, more_bytes: f64) -> f64 {
    1.0 - (space.free_bytes as f64 - more_bytes) / space.total_bytes.max(1) as f64
}

/// Two disks, by their indexes.
#[derive(Debug, PartialEq)]
pub struct Levelling {
    pub source: usize,
    pub target: usize,
    /// The used share of all disks together.
    mean: f64,
}

impl Levelling {
    /// `disks`: the space of each, and whether it has chunks. None: they are level.
    pub fn of(disks: &[(Space, bool)]) -> Option<Self> {
        let share = |index: usize| used_share(disks[index].0, 0.0);
        let by_share = |one: &usize, other: &usize| share(*one).total_cmp(&share(*other));
        let source = (0..disks.len()).filter(|index| disks[*index].1).max_by(by_share)?;
        let target = (0..disks.len()).min_by(by_share)?;

        let all = Space {
            total_bytes: disks.iter().map(|(space, _)| space.total_bytes).sum(),
            free_bytes: disks.iter().map(|(space, _)| space.free_bytes).sum(),
        };
        (share(source) - share(target) > TOLERANCE).then_some(Self {
            source,
            target,
            mean: used_share(all, 0.0),
        })
    }

    /// Whether a file of this size should move. It must not have to move again, nor back.
    pub fn wants(&self, source: Space, target: Space, bytes: u64) -> bool {
        let is_due = used_share(source, 0.0) > self.mean && used_share(target, 0.0) < self.mean;
        is_due && used_share(target, bytes as f64) <= used_share(source, -(bytes as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(total_bytes: u64, used_bytes: u64) -> Space {
        Space { total_bytes, free_bytes: total_bytes - used_bytes }
    }

    /// What the disks use after levelling with files of this size, and how many have moved.
    fn level(totals: &[u64], used: &[u64], bytes: u64) -> (Vec<u64>, usize) {
        let mut used = used.to_vec();
        let mut moves = 0;
        loop {
            let disks: Vec<_> =
                totals.iter().zip(&used).map(|(total, used)| (space(*total, *used), true)).collect();
            let before = moves;
            if let Some(plan @ Levelling { source, target, .. }) = Levelling::of(&disks) {
                while plan.wants(
                    space(totals[source], used[source]),
                    space(totals[target], used[target]),
                    bytes,
                ) {
                    used[source] -= bytes;
                    used[target] += bytes;
                    moves += 1;
                }
            }
            if moves == before {
                return (used, moves);
            }
        }
    }

    #[test]
    fn a_new_disk_is_filled_to_the_same_share_and_nothing_moves_twice() {
        assert_eq!(level(&[1000; 4], &[800, 800, 800, 0], 10), (vec![600; 4], 60));
        assert_eq!(level(&[1000, 3000], &[800, 0], 10), (vec![200, 600], 60));
    }

    #[test]
    fn nothing_moves_between_level_disks_or_if_that_only_reverses_them() {
        assert_eq!(level(&[1000; 2], &[590, 500], 10).1, 0);
        assert_eq!(level(&[1000; 2], &[300, 0], 300).1, 0);
        assert_eq!(Levelling::of(&[(space(1000, 900), false), (space(1000, 0), false)]), None);
    }
}
