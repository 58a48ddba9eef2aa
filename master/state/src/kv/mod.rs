//! The key-value interface under the state machine: a narrow trait, an in-memory implementation, and a
//! transaction over either.

mod key;
mod recent;

pub use key::Key;
use parking_lot::RwLock;
use recent::RowCache;
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, ControlFlow};

/// What a batch changes: the new value of each key, or None where it is deleted.
pub type WriteSet = BTreeMap<Key, Write>;

/// A key's new value, or None where it is deleted.
pub type Write = Option<Vec<u8>>;

/// A set of writes.
pub fn write_set<K: Into<Key>>(rows: impl IntoIterator<Item = (K, Write)>) -> WriteSet {
    rows.into_iter().map(|(key, value)| (key.into(), value)).collect()
}

/// What a scan calls for each key and value.
pub type Each<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// What a scan of keys calls for each.
pub type EachKey<'a> = dyn FnMut(&[u8]) -> ControlFlow<()> + 'a;

/// Whether a scan needs the values. If not, they may appear empty.
#[derive(Clone, Copy)]
pub(crate) enum Values {
    Needed,
    Unneeded,
}

/// A predicate for the keys to skip.
pub type Skip<'a> = dyn Fn(&[u8]) -> bool + 'a;

/// An ordered map of bytes to bytes, with atomic batches.
pub trait Kv: Send + Sync {
    /// The key's value.
    ///
    /// # Errors
    /// When the store cannot be read.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Calls `each` for the keys in `[from, to)`, in order, until it breaks. `each` must not call the store.
    ///
    /// # Errors
    /// When the store cannot be read.
    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()>;

    /// The same without the values. A store that keeps long values apart from their keys does not read them.
    ///
    /// # Errors
    /// When the store cannot be read.
    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        self.scan(from, to, &mut |key, _| each(key))
    }

    /// The greatest key in `[from, to)` that is not to be skipped, with its value. `skip` must not call the
    /// store.
    ///
    /// # Errors
    /// When the store cannot be read.
    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>>;

    /// Makes all of the writes visible at once, or none of them.
    ///
    /// # Errors
    /// When the store cannot be written; then nothing has changed.
    fn apply(&self, writes: &WriteSet) -> io::Result<()>;

    /// The same, but takes ownership of the writes, so an in-memory store need not copy them.
    ///
    /// # Errors
    /// As [`Kv::apply`].
    fn absorb(&self, writes: WriteSet) -> io::Result<()> {
        self.apply(&writes)
    }

    /// Makes the applied writes durable, as far as the store can.
    ///
    /// # Errors
    /// When the store cannot be written.
    fn flush(&self) -> io::Result<()>;

    /// Calls `look` once with a consistent view of the store; nothing is applied until it returns. `look`
    /// must not call this store directly. See [`at_one_moment`].
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv));
}

/// Reads several rows from one consistent view, regardless of concurrent writes.
pub fn at_one_moment<T>(kv: &dyn Kv, look: impl FnOnce(&dyn Kv) -> T) -> T {
    let mut look = Some(look);
    let mut seen = None;
    kv.freeze(&mut |kv| seen = look.take().map(|look| look(kv)));
    seen.expect("`freeze` calls it once")
}

/// The store in memory: for simulation and tests.
#[derive(Default)]
pub struct MemKv {
    rows: RwLock<BTreeMap<Vec<u8>, Vec<u8>>>,
}

type Bounds<'k> = (Bound<&'k [u8]>, Bound<&'k [u8]>);

fn range<'k>(from: &'k [u8], to: &'k [u8]) -> Option<Bounds<'k>> {
    // BTreeMap panics on a range that ends before it begins; to us it is merely empty.
    (from < to).then_some((Bound::Included(from), Bound::Excluded(to)))
}

impl MemKv {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl Kv for MemKv {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.rows.read().get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        let rows = self.rows.read();
        if let Some(range) = range(from, to) {
            for (key, value) in rows.range::<[u8], _>(range) {
                if each(key, value).is_break() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let rows = self.rows.read();
        let mut rows = range(from, to).into_iter().flat_map(|range| rows.range::<[u8], _>(range).rev());
        let last = rows.find(|(key, _)| !skip(key));
        Ok(last.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        let mut rows = self.rows.write();
        for (key, value) in writes {
            match value {
                Some(value) => rows.insert(key.to_vec(), value.clone()),
                None => rows.remove(key.as_slice()),
            };
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    /// For single-threaded use only: it does not block other writers.
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

/// A point in a transaction to which it can roll back.
#[derive(Clone, Copy)]
pub struct Savepoint(usize);

/// Changed rows, each with its previous value.
pub type Changes = BTreeMap<Key, Option<Vec<u8>>>;

/// A transaction: reads the store through its own writes, and can roll back those of the current command.
pub struct Tx<'k> {
    base: &'k dyn Kv,
    writes: WriteSet,
    /// One item for each write of this command, oldest first.
    undo: Vec<(Key, Previous)>,
    pub(super) cache: Option<RowCache>,
    /// Applies to the inodes that are read.
    pub(super) ctime_limit: Option<CtimeLimit>,
    /// A mirror is changing its own target.
    pub(super) is_mirroring: bool,
}

/// A row before a write.
enum Previous {
    /// The transaction had written it.
    Written(Write),
    /// It had not, and the store has this value.
    Stored(Option<Vec<u8>>),
    /// It had not, and the store's value is not at hand.
    Unread,
}

/// An inode's times never fall below its ctime. One from before a rewind would keep them in the future.
#[derive(Clone, Copy)]
pub struct CtimeLimit {
    pub latest: dfs_proto::v1::Timestamp,
    /// What a later ctime is read as.
    pub replacement: dfs_proto::v1::Timestamp,
}

impl<'k> Tx<'k> {
    /// A transaction without writes.
    pub fn new(base: &'k dyn Kv) -> Self {
        Self {
            base,
            writes: WriteSet::new(),
            undo: Vec::new(),
            cache: None,
            ctime_limit: None,
            is_mirroring: false,
        }
    }

    /// The same for a store that does not change meanwhile. It fetches and decodes a recent row once.
    pub fn cached(base: &'k dyn Kv) -> Self {
        Self { cache: Some(RowCache::default()), ..Self::new(base) }
    }

    /// The key's value, as this transaction sees it.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Over { layers: &[&self.writes], base: self.base }.get(key)
    }

    /// The same, but reads in place: a value that this transaction wrote is not copied.
    pub fn read<T>(&self, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> io::Result<Option<T>> {
        let key = Key::from_slice(key);
        if let Some(value) = self.writes.get(&key) {
            return Ok(value.as_deref().map(read));
        }
        if let Some(value) = self.cache.as_ref().and_then(|cache| cache.stored.get(&key)) {
            return Ok(value.as_deref().map(read));
        }

        let value = self.base.get(&key)?;
        let result = value.as_deref().map(read);
        if let Some(cache) = &self.cache {
            cache.stored.insert(key, value);
        }
        Ok(result)
    }

    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.write(key, Some(value));
    }

    pub fn delete(&mut self, key: Vec<u8>) {
        self.write(key, None);
    }

    fn write(&mut self, key: Vec<u8>, value: Write) {
        let key = Key::from(key);
        let before = if let Some(written) = self.writes.insert(key.clone(), value) {
            Previous::Written(written)
        } else {
            let stored = self.cache.as_mut().and_then(|cache| cache.stored.take(&key));
            stored.map_or(Previous::Unread, Previous::Stored)
        };
        self.undo.push((key, before));
    }

    /// Keeps the writes made so far: a later [`Tx::rollback`] stops here.
    pub fn keep(&mut self) {
        self.undo.clear();
    }

    /// Undoes the writes since the last [`Tx::keep`].
    pub fn rollback(&mut self) {
        self.rollback_to(Savepoint(0));
    }

    /// The current point among the writes since the last [`Tx::keep`].
    pub fn savepoint(&self) -> Savepoint {
        Savepoint(self.undo.len())
    }

    /// The `wanted` rows that differ from their state at a savepoint.
    pub fn changes_since(&self, point: Savepoint, wanted: impl Fn(&[u8]) -> bool) -> io::Result<Changes> {
        let mut changes = Changes::new();
        for (key, before) in self.undo[point.0..].iter().filter(|(key, _)| wanted(key)) {
            if !changes.contains_key(key) {
                let before = match before {
                    Previous::Written(value) | Previous::Stored(value) => value.clone(),
                    Previous::Unread => self.base.get(key)?,
                };
                changes.insert(key.clone(), before);
            }
        }
        changes.retain(|key, before| self.writes.get(key) != Some(before));
        Ok(changes)
    }

    /// Undoes the writes since a savepoint.
    pub fn rollback_to(&mut self, point: Savepoint) {
        for (key, before) in self.undo.drain(point.0..).rev() {
            match before {
                Previous::Written(value) => self.writes.insert(key, value),
                Previous::Stored(_) | Previous::Unread => self.writes.remove(&key),
            };
        }
    }

    /// Ends the transaction and returns its writes.
    pub fn into_writes(self) -> WriteSet {
        self.writes
    }

    /// As [`Kv::scan`], writes of this transaction included.
    pub fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        Over { layers: &[&self.writes], base: self.base }.scan(from, to, each)
    }

    /// As [`Kv::scan_keys`], writes of this transaction included.
    pub fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        Over { layers: &[&self.writes], base: self.base }.scan_keys(from, to, each)
    }

    /// The greatest key in `[from, to)`, writes of this transaction included.
    pub fn last(&self, from: &[u8], to: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        Over { layers: &[&self.writes], base: self.base }.last(from, to, &|_| false)
    }
}

/// A view of a store with layers of unapplied writes on top.
#[derive(Clone, Copy)]
pub struct Over<'a> {
    /// The newest first.
    pub layers: &'a [&'a WriteSet],
    pub base: &'a dyn Kv,
}

impl<'a> Over<'a> {
    /// The newest layer, and all that is below it.
    fn split(self) -> Option<(&'a WriteSet, Self)> {
        let (newest, layers) = self.layers.split_first()?;
        Some((newest, Self { layers, ..self }))
    }

    /// As [`Kv::get`].
    pub fn get(self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let wanted = Key::from_slice(key);
        match self.layers.iter().find_map(|writes| writes.get(&wanted)) {
            Some(value) => Ok(value.clone()),
            None => self.base.get(key),
        }
    }

    /// As [`Kv::scan`].
    pub fn scan(self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.merge(Values::Needed, from, to, each)
    }

    /// As [`Kv::scan_keys`].
    pub fn scan_keys(self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        self.merge(Values::Unneeded, from, to, &mut |key, _| each(key))
    }

    pub(crate) fn merge(self, values: Values, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        let Some((writes, below)) = self.split() else {
            return match values {
                Values::Needed => self.base.scan(from, to, each),
                Values::Unneeded => self.base.scan_keys(from, to, &mut |key| each(key, &[])),
            };
        };
        if from >= to {
            return Ok(());
        }

        let mut ours = writes.range(Key::from(from)..Key::from(to)).peekable();
        let mut stopped = false;
        below.merge(values, from, to, &mut |key, value| {
            while let Some((our_key, our_value)) = ours.next_if(|(our_key, _)| our_key.as_slice() <= key) {
                if let Some(our_value) = our_value
                    && each(our_key, our_value).is_break()
                {
                    stopped = true;
                    return ControlFlow::Break(());
                }
                if our_key.as_slice() == key {
                    return ControlFlow::Continue(());
                }
            }

            let flow = each(key, value);
            stopped = flow.is_break();
            flow
        })?;

        if !stopped {
            for (key, value) in ours {
                if let Some(value) = value
                    && each(key, value).is_break()
                {
                    break;
                }
            }
        }
        Ok(())
    }

    /// As [`Kv::last`].
    pub fn last(self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let Some((writes, below)) = self.split() else { return self.base.last(from, to, skip) };
        if from >= to {
            return Ok(None);
        }

        let mut ours = writes.range(Key::from(from)..Key::from(to)).rev().filter(|(key, _)| !skip(key));
        let ours = ours.find_map(|(key, value)| Some((key, value.as_ref()?)));
        // This layer's writes and deletions shadow the layers below, but those may hold a greater key.
        let from = ours.map_or(from, |(key, _)| key);
        let theirs = below.last(from, to, &|key| skip(key) || writes.contains_key(&Key::from(key)))?;
        Ok(theirs.or_else(|| ours.map(|(key, value)| (key.to_vec(), value.clone()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Debug, Clone)]
    enum Step {
        Put(u8, u8),
        Delete(u8),
        Read(u8),
        Keep,
        Rollback,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0_u8..16, any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
            3 => (0_u8..16).prop_map(Step::Delete),
            6 => (0_u8..16).prop_map(Step::Read),
            1 => Just(Step::Keep),
            1 => Just(Step::Rollback),
        ]
    }

    proptest! {
        #[test]
        fn a_transaction_reads_as_if_its_writes_were_applied(
            base in prop::collection::btree_map(0_u8..16, any::<u8>(), 0..10),
            steps in prop::collection::vec(step(), 0..40),
            from in 0_u8..17, to in 0_u8..17, take in 1_usize..20,
            is_cached: bool,
        ) {
            let kv = MemKv::new();
            kv.apply(&write_set(base.iter().map(|(k, v)| (vec![*k], Some(vec![*v]))))).unwrap();
            let mut tx = if is_cached { Tx::cached(&kv) } else { Tx::new(&kv) };
            let mut model: BTreeMap<u8, u8> = base;
            let mut kept = model.clone();
            for step in steps {
                match step {
                    Step::Put(k, v) => {
                        tx.put(vec![k], vec![v]);
                        model.insert(k, v);
                    }
                    Step::Delete(k) => {
                        tx.delete(vec![k]);
                        model.remove(&k);
                    }
                    Step::Read(k) => {
                        prop_assert_eq!(tx.read(&[k], |value| value[0]).unwrap(), model.get(&k).copied());
                    }
                    Step::Keep => {
                        tx.keep();
                        kept = model.clone();
                    }
                    Step::Rollback => {
                        tx.rollback();
                        model = kept.clone();
                    }
                }
            }
            let changed = (0..16).filter(|k| kept.get(k) != model.get(k));
            let before = write_set(changed.map(|k| (vec![k], kept.get(&k).map(|v| vec![*v]))));
            prop_assert_eq!(tx.changes_since(Savepoint(0), |_| true).unwrap(), before);

            let mut seen = Vec::new();
            tx.scan(&[from], &[to], &mut |key, value| {
                seen.push((key[0], value[0]));
                if seen.len() == take { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })
            .unwrap();
            let inside: Vec<(u8, u8)> =
                model.iter().map(|(k, v)| (*k, *v)).filter(|(k, _)| from <= *k && *k < to).collect();
            prop_assert_eq!(seen, inside.iter().copied().take(take).collect::<Vec<_>>());
            let keys = tx.keys(&(vec![from], vec![to]), take).unwrap();
            prop_assert_eq!(keys.concat(), inside.iter().map(|(k, _)| *k).take(take).collect::<Vec<_>>());
            let last = tx.last(&[from], &[to]).unwrap().map(|(k, v)| (k[0], v[0]));
            prop_assert_eq!(last, inside.last().copied());
            for key in 0..16 {
                prop_assert_eq!(tx.get(&[key]).unwrap(), model.get(&key).map(|value| vec![*value]));
                prop_assert_eq!(tx.read(&[key], |value| value[0]).unwrap(), model.get(&key).copied());
            }
            kv.apply(&tx.into_writes()).unwrap();
            for key in 0..16 {
                prop_assert_eq!(kv.get(&[key]).unwrap(), model.get(&key).map(|value| vec![*value]));
            }
        }
    }
}
