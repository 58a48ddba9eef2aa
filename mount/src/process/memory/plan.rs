//! How large the read cache and the write buffer may be. No I/O.
//!
//! A cache may hold as much as stays spare: free, beyond a reserve for everybody else. One mount thus takes
//! half of the spare memory, and each of sixteen a seventeenth, without knowing of the others. A mount that
//! starts later lowers what is spare, so the earlier ones make room for it.

use super::limits::Limit;
use dfs_client::internal::BlockCacheSize;
use dfs_proto::limits::WRITE_MEMORY;
use std::time::Duration;

/// The least that a sequential reader needs for its readahead.
const SMALLEST: u64 = 16 << 20;
/// The reserve is this part of a limit.
const RESERVE_DIVISOR: u64 = 8;
/// A cache grows by this part of what it lacks, and then looks again. Sixteen that grow at the same moment
/// take half of the spare memory at most.
const STEP_DIVISOR: u64 = 32;
/// How fast another program is assumed to take memory, in bytes per millisecond.
const FASTEST_ALLOCATION: u64 = 4 << 20;
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The write buffer takes this part of a large limit, and at most the reserve of a small one.
const WRITE_DIVISOR: u64 = 128;
const WRITE_MEMORY_MAX: u64 = 4 << 30;

pub fn write_memory(limits: &[Limit]) -> u64 {
    let Some(total) = limits.iter().map(|limit| limit.total).min() else { return WRITE_MEMORY };
    let wanted = (total / WRITE_DIVISOR).clamp(WRITE_MEMORY, WRITE_MEMORY_MAX);
    wanted.min(total / RESERVE_DIVISOR).max(SMALLEST)
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub size: BlockCacheSize,
    /// Until the next look, unless the cache grows.
    pub pause: Duration,
}

/// `used`: the bytes in the cache, which the limits count as not free.
pub fn plan(used: u64, limits: &[Limit]) -> Plan {
    let free = limits.iter().map(|limit| limit.free).min().unwrap_or(0);
    // What would be spare with an empty cache.
    let room = |limit: &Limit| (limit.free + used).saturating_sub(limit.total / RESERVE_DIVISOR);
    let room = limits.iter().map(room).min().unwrap_or(0);

    let share = room / 2;
    let capacity = if share > used { used + 2 * (share - used) / STEP_DIVISOR } else { share };
    let size = BlockCacheSize { capacity: capacity.max(SMALLEST), reach: share.max(SMALLEST) };

    // A cache that has nothing to give back need not hurry.
    let until_full = Duration::from_millis(free / FASTEST_ALLOCATION);
    let pause = if size.capacity > SMALLEST { until_full } else { LONGEST_PAUSE };
    Plan { size, pause: pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// All caches look at the same moment, and then fill what they may. `others`: the other memory in use.
    fn settle(caches: &mut [u64], total: u64, others: u64) {
        for _ in 0..200 {
            let free = total.saturating_sub(others + caches.iter().sum::<u64>());
            for used in &mut *caches {
                *used = plan(*used, &[Limit { total, free }]).size.capacity;
            }
            assert!(others + caches.iter().sum::<u64>() <= total, "{caches:?}");
        }
    }

    #[test]
    fn one_cache_takes_half_of_the_spare_memory_and_gives_it_back() {
        let mut caches = [0];
        settle(&mut caches, 8 * GIB, GIB);
        assert!(caches[0].abs_diff(3 * GIB) < 1 << 20, "{caches:?}");

        let pressed = plan(3 * GIB, &[Limit { total: 8 * GIB, free: 0 }]);
        assert_eq!((pressed.size.capacity, pressed.pause), (GIB, SHORTEST_PAUSE));
    }

    #[test]
    fn sixteen_that_grow_at_once_stay_within_the_limit_and_share_it_with_the_first() {
        let mut caches = [0; 16];
        settle(&mut caches[..1], 4 * GIB, GIB / 2);
        settle(&mut caches, 4 * GIB, GIB / 2);

        let fair = 3 * GIB / 17;
        assert!(caches.iter().all(|used| used.abs_diff(fair) < fair / 4), "{caches:?}");
    }

    #[test]
    fn the_tightest_limit_counts_and_readahead_keeps_its_memory() {
        let machine = Limit { total: 64 * GIB, free: 60 * GIB };
        let full = Limit { total: GIB, free: 0 };
        assert_eq!(plan(0, &[machine, full]).size, BlockCacheSize::fixed(SMALLEST));
        assert_eq!(plan(0, &[machine]).size.reach, 26 * GIB);
    }

    #[test]
    fn the_write_buffer_follows_the_smallest_limit() {
        let mib_for = |totals: &[u64]| {
            let limits: Vec<_> = totals.iter().map(|mib| Limit { total: mib << 20, free: 0 }).collect();
            write_memory(&limits) >> 20
        };
        assert_eq!(
            [64, 1024, 16 << 10, 256 << 10, 4 << 20].map(|mib| mib_for(&[mib])),
            [16, 128, 256, 2048, 4096]
        );
        assert_eq!((mib_for(&[256 << 10, 512]), mib_for(&[])), (64, 256));
    }
}
