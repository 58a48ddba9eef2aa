//! Disk load: how much slower or busier a chunk daemon is than the median of all. No I/O.
//!
//! The figures cover a whole daemon, not one of its disks, and do not include short-circuit reads. Failure
//! domains still come first in placement.

use dfs_proto::v1::DiskLoad;

/// Added to both sides of a ratio, so that small differences between fast or idle disks do not count. For
/// reads it also covers the difference between the page cache and an SSD.
const FLOORS: [u64; 3] = [1000, 200, 4000];
/// The slowness, in percent, from which a daemon gets fewer new chunks, and from which readers avoid it.
const TOLERATED: u64 = 200;
pub const SLOW: u64 = 300;
/// A daemon's weight is divided by at most this. It thus keeps some work, which shows when it has recovered.
const DIVISOR_MAX: u64 = 32;

fn measures(load: &DiskLoad) -> [Option<u64>; 3] {
    [load.read_micros, load.write_micros, Some(load.queue_thousandths)]
}

/// The median of each measure, over the daemons that report it.
pub struct Medians([u64; 3]);

impl Medians {
    pub fn of(loads: &[DiskLoad]) -> Self {
        Self(std::array::from_fn(|at| {
            let mut values: Vec<u64> = loads.iter().filter_map(|load| measures(load)[at]).collect();
            values.sort_unstable();
            values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0)
        }))
    }

    /// A daemon's worst measure as a percentage of its median; 0 if it reports none.
    pub fn slowness(&self, load: Option<DiskLoad>) -> u64 {
        let percent = |at: usize| {
            Some(
                measures(&load?)[at]?.saturating_add(FLOORS[at]).saturating_mul(100)
                    / self.0[at].saturating_add(FLOORS[at]),
            )
        };
        (0..FLOORS.len()).filter_map(percent).max().unwrap_or(0)
    }
}

/// By how much placement lowers the weight of a daemon, in percent. The weight falls with the square of the
/// slowness.
pub fn penalty(slowness: u64) -> u64 {
    100 - (100 * TOLERATED.pow(2) / slowness.max(TOLERATED).saturating_pow(2)).max(100 / DIVISOR_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_daemon_far_from_the_median_is_penalised() {
        let writes = |micros| DiskLoad { write_micros: Some(micros), ..DiskLoad::default() };
        let busy = DiskLoad { queue_thousandths: 12_000, ..writes(1000) };
        let loads = [
            writes(100),
            writes(1000),
            writes(2000),
            writes(10_000),
            writes(u64::MAX),
            busy,
            DiskLoad::default(),
        ];

        assert_eq!(
            loads.map(|load| penalty(Medians::of(&loads).slowness(Some(load)))),
            [0, 0, 0, 95, 97, 75, 0]
        );
    }
}
