//! Lease hints: a coarse record in the log of where a session may hold leases.
//!
//! Leases themselves are only in the leader's memory. Before a session gets its first lease in a bucket of
//! inodes, a command records the bucket. A new leader thus knows which inodes a session may hold before the
//! session reclaims, and serves all other inodes at once. A hint that covers no lease is removed
//! (`namespace/leases/table/hint_expiry.rs`).

use dfs_proto::InodeNo;
use std::ops::Range;

/// How many buckets there are.
pub const BUCKETS: u32 = 4096;
/// The number of consecutive inodes that share a bucket, so inodes that one client creates together do.
pub const INODES_PER_BUCKET: u64 = 512;

/// A session with read hints in this many buckets gets `BUCKETS_PER_GROUP` hints at a time. Each command
/// makes it wait, and after an election it blocks other sessions in many buckets anyway until it reclaims.
pub const MANY_BUCKETS: u32 = 64;
const BUCKETS_PER_GROUP: u32 = 16;

/// The bucket of an inode.
#[must_use]
pub fn bucket_of(ino: InodeNo) -> u32 {
    let bucket = ino.get() / INODES_PER_BUCKET % u64::from(BUCKETS);
    u32::try_from(bucket).expect("below BUCKETS")
}

/// The buckets that get a hint together with `bucket`, for a session that reads in many buckets.
pub fn bucket_group(bucket: u32) -> Range<u32> {
    let first = bucket - bucket % BUCKETS_PER_GROUP;
    first..first + BUCKETS_PER_GROUP
}

/// A set of buckets, a bit each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintBuckets(Vec<u8>);

impl HintBuckets {
    #[must_use]
    pub fn has(&self, bucket: u32) -> bool {
        self.0.get(bucket as usize / 8).is_some_and(|byte| byte & (1 << (bucket % 8)) != 0)
    }

    /// Adds a bucket; ignores one that is out of range.
    pub fn add(&mut self, bucket: u32) {
        if bucket >= BUCKETS {
            return;
        }
        let at = bucket as usize / 8;
        if self.0.len() <= at {
            self.0.resize(at + 1, 0);
        }
        self.0[at] |= 1 << (bucket % 8);
    }

    /// Removes a bucket.
    pub fn remove(&mut self, bucket: u32) {
        if let Some(byte) = self.0.get_mut(bucket as usize / 8) {
            *byte &= !(1 << (bucket % 8));
        }
    }

    /// The buckets in the set, in ascending order.
    pub fn all(&self) -> impl Iterator<Item = u32> {
        (0..BUCKETS).filter(move |bucket| self.has(*bucket))
    }

    /// The number of buckets in the set.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.0.iter().map(|byte| byte.count_ones()).sum()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_bucket_belongs_to_its_own_group() {
        for bucket in 0..BUCKETS {
            let together = bucket_group(bucket);
            assert!(together.contains(&bucket) && together.end <= BUCKETS);
        }
    }

    proptest! {
        #[test]
        fn a_set_is_what_was_added_and_not_removed(
            added in prop::collection::btree_set(0..BUCKETS + 10, 0..50),
            removed in prop::collection::btree_set(0..BUCKETS + 10, 0..50),
        ) {
            let mut buckets = HintBuckets::default();
            added.iter().for_each(|bucket| buckets.add(*bucket));
            // Some that are there, and some that are not.
            let removed: BTreeSet<u32> = added.iter().copied().step_by(3).chain(removed).collect();
            removed.iter().for_each(|bucket| buckets.remove(*bucket));
            let found: BTreeSet<u32> = (0..BUCKETS + 10).filter(|bucket| buckets.has(*bucket)).collect();
            let expected: BTreeSet<u32> =
                added.difference(&removed).copied().filter(|bucket| *bucket < BUCKETS).collect();
            prop_assert_eq!(buckets.is_empty(), expected.is_empty());
            prop_assert_eq!(buckets.count() as usize, expected.len());
            prop_assert_eq!(buckets.all().collect::<BTreeSet<u32>>(), found.clone());
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn consecutive_inodes_share_a_bucket_and_every_number_has_one() {
        assert_eq!(bucket_of(InodeNo(INODES_PER_BUCKET)), bucket_of(InodeNo(2 * INODES_PER_BUCKET - 1)));
        assert_ne!(bucket_of(InodeNo(INODES_PER_BUCKET - 1)), bucket_of(InodeNo(INODES_PER_BUCKET)));
        assert!(bucket_of(InodeNo(u64::MAX)) < BUCKETS);
    }
}
