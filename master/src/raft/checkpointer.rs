//! Checkpointing: writes a checkpoint when one is due, while entries continue to be applied, and then purges
//! the log.

use super::log::LogStore;
use super::replica::ReplicaState;
use super::types::{Raft, StorageError, StorageIOError, TypeConfig};
use crate::state::Kv;
use crate::storage::checkpoint::{CheckpointData, CheckpointWriter, Kept};
use crate::storage::disk_reserve::is_full;
use crate::storage::raft_meta::{AppliedRow, SnapshotMeta};
use openraft::{AnyError, RaftSnapshotBuilder, Snapshot};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How often free space is rechecked while a checkpoint waits for it.
const SPACE_RECHECK: Duration = Duration::from_secs(10);

/// Writes a checkpoint at startup if the log would begin after the newest one, since followers could not
/// catch up then. That happens if the log lost entries that the state store kept, or if the newest checkpoint
/// came from a leader and is damaged.
pub(super) async fn snapshot_what_the_log_lacks(
    log: &LogStore,
    shared: &Arc<ReplicaState>,
) -> std::io::Result<()> {
    let (applied, _) = shared.applied();
    let (purged, last) = log.ends()?;
    let newest = shared.snapshots.list()?.first().and_then(|(meta, _)| meta.last_log_id);
    if applied <= newest {
        return Ok(());
    }

    if applied > last {
        tracing::warn!(
            ?applied,
            ?last,
            "the Raft log ends before the state store: its last entries were lost, but are already applied"
        );
    }

    if applied > last || newest < purged {
        shared.begin_snapshot().build().await?;
    }
    Ok(())
}

/// Triggers a checkpoint whenever one is due and the disk has space for it.
pub(super) async fn take_snapshots(raft: Raft, shared: Arc<ReplicaState>) {
    let mut due = shared.snapshots_due();
    let mut disk_reserve = shared.disk_reserve.changes();
    let mut metrics = raft.metrics();
    loop {
        let newest = metrics.borrow().snapshot;
        if *due.borrow_and_update() <= newest.map_or(0, |id| id.index) {
            let Ok(()) = due.changed().await else { return };
            continue;
        }

        disk_reserve.borrow_and_update();
        while !shared.has_space_for_checkpoint() {
            tracing::warn!("skipping the checkpoint because the disk is full: free space on it");
            if timeout(SPACE_RECHECK, disk_reserve.changed()).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }

        if let Err(error) = raft.trigger().snapshot().await {
            tracing::debug!(%error, "the checkpoint failed");
            return;
        }

        // Raft ignores a trigger while it writes a checkpoint, so the next one may be too old. A failed
        // checkpoint is not retried until another is due.
        tokio::select! {
            biased;
            _ = due.changed() => {}
            _ = metrics.wait_for(|now| now.snapshot != newest) => {}
        }
    }
}

/// Purges the log entries that both retained checkpoints cover.
pub(super) async fn purge(raft: Raft, mut upto: watch::Receiver<Option<u64>>) {
    while upto.changed().await.is_ok() {
        let index = *upto.borrow_and_update();
        if let Some(index) = index
            && let Err(error) = raft.trigger().purge_log(index).await
        {
            tracing::debug!(%error, "the log was not purged");
            return;
        }
    }
}

/// Reading a piece of a checkpoint blocks the state machine. So while entries arrive, the builder pauses
/// after each piece for this multiple of the time that the piece took, at most [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 3;
pub(super) const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// What follows a piece of a checkpoint.
pub(crate) enum Next {
    Continue,
    /// The next piece, after a pause in which entries are applied.
    Pause,
    Finish,
    /// A leader's checkpoint has replaced the state.
    GiveUp,
}

/// Builds one checkpoint while entries continue to be applied.
pub struct CheckpointBuilder {
    pub(crate) shared: Arc<ReplicaState>,
    pub(crate) number: u64,
    pub(crate) meta: SnapshotMeta,
}

impl Drop for CheckpointBuilder {
    fn drop(&mut self) {
        self.shared.exports.end(self.number);
    }
}

impl CheckpointBuilder {
    /// Writes the checkpoint and puts it in place. None: a leader's checkpoint replaced the state meanwhile.
    ///
    /// # Errors
    /// When the store cannot be read or the snapshot cannot be written.
    pub async fn build(&mut self) -> io::Result<Option<Kept>> {
        let shared = Arc::clone(&self.shared);
        let number = self.number;
        let begun = shared.env.clock.boot();
        let header = AppliedRow::of_snapshot(&self.meta, &shared.cluster);
        tracing::info!(snapshot = %self.meta.snapshot_id, "checkpoint started");

        let name = format!("build-{number}");
        let env = shared.env.clone();
        let mut writer = {
            let shared = Arc::clone(&shared);
            env.blocking(move || CheckpointWriter::new(shared.snapshots.draft(&name)?, &header)).await?
        };

        loop {
            let from = Arc::clone(&shared);
            let asked = env.clock.boot();
            let piece = move || from.write_piece(number, &mut writer).map(|next| (writer, next));
            let next;
            (writer, next) = env.blocking(piece).await?;

            match next {
                Next::Continue => tokio::task::yield_now().await,
                Next::Pause => {
                    let took = env.clock.boot() - asked;
                    tokio::time::sleep((took * PAUSE_FACTOR).min(LONGEST_PAUSE)).await;
                }
                Next::Finish => break,
                Next::GiveUp => return Ok(None),
            }
        }

        shared.exports.end(number);
        let keeper = Arc::clone(&shared);
        let keep = move || {
            // The next start would rebuild a store that is older than the newest checkpoint.
            keeper.store.flush()?;
            keeper.snapshots.keep(writer.finish()?, &keeper.cluster)
        };

        let (kept, older) = env.blocking(keep).await?;
        shared.note_snapshot(&kept)?;
        let took_ms = (shared.env.clock.boot() - begun).as_millis();
        tracing::info!(
            snapshot = %kept.0.snapshot_id,
            bytes = kept.1.length()?,
            %took_ms,
            "a checkpoint was written"
        );
        shared.purge.send_replace(older);
        Ok(Some(kept))
    }
}

pub(super) fn raft_snapshot((meta, data): Kept) -> Snapshot<TypeConfig> {
    Snapshot { meta, snapshot: Box::new(data) }
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let built = match self.build().await {
            Ok(Some(kept)) => Ok(Some(kept)),
            Ok(None) => self.shared.newest(),
            // Another process has filled the disk meanwhile. The log is intact, so a later checkpoint can
            // succeed.
            Err(error) if is_full(&error) => {
                tracing::error!(%error, "skipping the checkpoint because the disk is full: free space on it");
                self.shared.newest()
            }
            Err(error) => Err(error),
        };

        built
            // An empty checkpoint is older than any that Raft knows.
            .map(|kept| kept.unwrap_or_else(|| (SnapshotMeta::default(), CheckpointData::empty())))
            .map(raft_snapshot)
            .map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)).into())
    }
}
