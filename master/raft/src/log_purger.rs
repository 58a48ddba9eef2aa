//! The log purger: syncs a trusted state store, purges the log, and deletes the files that nobody needs.
//!
//! openraft purges only what its snapshot covers, and sends that snapshot to a follower that is behind the
//! log. Here its snapshot is a [`Floor`]: a log id without data. Any checkpoint at or after the floor serves
//! such a follower (`transport/checkpoint_sender.rs`), so none has to exist beforehand.

use super::log::LogStore;
use super::replica::ReplicaState;
use super::retention::Sizes;
use super::service::checkpoint_receiver;
use super::types::{Raft, StorageError, TypeConfig};
use crate::state::Kv;
use crate::storage::checkpoint::{self, CheckpointData};
use crate::storage::disk_reserve::is_full;
use crate::storage::raft_meta::{LogId, SnapshotMeta};
use openraft::{RaftLogReader, RaftSnapshotBuilder, Snapshot};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);
/// With a trusted store the log is purged after this many bytes, unless `snapshot_every` entries come first.
/// This also bounds the replay after a power loss.
const PURGE_BYTES: u64 = 16 << 20;
/// No entries are kept for other masters unless this much is free beyond the reserve.
const SPARE_BYTES: u64 = 32 << 20;

/// The entry up to which the log is purged, in the role of openraft's snapshot.
pub struct Floor(pub Option<LogId>);

impl Floor {
    pub fn snapshot(&self) -> Snapshot<TypeConfig> {
        // openraft reads the membership only from a snapshot that it installs.
        let meta = SnapshotMeta { last_log_id: self.0, ..SnapshotMeta::default() };
        Snapshot { meta, snapshot: Box::new(CheckpointData::empty()) }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Floor {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        Ok(self.snapshot())
    }
}

pub struct LogPurger {
    log: LogStore,
    shared: Arc<ReplicaState>,
    /// The index up to which a trusted store is known to be synced.
    synced: u64,
    /// The log's end offset when the state was last recorded as saved.
    saved_offset: u64,
}

impl LogPurger {
    /// Sets the floor of master `id`. Call it before openraft starts. `synced`: the index that a durable
    /// store had when it was opened.
    ///
    /// # Errors
    /// When the log or the checkpoints cannot be read.
    pub fn new(id: u64, log: LogStore, shared: Arc<ReplicaState>, synced: u64) -> io::Result<Self> {
        let (purged, last) = log.ends()?;
        let (applied, members) = shared.applied();
        // openraft purges a log that ends before the store.
        let floor = if applied > last { applied } else { purged };
        shared.retention.lock().raise_floor(floor);

        if shared.trusts_store() {
            shared.note_saved(floor.map_or(0, |floor| floor.index).max(synced), 0);
        }
        if shared.trusts_store() && shared.usable_checkpoint()?.is_some() {
            // Until a leader knows better, any master may be in the middle of receiving it.
            for (other, _) in members.nodes().filter(|(other, _)| **other != id) {
                shared.retention.lock().receiver(*other);
            }
        }

        let saved_offset = log.span()?.start;
        Ok(Self { log, shared, synced, saved_offset })
    }

    /// Runs until Raft stops.
    ///
    /// # Errors
    /// When the store cannot be synced, or the log cannot be read.
    pub async fn run(mut self, raft: Raft) -> io::Result<()> {
        let mut due = self.shared.due.subscribe();
        let mut targets = self.shared.purge.subscribe();
        loop {
            let due_at = *due.borrow_and_update();
            if self.shared.trusts_store() {
                self.sync_store(due_at).await?;
            }

            let target = targets.borrow_and_update().unwrap_or(0);
            self.observe_followers(&raft, target);
            if let Some(floor) = self.raise_floor(target).await?
                && purge(&raft, floor).await.is_none()
            {
                return Ok(());
            }

            let log = self.log.clone();
            if let Err(error) = self.shared.env.blocking(move || log.remove_purged_files()).await {
                tracing::warn!(%error, "cannot delete a purged file of the Raft log");
            }

            let synced = self.synced;
            if let Err(error) = self.shared.blocking(move |shared| remove_unused(shared, synced)).await {
                tracing::warn!(%error, "cannot delete a checkpoint that is no longer needed");
            }

            tokio::select! {
                biased;
                _ = due.changed() => {}
                _ = targets.changed() => {}
                () = sleep(INTERVAL) => {}
            }
        }
    }

    /// Where a checkpoint would be due, syncs the store and releases the log up to the previous such point.
    async fn sync_store(&mut self, due_at: u64) -> io::Result<()> {
        let shared = &self.shared;
        let saved = shared.saved.load(Ordering::Acquire);
        let applied = shared.applied_index();
        let offset = self.log.span()?.end;
        let is_purge_due = due_at > saved || offset >= self.saved_offset + PURGE_BYTES;
        // A restored or received checkpoint can go once the store is known to have it.
        // `remove_unused` reports an error in listing it.
        let newest = shared.blocking(ReplicaState::newest).await.unwrap_or_default();
        let newest = newest.as_ref().map(checkpoint::index_of);
        let frees_checkpoint = newest.is_some_and(|index| self.synced < index && index <= applied);

        if applied > self.synced && (is_purge_due || frees_checkpoint) {
            match shared.blocking(|shared| shared.store.flush()).await {
                Ok(()) => self.synced = applied,
                Err(error) if is_full(&error) => {
                    // The log keeps the later entries until there is space.
                    self.release(self.synced);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }

        if is_purge_due {
            self.saved_offset = offset;
            shared.note_saved(self.synced, 0);
            self.release(saved.min(self.synced));
        }
        Ok(())
    }

    /// Raises the index up to which this master needs no entries for itself.
    fn release(&self, index: u64) {
        self.shared.purge.send_if_modified(|target| {
            let is_higher = Some(index) > *target;
            *target = (*target).max(Some(index));
            is_higher
        });
    }

    fn observe_followers(&self, raft: &Raft, target: u64) {
        let Some(progress) = raft.metrics().borrow().replication.clone() else { return };
        let matched =
            progress.into_iter().map(|(id, last)| (id, last.map_or(0, |last| last.index))).collect();
        let now = self.shared.env.clock.boot();
        self.shared.retention.lock().lead(&matched, target, now);
    }

    /// Raises the floor towards `target`, as far as the other masters allow. None: it stays.
    async fn raise_floor(&mut self, target: u64) -> io::Result<Option<LogId>> {
        let shared = &self.shared;
        let span = self.log.span()?;
        let sizes = Sizes {
            log_bytes: span.end - span.start,
            state_bytes: shared.state_bytes(),
            has_space: shared.disk_reserve.spare.load(Ordering::Relaxed) >= SPARE_BYTES,
            trusts_store: shared.trusts_store(),
        };

        let abandoned = shared.retention.lock().abandon_receivers(target, sizes);
        if !abandoned.is_empty() {
            tracing::warn!(
                masters = ?abandoned,
                log_bytes = sizes.log_bytes,
                "cannot keep more of the log for a master that is catching up, so it may have to start over: \
                 free disk space, or lower the load until it has caught up"
            );
        }

        let Some(index) = shared.retention.lock().purgeable(target, sizes) else { return Ok(None) };
        // The entry is missing if a leader's checkpoint has just replaced the log.
        let entries = self.log.try_get_log_entries(index..=index).await.map_err(io::Error::other)?;
        let floor = entries.first().map(|entry| entry.log_id);
        shared.retention.lock().raise_floor(floor);
        Ok(floor)
    }
}

/// Has openraft adopt the floor and purge up to it. None: Raft has stopped.
async fn purge(raft: &Raft, floor: LogId) -> Option<()> {
    let mut metrics = raft.metrics();
    // openraft ignores a trigger while it handles an earlier one.
    while metrics.borrow().snapshot < Some(floor) {
        raft.trigger().snapshot().await.ok()?;
        drop(tokio::time::timeout(INTERVAL, metrics.wait_for(|now| now.snapshot >= Some(floor))).await);
    }

    // The files can be removed once it has. It may wait for entries that are on their way to a follower.
    raft.trigger().purge_log(floor.index).await.ok()?;
    drop(tokio::time::timeout(INTERVAL, metrics.wait_for(|now| now.purged >= Some(floor))).await);
    Some(())
}

/// Deletes the checkpoints that the synced store covers and that no receiver can use. Blocks.
fn remove_unused(shared: &ReplicaState, synced: u64) -> io::Result<()> {
    checkpoint_receiver::discard_obsolete(shared);
    if !shared.trusts_store() {
        return Ok(());
    }

    for kept in shared.snapshots.list()? {
        let index = checkpoint::index_of(&kept);
        let is_needed = {
            let retention = shared.retention.lock();
            index > synced || (retention.has_receivers() && retention.reaches_log(index))
        };
        if !is_needed {
            shared.snapshots.remove(&kept.1)?;
            tracing::info!(snapshot = %kept.0.snapshot_id, "deleted a checkpoint that is no longer needed");
        }
    }
    Ok(())
}
