//! The rows of the simulated state store. It tracks flushed and applied rows separately, and takes a digest of
//! the whole state after every entry, so that replicas can be compared at each index (I7).

use crate::state::kv::{Each, Skip};
use crate::state::{Kv, MemKv, WriteSet, keys, write_set};
use crate::storage::raft_meta::AppliedRow;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::ops::ControlFlow;

/// The store of one simulated master.
pub struct SimKv {
    rows: Box<dyn Kv>,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The sum of the rows' hashes.
    digest: u64,
    /// The index and the resulting digest of each entry applied since the digests were last taken.
    digests: Vec<(u64, u64)>,
    flushed: BTreeMap<Vec<u8>, Vec<u8>>,
    is_disk_full: bool,
}

/// What a crash leaves of the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Left {
    /// What was flushed last.
    Flushed,
    /// Every second row of that.
    Scraps,
    Nothing,
}

fn hash(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key, value).hash(&mut hasher);
    hasher.finish()
}

impl Default for SimKv {
    fn default() -> Self {
        Self::new(Box::new(MemKv::new()))
    }
}

impl SimKv {
    pub fn new(rows: Box<dyn Kv>) -> Self {
        Self { rows, seen: Mutex::default() }
    }

    fn seen(&self) -> parking_lot::MutexGuard<'_, Seen> {
        self.seen.lock()
    }

    /// The digest of the state after each entry that was applied since the last call.
    pub fn take_digests(&self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.seen().digests)
    }

    pub fn all(&self) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let mut rows = BTreeMap::new();
        self.rows.scan(&[], &keys::everything().1, &mut |key, value| {
            rows.insert(key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        })?;
        Ok(rows)
    }

    /// Simulates a machine crash. `left` is the part of the state that survives.
    ///
    /// # Errors
    /// When the rows cannot be read.
    pub fn crash(&self, left: Left) -> io::Result<()> {
        let kept = match left {
            Left::Flushed => self.seen().flushed.clone(),
            Left::Scraps => self.seen().flushed.clone().into_iter().step_by(2).collect(),
            Left::Nothing => BTreeMap::new(),
        };
        self.seen().flushed.clone_from(&kept);

        let mut writes = write_set(self.all()?.into_keys().map(|key| (key, None)));
        writes.extend(write_set(kept.into_iter().map(|(key, value)| (key, Some(value)))));
        self.change(&writes)
    }

    /// What a flush would write.
    pub fn unflushed(&self) -> io::Result<WriteSet> {
        let rows = self.all()?;
        let seen = self.seen();
        let removed =
            seen.flushed.keys().filter(|key| !rows.contains_key(*key)).map(|key| (key.clone(), None));

        let mut writes = write_set(removed);
        let changed = rows.into_iter().filter(|(key, value)| seen.flushed.get(key) != Some(value));
        writes.extend(write_set(changed.map(|(key, value)| (key, Some(value)))));
        Ok(writes)
    }

    /// Flushes only these rows.
    pub fn add_flushed(&self, writes: &WriteSet) {
        let flushed = &mut self.seen().flushed;
        for (key, value) in writes {
            match value {
                Some(value) => flushed.insert(key.to_vec(), value.clone()),
                None => flushed.remove(key.as_slice()),
            };
        }
    }

    /// From now on a flush finds the disk full.
    #[cfg(test)]
    pub fn refuse_flushes(&self) {
        self.seen().is_disk_full = true;
    }

    fn change(&self, writes: &WriteSet) -> io::Result<()> {
        let mut seen = self.seen();
        for (key, value) in writes.iter().filter(|(key, _)| key.first() != Some(&keys::tag::RAFT)) {
            if let Some(before) = self.rows.get(key)? {
                seen.digest = seen.digest.wrapping_sub(hash(key, &before));
            }
            if let Some(value) = value {
                seen.digest = seen.digest.wrapping_add(hash(key, value));
            }
        }
        self.rows.apply(writes)
    }
}

impl Kv for SimKv {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.rows.get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.rows.scan(from, to, each)
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.rows.last(from, to, skip)
    }
    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.change(writes)?;
        let applied = writes.get([keys::tag::RAFT].as_slice()).and_then(Option::as_ref);
        if let Some(last) = applied.map(|row| AppliedRow::read(row)).transpose()?.and_then(|row| row.last()) {
            let mut seen = self.seen();
            let digest = seen.digest;
            seen.digests.push((last.index, digest));
        }
        Ok(())
    }
    fn flush(&self) -> io::Result<()> {
        if self.seen().is_disk_full {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let rows = self.all()?;
        self.seen().flushed = rows;
        Ok(())
    }

    /// There is one thread in a simulation.
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(kv: &SimKv, key: &[u8], value: Option<&[u8]>) {
        kv.apply(&write_set([(key.to_vec(), value.map(<[u8]>::to_vec))])).unwrap();
    }

    #[test]
    fn a_digest_depends_on_the_rows_and_not_on_the_way_to_them() {
        let one = SimKv::default();
        let other = SimKv::default();
        put(&one, b"\x02a", Some(b"1"));
        put(&one, b"\x02b", Some(b"2"));
        put(&one, b"\x02a", None);
        put(&other, b"\x02b", Some(b"2"));
        assert_eq!(one.seen().digest, other.seen().digest);
        put(&other, b"\x02b", Some(b"3"));
        assert_ne!(one.seen().digest, other.seen().digest);
    }

    #[test]
    fn a_crash_leaves_what_was_flushed_or_nothing() {
        let kv = SimKv::default();
        put(&kv, b"\x02a", Some(b"1"));
        kv.flush().unwrap();
        put(&kv, b"\x02b", Some(b"2"));
        assert_eq!(kv.unflushed().unwrap(), write_set([(b"\x02b".to_vec(), Some(b"2".to_vec()))]));
        kv.crash(Left::Flushed).unwrap();
        assert_eq!((kv.get(b"\x02a").unwrap(), kv.get(b"\x02b").unwrap()), (Some(b"1".to_vec()), None));
        kv.crash(Left::Nothing).unwrap();
        assert_eq!(kv.get(b"\x02a").unwrap(), None);
    }
}
