//! Node ids: the numbers by which the kernel knows inodes, and which programs see as `st_ino` and `d_ino`.
//!
//! The inodes of snapshots have numbers from 2^60 on. A program that holds numbers as floats takes neighbours
//! for hard links, so node ids stay below 2^53.
//!
//! | node ids | stand for |
//! |---|---|
//! | below 2^52 | the live inode of this number; in a mount of one snapshot, its state in that snapshot |
//! | the next 2^51 | inodes of a cluster's first 2^19 snapshots, by a fixed offset |
//! | the last 2^51 | all others: each group of 2^24 numbers gets a slot when the mount first shows one |
//!
//! A takeover passes the slots on. After a new mount, NFS handles of the last kind are stale until their path
//! is looked up again.

use crate::id_map::{IdHasher, IdMap};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::Attr;
use dfs_proto::{InodeNo, takeover};
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault};
use std::sync::OnceLock;

const FIXED: u64 = 1 << 52;
const SLOTTED: u64 = FIXED + (1 << 51);
const END: u64 = 1 << 53;
const GROUP_BITS: u32 = 24;
const SLOTS: u64 = (END - SLOTTED) >> GROUP_BITS;
const BLOCK_BITS: u32 = 32;
/// No inode has this number, so requests for it fail with ESTALE.
const UNKNOWN: InodeNo = InodeNo(0);

/// A one-to-one mapping between inode numbers and node ids. An inode's id never changes.
#[derive(Default)]
pub struct NodeIds {
    /// In a mount of one snapshot: the upper halves of its numbers, each with that of the live inodes.
    blocks: OnceLock<Vec<(u64, u64)>>,
    /// The groups that the kernel knows by their inode numbers, from a process of release 0.2.0.
    unmapped: OnceLock<BTreeSet<u64>>,
    /// Takes no other lock.
    slots: RwLock<Slots>,
}

/// Slots are kept as the upper bits of their node ids.
#[derive(Default)]
struct Slots {
    by_group: IdMap<u64, u64>,
    groups: IdMap<u64, u64>,
}

impl Slots {
    fn insert(&mut self, group: u64, slot: u64) {
        self.by_group.insert(group, slot);
        self.groups.insert(slot, group);
    }

    /// The search begins at a hash, so that a group nearly always has the same slot in every mount.
    fn assign(&mut self, group: u64) -> Option<u64> {
        let first = BuildHasherDefault::<IdHasher>::default().hash_one(group) % SLOTS;
        let mut slots = (first..first + SLOTS).map(|index| (SLOTTED >> GROUP_BITS) + index % SLOTS);
        let slot = slots.find(|slot| self.groups.get(slot).is_none_or(|taken| *taken == group))?;
        self.insert(group, slot);
        Some(slot)
    }
}

/// Replaces all but the lowest `bits` of a number.
const fn with_upper(number: u64, bits: u32, upper: u64) -> u64 {
    (upper << bits) | (number & ((1 << bits) - 1))
}

impl NodeIds {
    /// Shows the inodes of a snapshot under their live numbers. Call it before the first request.
    pub fn show_as_live(&self, mut blocks: Vec<(u64, u64)>) {
        blocks.retain(|(_, live)| *live < FIXED >> BLOCK_BITS);
        if !blocks.is_empty() {
            self.blocks.get_or_init(|| blocks);
        }
    }

    fn is_unmapped(&self, number: u64) -> bool {
        self.unmapped.get().is_some_and(|groups| groups.contains(&(number >> GROUP_BITS)))
    }

    /// The node id of an inode that needs no slot.
    fn computed(&self, ino: InodeNo) -> Option<u64> {
        let number = ino.get();
        if number < FIXED || self.is_unmapped(number) {
            return Some(number);
        }

        let block = self.blocks.get().into_iter().flatten().find(|(shown, _)| *shown == number >> BLOCK_BITS);
        match (block, ino.class()) {
            (Some((_, live)), _) => Some(with_upper(number, BLOCK_BITS, *live)),
            (None, InodeClass::Snapshot(offset)) if offset < SLOTTED - FIXED => Some(FIXED + offset),
            (None, _) => None,
        }
    }

    /// None: all slots are taken.
    pub fn node(&self, ino: InodeNo) -> Option<u64> {
        self.computed(ino).or_else(|| {
            let group = ino.get() >> GROUP_BITS;
            let known = self.slots.read().by_group.get(&group).copied();
            let slot = known.or_else(|| self.slots.write().assign(group))?;
            Some(with_upper(ino.get(), GROUP_BITS, slot))
        })
    }

    pub fn inode(&self, node: u64) -> InodeNo {
        let number = match node {
            ..FIXED => self.blocks.get().map_or(Some(node), |blocks| {
                let (shown, _) = blocks.iter().find(|(_, live)| *live == node >> BLOCK_BITS)?;
                Some(with_upper(node, BLOCK_BITS, *shown))
            }),
            _ if self.is_unmapped(node) => Some(node),
            FIXED..SLOTTED => Some(InodeClass::Snapshot(node - FIXED).number().get()),
            SLOTTED.. => {
                let group = self.slots.read().groups.get(&(node >> GROUP_BITS)).copied();
                group.map(|group| with_upper(node, GROUP_BITS, group))
            }
        };
        number.map_or(UNKNOWN, InodeNo)
    }

    /// A slot may have had another group in an earlier mount. The generation makes such file handles stale.
    pub fn generation(&self, attr: &Attr) -> u64 {
        let has_slot = self.computed(InodeNo(attr.ino)).is_none();
        // The kernel keeps 32 bits.
        if has_slot { (attr.ino >> GROUP_BITS) % u64::from(u32::MAX >> 1) } else { attr.generation }
    }

    pub fn save(&self) -> takeover::NodeIds {
        let pair = |inode, node| takeover::UpperBits { inode, node };
        takeover::NodeIds {
            blocks: self
                .blocks
                .get()
                .into_iter()
                .flatten()
                .map(|(shown, live)| pair(*shown, *live))
                .collect(),
            slots: self.slots.read().by_group.iter().map(|(group, slot)| pair(*group, *slot)).collect(),
            unmapped: self.unmapped.get().into_iter().flatten().copied().collect(),
        }
    }

    /// Continues the mapping of another process. `known`: the inodes that the kernel references.
    pub fn restore(&self, saved: Option<takeover::NodeIds>, known: impl Iterator<Item = u64>) {
        let saved = saved.unwrap_or_else(|| takeover::NodeIds {
            unmapped: known.filter(|ino| *ino >= FIXED).map(|ino| ino >> GROUP_BITS).collect(),
            ..takeover::NodeIds::default()
        });

        self.show_as_live(saved.blocks.iter().map(|block| (block.inode, block.node)).collect());
        self.unmapped.get_or_init(|| saved.unmapped.iter().copied().collect());
        for slot in saved.slots {
            self.slots.write().insert(slot.inode, slot.node);
        }
    }
}

/// How the kernel identifies an inode.
#[derive(Clone, Copy)]
pub struct InodeHandle {
    /// The major and minor number of the mount.
    pub device: (u32, u32),
    pub node: u64,
    pub generation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_snapshot(epoch: u64, lower: u64) -> InodeNo {
        InodeClass::Snapshot((epoch << 32) + lower).number()
    }

    #[test]
    fn ids_are_small_and_distinct_and_survive_a_takeover() {
        // Enough groups for some to collide. A restore from a backup skips to such epochs.
        let epochs = (1..100).chain((1 << 19) - 1..(1 << 19) + 1).chain(225_000_000..225_030_000);
        let mut inodes: Vec<_> =
            epochs.flat_map(|epoch| [2, u32::MAX.into()].map(|lower| in_snapshot(epoch, lower))).collect();
        for live in [2, 1 << 51, FIXED + 2].map(InodeNo) {
            inodes.extend([live, InodeClass::Listing(live).number()]);
        }

        let old = NodeIds::default();
        let nodes: Vec<_> = inodes.iter().map(|ino| old.node(*ino).expect("a slot")).collect();
        let new = NodeIds::default();
        new.restore(Some(old.save()), std::iter::empty());

        for (ino, node) in inodes.into_iter().zip(nodes).rev() {
            assert!(node < END);
            assert_eq!((new.inode(node), new.node(ino)), (ino, Some(node)));
        }
    }

    #[test]
    fn a_mounted_snapshot_has_the_live_numbers_of_each_block() {
        let ids = NodeIds::default();
        let upper = |epoch| in_snapshot(epoch, 0).get() >> 32;
        ids.show_as_live(vec![(upper(7), 0), (upper(8), 400_000)]);

        for (ino, live) in [(in_snapshot(7, 5), 5), (in_snapshot(8, 5), (400_000 << 32) + 5)] {
            assert_eq!((ids.node(ino), ids.inode(live)), (Some(live), ino));
        }
        assert_eq!(ids.inode(1 << 40), UNKNOWN, "no handle leads to a live inode");
    }

    #[test]
    fn what_the_kernel_knows_from_an_earlier_release_keeps_its_id() {
        let known = in_snapshot(1, 5);
        let ids = NodeIds::default();
        ids.restore(None, [5, known.get()].into_iter());

        assert_eq!((ids.node(known), ids.inode(known.get())), (Some(known.get()), known));
        assert!(ids.node(in_snapshot(2, 5)).is_some_and(|node| node < END));
    }
}
