//! Opens the state store of a data directory, and changes its engine.
//!
//! ```text
//!   sled ──► fjall   copy the rows ──► sync, rename to state-fjall-N ──► delete STATE and sled's files
//!   fjall ──► sled   write and verify a checkpoint ──► delete state-fjall-N ──► build sled from it
//! ```
//!
//! A `state-fjall-N` is the store whenever it exists. After a crash at any point the directory has a complete
//! store or checkpoint, so it starts with either setting.

use super::export::Rows;
use super::fjall::{self, FjallKv};
use super::memtable::Memtable;
use super::sled_kv::SledKv;
use super::sled_trust::RebuildReason;
use super::{StateEngine, StateStore, applied_in};
use crate::state::{Kv, feature_level, keys};
use crate::storage::checkpoint::{self, CheckpointData, CheckpointWriter, Checkpoints, PROGRESS_INTERVAL};
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel, is_full};
use crate::storage::raft_meta::{AppliedRow, SnapshotMeta};
use dfs_env::Disk;
use dfs_env::disk::RealDisk;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

const SLED_STATE_FILE: &str = "STATE";
/// About how many bytes sled takes for each byte of a checkpoint's rows.
const SLED_FACTOR: u64 = 4;

#[derive(Clone, Copy)]
pub struct StoreOptions {
    /// None: whichever the directory has.
    pub engine: Option<StateEngine>,
    pub cache_bytes: u64,
}

/// After an error, the store must be replaced before it is read.
type Usable = Result<(), RebuildReason>;

/// Opens the store, and copies it from sled to fjall if the options ask for that.
///
/// # Errors
/// When the directory cannot be worked with, or has no space for the copy.
pub fn open(
    dir: &Path,
    options: StoreOptions,
    disk_reserve: &Arc<DiskReserve>,
) -> io::Result<(StateStore, Usable)> {
    let generation = fjall::newest_generation(dir)?;
    if generation.is_none() && options.engine != Some(StateEngine::Fjall) {
        return open_sled(dir, options, disk_reserve);
    }

    let store = FjallKv::new(dir, options.cache_bytes, Arc::clone(disk_reserve));
    let usable = match generation {
        Some(number) => rebuild_if_damaged(store.open(number).and_then(|()| applied_in(&store).map(drop)))?,
        None => copy_from_sled(dir, options, &store).map_err(|error| explain(error, StateEngine::Sled))?,
    };
    delete_sled(dir)?;
    Ok((StateStore::Fjall(store), usable))
}

/// Changes from fjall to sled if the options ask for that. `store` must be reconciled with the log.
///
/// # Errors
/// When the store cannot be read, or the disk has no space for a checkpoint and sled's files.
pub fn finish_change(
    store: StateStore,
    dir: &Path,
    options: StoreOptions,
    disk_reserve: &Arc<DiskReserve>,
    checkpoints: &Checkpoints,
    cluster: &str,
) -> io::Result<StateStore> {
    if !matches!(store, StateStore::Fjall(_)) || options.engine != Some(StateEngine::Sled) {
        return Ok(store);
    }

    let change = || {
        tracing::info!("changing the state engine from fjall to sled");
        let checkpoint = write_checkpoint(&store, checkpoints, cluster)?;
        let sled_bytes = SLED_FACTOR * checkpoint.as_ref().map_or(Ok(0), CheckpointData::row_bytes)?;
        disk_reserve.require(sled_bytes.saturating_sub(store.disk_bytes()), SpaceLevel::Short)?;
        store.close()?;

        // This deletes every other store in the directory.
        let (sled, _) = open_sled(dir, options, disk_reserve)?;
        sled.replace(checkpoint.as_ref())?;
        tracing::info!("the state engine is now sled");
        Ok(sled)
    };
    change().map_err(|error| explain(error, StateEngine::Fjall))
}

fn open_sled(
    dir: &Path,
    options: StoreOptions,
    disk_reserve: &Arc<DiskReserve>,
) -> io::Result<(StateStore, Usable)> {
    let (store, usable) = SledKv::open(dir, options.cache_bytes)?;
    // Read before the memtable is added, which would refuse all writes after such an error.
    let usable = usable.and_then(|()| applied_in(&store).map(drop).map_err(RebuildReason::Unreadable));
    Ok((StateStore::Disk(Memtable::new(store, Arc::clone(disk_reserve))?), usable))
}

/// Any other error must fail the start: the store may be the only copy of the state.
fn rebuild_if_damaged(result: io::Result<()>) -> io::Result<Usable> {
    match result {
        Err(error) if fjall::is_damage(&error) => Ok(Err(RebuildReason::Unreadable(error))),
        other => other.map(Ok),
    }
}

fn explain(error: io::Error, previous: StateEngine) -> io::Error {
    if !is_full(&error) {
        return error;
    }
    let remedy = format!("free disk space, or set `state_engine = \"{}\"` again", previous.name());
    io::Error::new(error.kind(), format!("no space to change the state engine: {remedy}"))
}

fn copy_from_sled(dir: &Path, options: StoreOptions, store: &FjallKv) -> io::Result<Usable> {
    if !dir.join(SLED_STATE_FILE).try_exists()? {
        return Ok(Err(RebuildReason::New));
    }
    tracing::info!("changing the state engine from sled to fjall");
    let (sled, usable) = SledKv::open(dir, options.cache_bytes)?;
    if usable.is_err() {
        return Ok(usable);
    }

    let mut rows = pages(&sled, Vec::new()).flat_map(|page| match page {
        Ok(rows) => rows.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    });
    rebuild_if_damaged(store.replace(&mut rows).inspect(|()| tracing::info!("the state engine is now fjall")))
}

fn delete_sled(dir: &Path) -> io::Result<()> {
    // First, so that it never names a partly deleted store.
    if dir.join(SLED_STATE_FILE).try_exists()? {
        fs::remove_file(dir.join(SLED_STATE_FILE))?;
        RealDisk.sync_dir(dir)?;
    }

    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("state-") && !name.starts_with(fjall::PREFIX) {
            fs::remove_dir_all(dir.join(name))?;
        }
    }
    Ok(())
}

/// None: no entry has been applied.
fn write_checkpoint(
    store: &StateStore,
    checkpoints: &Checkpoints,
    cluster: &str,
) -> io::Result<Option<CheckpointData>> {
    let (last_log_id @ Some(_), last_membership) = store.applied()? else { return Ok(None) };
    let snapshot_id = checkpoint::snapshot_id(last_log_id.as_ref());
    let header =
        AppliedRow::of_snapshot(&SnapshotMeta { last_log_id, last_membership, snapshot_id }, cluster);

    let level = feature_level::current(store)?;
    let mut writer = CheckpointWriter::at_level(checkpoints.draft("engine")?, &header, level)?;
    for page in pages(store, keys::everything().0) {
        writer.block(&page?)?;
    }
    let ((_, data), _) = checkpoints.keep(writer.finish()?, cluster)?;
    Ok(Some(data))
}

/// The rows of an idle store from a key on. Logs the progress.
fn pages(kv: &dyn Kv, mut from: Vec<u8>) -> impl Iterator<Item = io::Result<Rows>> {
    let mut copied = 0;
    let mut logged = Instant::now();
    std::iter::from_fn(move || {
        if logged.elapsed() >= PROGRESS_INTERVAL {
            logged = Instant::now();
            tracing::info!(rows = copied, "copying the state store");
        }

        let mut rows = Rows::new();
        let mut bytes = 0;
        let scanned = kv.scan(&from, &keys::everything().1, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            bytes += key.len() + value.len();
            if bytes < checkpoint::BLOCK_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        if let Err(error) = scanned {
            return Some(Err(error));
        }

        from = keys::successor(&rows.last()?.0);
        copied += rows.len();
        Some(Ok(rows))
    })
}
