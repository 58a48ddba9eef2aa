//! The bytes of a simulated file: what reads see, what the medium has, and what a crash leaves.

use super::Losses;
use crate::chunks::Replica;
use crate::pages::Pages;
use rand::{Rng, RngExt, rngs::SmallRng};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

pub const SECTOR: usize = 512;

pub enum Change {
    Write {
        offset: usize,
        bytes: Vec<u8>,
    },
    SetLen(usize),
    /// What is left of a write that the medium will never have: the file is at least this long.
    Reach(usize),
}

impl Change {
    pub fn end(&self) -> usize {
        match self {
            Self::Write { offset, bytes } => offset + bytes.len(),
            Self::SetLen(end) | Self::Reach(end) => *end,
        }
    }

    fn apply(&self, to: &mut Pages) {
        match self {
            Self::Write { offset, bytes } => to.write_at(bytes, *offset),
            Self::SetLen(length) => to.set_len(*length),
            Self::Reach(end) => to.set_len(to.len().max(*end)),
        }
    }

    fn drop_bytes(&mut self) {
        if matches!(self, Self::Write { .. }) {
            *self = Self::Reach(self.end());
        }
    }
}

#[derive(Default)]
pub struct Content {
    /// The page cache: `durable` with all that is pending, unless it is stale.
    pub live: Pages,
    durable: Pages,
    pending: Vec<Change>,
    /// The page cache has bytes that the medium lacks, and that no sync will write.
    is_stale: bool,
    /// Blocks beyond the end count as occupied.
    pub allocated: usize,
    /// Where the writes went, if the disk records that.
    pub writes: Vec<Range<usize>>,
    /// What a checker read in it, until it changes.
    pub replica: Option<Arc<Replica>>,
}

impl Content {
    pub fn of(bytes: Pages) -> Self {
        Self { durable: bytes.clone(), live: bytes, ..Self::default() }
    }

    pub fn occupied(&self) -> usize {
        self.live.len().max(self.allocated)
    }

    pub fn is_dirty(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn change(&mut self, change: Change) {
        change.apply(&mut self.live);
        self.pending.push(change);
        self.replica = None;
    }

    fn synced(&self) -> Pages {
        let mut bytes = self.durable.clone();
        self.pending.iter().for_each(|change| change.apply(&mut bytes));
        bytes
    }

    pub fn sync(&mut self) {
        if self.is_dirty() {
            self.durable = if self.is_stale { self.synced() } else { self.live.clone() };
            self.pending.clear();
        }
    }

    /// As on Linux, the pages stay readable and count as written.
    pub fn fail_sync(&mut self) {
        self.is_stale |= self.is_dirty();
        self.pending.iter_mut().for_each(Change::drop_bytes);
    }

    /// The medium will never have the last write, and reports no error.
    pub fn lose_last_write(&mut self) {
        self.pending.last_mut().into_iter().for_each(Change::drop_bytes);
        self.is_stale = true;
    }

    /// Overwrites bytes on the medium, as far as the file reaches there.
    pub fn overwrite_medium(&mut self, bytes: &[u8], offset: usize) {
        let length = bytes.len().min(self.durable.len().saturating_sub(offset));
        self.durable.write_at(&bytes[..length], offset);
        self.is_stale = true;
    }

    pub fn flip(&mut self, bit: usize) {
        self.live.flip(bit);
        self.durable.flip(bit);
        self.replica = None;
    }

    pub fn forget_cached(&mut self) {
        if std::mem::take(&mut self.is_stale) {
            self.live = self.synced();
        }
    }

    fn restart_with(&mut self, survivor: Pages) {
        *self = Self { writes: std::mem::take(&mut self.writes), ..Self::of(survivor) };
    }

    /// Keeps a random prefix of the unsynced writes, and may tear the next one at any byte.
    pub fn crash_in_order(&mut self, random: &mut SmallRng, losses: &mut Losses) {
        let kept = random.random_range(0..=self.pending.len());
        let mut survivor = std::mem::take(&mut self.durable);
        self.pending[..kept].iter().for_each(|change| change.apply(&mut survivor));

        losses.writes_lost += (self.pending.len() - kept) as u64;
        if let Some(Change::Write { offset, bytes }) = self.pending.get(kept)
            && random.next_u32().is_multiple_of(2)
        {
            let torn = random.random_range(0..bytes.len().max(1));
            survivor.write_at(&bytes[..torn], *offset);
            losses.writes_torn += 1;
        }
        self.restart_with(survivor);
    }

    /// Leaves each sector as it was at a random moment since the last sync, and the length at another.
    pub fn crash_out_of_order(&mut self, random: &mut SmallRng, losses: &mut Losses) {
        let mut survivor = std::mem::take(&mut self.durable);
        let mut lengths = vec![survivor.len()];
        let chance_of_loss = [0.0, 0.1, 0.5, 1.0][random.random_range(0..4)];
        // These miss a write, and so all later ones.
        let mut behind = BTreeSet::new();

        for change in &self.pending {
            if let Change::Write { offset, bytes } = change {
                let mut kept = Vec::new();
                for sector in offset / SECTOR..change.end().div_ceil(SECTOR) {
                    let start = (sector * SECTOR).max(*offset);
                    let end = ((sector + 1) * SECTOR).min(change.end());
                    if behind.contains(&sector) || random.random_bool(chance_of_loss) {
                        behind.insert(sector);
                    } else {
                        survivor.write_at(&bytes[start - offset..end - offset], start);
                        losses.writes_reordered += u64::from(behind.range(..sector).next().is_some());
                    }
                    kept.push(!behind.contains(&sector));
                }

                losses.writes_lost += u64::from(!kept.contains(&true));
                losses.writes_torn += u64::from(kept.contains(&true) && kept.contains(&false));
                Change::Reach(change.end()).apply(&mut survivor);
            } else {
                change.apply(&mut survivor);
            }
            lengths.push(survivor.len());
        }

        if random.random_bool(0.5) {
            survivor.set_len(lengths[random.random_range(0..lengths.len())]);
        }
        self.restart_with(survivor);
    }
}
