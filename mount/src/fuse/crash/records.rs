//! An index of the crash table's records, through which all of them are written.

use crate::crash_table::CrashTable;
use dfs_proto::InodeNo;
use dfs_proto::takeover::CrashRecord;
use dfs_proto::takeover::crash_record::Kind;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Stands for all changes of names. An fsync of any file makes those durable.
pub const NAMES: InodeNo = InodeNo(0);

/// What the journal has of an inode's changes. It is the `id` of a record of the kind `Change`.
#[derive(Clone, Copy)]
pub enum Coverage {
    /// All but the data of a file that is still open for writing.
    AllButOpenData = 0,
    All = 1,
    /// It lacks data, or an error that no program has received.
    Incomplete = 2,
}

pub fn change(ino: InodeNo, coverage: Coverage) -> CrashRecord {
    record(Kind::Change, ino, coverage as u64)
}

const COUNTERS: usize = 251;

type Key = (Kind, u64, u64);

pub fn record(kind: Kind, ino: InodeNo, id: u64) -> CrashRecord {
    CrashRecord { kind: kind.into(), ino: ino.get(), id, ..CrashRecord::default() }
}

fn key(record: &CrashRecord) -> Key {
    (record.kind(), record.ino, record.id)
}

pub struct Records {
    table: Arc<CrashTable>,
    used: BTreeMap<Key, (usize, CrashRecord)>,
    free: Vec<usize>,
    /// How often records were inserted, by the remainder of their inode numbers.
    insertions: [u64; COUNTERS],
}

impl Records {
    pub fn load(table: Arc<CrashTable>) -> io::Result<Self> {
        let mut records = Self { table, used: BTreeMap::new(), free: Vec::new(), insertions: [0; COUNTERS] };
        for (slot, record) in records.table.records()?.into_iter().enumerate() {
            if record.kind() == Kind::Free {
                records.free.push(slot);
            } else {
                records.used.insert(key(&record), (slot, record));
            }
        }
        Ok(records)
    }

    pub fn all(&self, kind: Kind) -> impl Iterator<Item = CrashRecord> {
        self.used.range((kind, 0, 0)..=(kind, u64::MAX, u64::MAX)).map(|(_, (_, record))| *record)
    }

    pub fn of(&self, kind: Kind, ino: u64) -> impl Iterator<Item = CrashRecord> {
        self.used.range((kind, ino, 0)..=(kind, ino, u64::MAX)).map(|(_, (_, record))| *record)
    }

    pub fn has(&self, kind: Kind, ino: u64) -> bool {
        self.of(kind, ino).next().is_some()
    }

    /// It stays the same only while no record of the inode is inserted, not even one that exists.
    pub fn insertions(&self, ino: InodeNo) -> u64 {
        self.insertions[ino.get() as usize % COUNTERS]
    }

    pub fn insert(&mut self, record: CrashRecord) {
        self.insertions[record.ino as usize % COUNTERS] += 1;
        if !self.used.contains_key(&key(&record)) {
            let slot = self.free.pop().unwrap_or(self.used.len());
            self.write(slot, &record);
            self.used.insert(key(&record), (slot, record));
        }
    }

    /// Returns whether it existed.
    pub fn remove(&mut self, record: &CrashRecord) -> bool {
        let Some((slot, _)) = self.used.remove(&key(record)) else { return false };
        self.write(slot, &CrashRecord::default());
        self.free.push(slot);
        true
    }

    /// Changes a record in one write.
    pub fn replace(&mut self, old: &CrashRecord, new: CrashRecord) {
        if key(old) == key(&new) {
            return;
        }

        if self.used.contains_key(&key(&new)) {
            self.remove(old);
        } else if let Some((slot, _)) = self.used.remove(&key(old)) {
            self.write(slot, &new);
            self.used.insert(key(&new), (slot, new));
        }
    }

    /// A recovery from an incomplete table could hide a loss, so there will be none.
    fn write(&self, slot: usize, record: &CrashRecord) {
        if let Err(error) = self.table.write(slot, record) {
            tracing::error!(%error, "cannot write the crash table: this mount will not recover from a crash");
            self.table.end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused_also_by_the_next_process() {
        let table = Arc::new(CrashTable::create(&Default::default()).expect("created"));
        let [a, b, c, d] = [1, 2, 3, 4].map(|id| record(Kind::File, InodeNo(7), id));
        let mut first = Records::load(Arc::clone(&table)).expect("loaded");
        for record in [a, a, b] {
            first.insert(record);
        }
        assert!(first.remove(&a) && !first.remove(&a));

        let mut next = Records::load(Arc::clone(&table)).expect("loaded");
        next.insert(c);
        next.insert(d);
        next.replace(&b, a);
        assert_eq!(table.records().expect("read"), [c, a, d]);
    }
}
