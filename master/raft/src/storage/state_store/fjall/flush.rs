//! Flushing: a write buffer becomes a synced table in one atomic step.
//!
//! On a full disk the buffer stays in memory, and mutations are refused until a retry succeeds.

use super::buffer::Buffer;
use super::cursor::Direction;
use super::generation::{Generation, WAIT_STEP, release};
use super::tree::{self, io_error};
use super::view::View;
use crate::state::kv::Key;
use crate::storage::disk_reserve::{POLL_INTERVAL, SpaceLevel, is_full};
use lsm_tree::{AbstractTree, InternalValue, SeqNo, Slice, ValueType};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

/// After this long a buffer is flushed at a fraction of the threshold, which shortens the replay after a
/// crash. A smaller one waits, because every fourth table causes a compaction.
const EARLY_AFTER: Duration = Duration::from_secs(10);
const EARLY_DIVISOR: u64 = 8;
/// Flushes wait while this many runs await compaction. Each slows reads, and the manifest counts them in a
/// byte.
const UNCOMPACTED_MAX: usize = 32;
/// The most that a table needs for a row besides its key and value, and what a flush needs besides its rows.
const ROW_DISK_BYTES: usize = 16;
const FIXED_DISK_BYTES: usize = 128 << 10;
/// A flush looks for a gap around one in this many of its tombstones.
const PROBE_EVERY: usize = 1024;

/// The flush thread.
pub fn run(generation: &Arc<Generation>) {
    let disk_reserve = &generation.shared.disk_reserve;
    loop {
        generation.flush_wanted.wait(if disk_reserve.is_store_waiting() {
            POLL_INTERVAL
        } else {
            EARLY_AFTER
        });
        if generation.check_running().is_err() {
            return;
        }

        let is_large = generation.layers().active.bytes() >= generation.flush_threshold() / EARLY_DIVISOR;
        if is_large || disk_reserve.is_store_waiting() {
            // It records its own failure.
            drop(flush(generation));
        }
    }
}

/// Makes all earlier writes durable. After `StorageFull` it may be repeated.
pub fn flush(generation: &Arc<Generation>) -> io::Result<()> {
    let flushed = tree::catch_panic(|| flush_buffers(generation));
    generation.compaction_wanted.set();

    let disk_reserve = &generation.shared.disk_reserve;
    match &flushed {
        Ok(()) => {
            if disk_reserve.set_store_waiting(false) {
                tracing::info!("the state store has free disk space again");
            }
        }
        Err(error) if is_full(error) => {
            if disk_reserve.set_store_waiting(true) {
                tracing::warn!(%error, "the state store waits for free disk space");
                generation.flush_wanted.set();
            }
        }
        Err(error) if tree::is_transient(error) => {}
        Err(error) => generation.fail(error),
    }
    flushed
}

fn flush_buffers(generation: &Arc<Generation>) -> io::Result<()> {
    while generation.layers().tables.uncompacted >= UNCOMPACTED_MAX {
        generation.check_intact()?;
        if generation.brake.is_stopped() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if generation.is_starved.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space to compact the state store"));
        }
        thread::sleep(WAIT_STEP);
    }

    let _flushing = generation.flushing.lock();
    generation.check_intact()?;
    // A failed attempt leaves its buffer sealed.
    flush_sealed(generation)?;
    generation.seal();
    flush_sealed(generation)?;

    if generation.layers().active.bytes() >= generation.flush_threshold() {
        generation.flush_wanted.set();
    }
    Ok(())
}

fn flush_sealed(generation: &Arc<Generation>) -> io::Result<()> {
    let Some(buffer) = generation.layers().sealed.clone() else { return Ok(()) };
    let probes = write_table(generation, &buffer)?;
    generation.publish(Some(&buffer))?;
    release(buffer);

    // Otherwise the first request to scan there would cross all the tombstones of a mass deletion.
    for key in probes.iter().take_while(|_| !generation.brake.is_stopped()) {
        let view = View::of(Arc::clone(generation));
        view.walk(key, &[key[0].saturating_add(1)], Direction::Forward, &mut |_, _| ControlFlow::Break(()))?;
        view.walk(&key[..1], key, Direction::Backward, &mut |_, _| ControlFlow::Break(()))?;
    }
    Ok(())
}

/// Adds a buffer's rows to the tree. Returns a sample of the deleted keys.
fn write_table(generation: &Generation, buffer: &Buffer) -> io::Result<Vec<Key>> {
    let rows = buffer.rows();
    let sizes =
        rows.iter().map(|(key, versions)| key.len() + versions.newest().map_or(0, |value| value.len()));
    let bytes = FIXED_DISK_BYTES + rows.len() * ROW_DISK_BYTES + sizes.sum::<usize>();
    // Leave some free space for the log.
    generation.shared.disk_reserve.require(bytes as u64, SpaceLevel::Short)?;

    let below = Arc::clone(&generation.layers().tables);
    let sequence = generation.sequence.next();
    let mut deleted = Vec::new();
    let entries = rows.iter().map(|(key, versions)| {
        let entry = |value, kind| InternalValue::from_components(key.as_slice(), value, sequence, kind);
        if let Some(value) = versions.newest() {
            return Ok(Some(entry(value.clone(), ValueType::Value)));
        }
        let tombstone = below.tombstone_for(key)?.inspect(|_| deleted.push(key));
        Ok(tombstone.map(|kind| entry(Slice::empty(), kind)))
    });

    let written = generation.tree.flush_to_tables(entries.filter_map(Result::transpose)).map_err(io_error)?;
    if let Some((tables, _)) = written {
        generation.tree.register_tables(&tables, None, None, &[], SeqNo::MAX).map_err(io_error)?;
    }
    Ok(deleted.into_iter().skip(PROBE_EVERY).step_by(PROBE_EVERY).cloned().collect())
}
