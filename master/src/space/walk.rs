//! A walk over the trash in the order of deletion, which leaves time to other tasks.

use crate::state::history::retained::{self, Page};
use crate::state::{Kv, trash};
use dfs_proto::InodeNo;
use dfs_proto::v1::{TrashKey, TrashRow};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The walk pauses after so many entries and slices.
const STRIDE: usize = 256;
pub const PAUSE: Duration = Duration::from_millis(1);

type Entry = (TrashKey, TrashRow);

pub struct Walk<'k> {
    kv: &'k dyn Kv,
    /// The next entry of each retention, by number.
    heads: BTreeMap<u64, Entry>,
    /// The newest entry that is visited, so that further removals cannot prolong the walk.
    last: u64,
    work: usize,
}

impl<'k> Walk<'k> {
    /// Visits the numbers from `first` to `last` that were deleted at or after `since_ms`.
    pub async fn begin(kv: &'k dyn Kv, first: u64, last: u64, since_ms: u64) -> io::Result<Self> {
        let mut walk = Self { kv, heads: BTreeMap::new(), last, work: 0 };
        let mut queue = TrashKey::default();
        while let Some((head, _)) = trash::entries(kv, queue, 1)?.pop() {
            queue = TrashKey { retention_s: head.retention_s + 1, number: 0 };

            let head = TrashKey { number: head.number.max(first), ..head };
            let from = if since_ms == 0 { head } else { walk.first_deleted_since(head, since_ms)? };
            walk.load(from)?;
            walk.spend(1).await;
        }
        Ok(walk)
    }

    pub async fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let Some((_, (key, row))) = self.heads.pop_first() else { return Ok(None) };
        self.load(TrashKey { number: key.number + 1, ..key })?;
        self.spend(1).await;
        Ok(Some((key, row)))
    }

    pub async fn data_of(&mut self, entry: &TrashRow, from: Vec<u8>) -> io::Result<Page> {
        let page = retained::of_trash_entry(self.kv, InodeNo(entry.ino), from)?;
        self.spend(if page.next.is_some() { STRIDE } else { page.pieces.len() }).await;
        Ok(page)
    }

    async fn spend(&mut self, work: usize) {
        self.work += work;
        if self.work >= STRIDE {
            self.work = 0;
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn entry_from(&self, from: TrashKey) -> io::Result<Option<Entry>> {
        let found = trash::entries(self.kv, from, 1)?.pop();
        Ok(found.filter(|(key, _)| key.retention_s == from.retention_s && key.number <= self.last))
    }

    fn load(&mut self, from: TrashKey) -> io::Result<()> {
        let found = self.entry_from(from)?;
        self.heads.extend(found.map(|entry| (entry.0.number, entry)));
        Ok(())
    }

    /// Bisects the queue that begins at `head`.
    fn first_deleted_since(&self, head: TrashKey, since_ms: u64) -> io::Result<TrashKey> {
        let mut range = head.number..self.last.saturating_add(1);
        while !range.is_empty() {
            let number = range.start.midpoint(range.end);
            let entry = self.entry_from(TrashKey { number, ..head })?;
            let is_earlier =
                entry.is_some_and(|(_, row)| row.deleted.unwrap_or_default().millis() < since_ms);
            range = if is_earlier { number + 1..range.end } else { range.start..number };
        }
        Ok(TrashKey { number: range.start, ..head })
    }
}
