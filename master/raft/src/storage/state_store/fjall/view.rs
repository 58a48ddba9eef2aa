//! A consistent view of the store. It holds no lock, so it delays nobody however long it lives.

use super::buffer::Overlay;
use super::cursor::{Cursor, Direction};
use super::gaps::Gap;
use super::generation::{Generation, Layers};
use crate::state::keys::successor;
use crate::state::kv::{Each, Key, Skip};
use crate::state::{Kv, WriteSet};
use crate::storage::cold_reads::long_read;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// This many deleted keys in a row become a gap. Crossing fewer costs about as much as a jump.
pub const GAP_ENTRIES_MIN: u64 = 32;
/// Crossing this many takes milliseconds. After a restart, the first scan of a queue may cross millions.
const LONG_GAP_ENTRIES: u64 = if cfg!(test) { 100 } else { 10_000 };

pub struct View {
    generation: Arc<Generation>,
    layers: Arc<Layers>,
    /// The last batch of the active buffer that it sees.
    batch: u64,
}

impl View {
    pub fn of(generation: Arc<Generation>) -> Self {
        let layers = generation.layers();
        Self { generation, batch: layers.active.batches(), layers }
    }

    fn read<T>(&self, read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.generation.shared.reads.of(read).inspect_err(|error| self.generation.note_read_error(error))
    }

    /// Visits the rows of a range, and records the gaps between them. Returns how many deleted keys it
    /// crossed.
    pub fn walk(&self, from: &[u8], to: &[u8], direction: Direction, each: &mut Each<'_>) -> io::Result<u64> {
        if from >= to {
            return Ok(0);
        }
        let Layers { active, sealed, tables, gaps, .. } = &*self.layers;
        let entries = tables.cursor((from, to), direction, gaps.overlapping(from, to));
        let entries = Overlay::new(sealed.as_deref(), u64::MAX, (from, to), direction, entries);
        let mut entries = Overlay::new(Some(active), self.batch, (from, to), direction, entries);

        let mut crossed = 0;
        let mut last_row: Option<lsm_tree::Slice> = None;
        loop {
            let mut deleted = 0;
            let mut last_deleted = None;
            // None: it has crossed `most` deleted keys. Otherwise the next row, if there is one.
            let mut next_row = |most: u64| {
                while deleted < most {
                    let Some(entry) = entries.next()? else { return Ok(Some(None)) };
                    if let Some(value) = entry.value {
                        return Ok(Some(Some((entry.key, value))));
                    }
                    deleted += 1;
                    last_deleted = Some(entry.key);
                }
                io::Result::Ok(None)
            };
            let row = match next_row(LONG_GAP_ENTRIES)? {
                Some(row) => row,
                None => long_read(|| next_row(u64::MAX))?.flatten(),
            };

            crossed += deleted;
            if let Some(last_deleted) = last_deleted.filter(|_| deleted >= GAP_ENTRIES_MIN) {
                let last_row = last_row.as_deref();
                let (from, to) = match direction {
                    Direction::Forward => {
                        (last_row.map_or_else(|| from.to_vec(), successor), successor(&last_deleted))
                    }
                    Direction::Backward => (last_deleted.to_vec(), last_row.unwrap_or(to).to_vec()),
                };
                self.generation
                    .record_gap(&self.layers, Gap { from: from.into(), to: to.into(), entries: deleted });
            }

            match row {
                Some((key, value)) if each(&key, &value).is_continue() => last_row = Some(key),
                _ => return Ok(crossed),
            }
        }
    }
}

impl Kv for View {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let Layers { active, sealed, tables, .. } = &*self.layers;
        let wanted = Key::from_slice(key);
        let buffered = active.get(&wanted, self.batch).or_else(|| sealed.as_ref()?.get(&wanted, u64::MAX));
        buffered.map_or_else(|| self.read(|| tables.get(key)), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.read(|| self.walk(from, to, Direction::Forward, each)).map(drop)
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let mut last = None;
        let mut each = |key: &[u8], value: &[u8]| {
            if skip(key) {
                return ControlFlow::Continue(());
            }
            last = Some((key.to_vec(), value.to_vec()));
            ControlFlow::Break(())
        };
        self.read(|| self.walk(from, to, Direction::Backward, &mut each))?;
        Ok(last)
    }

    fn apply(&self, _writes: &WriteSet) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "a view of the state store is read-only"))
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}
