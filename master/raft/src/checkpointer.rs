//! Checkpointing: writes a checkpoint when one is due or a follower needs one, while entries continue to be
//! applied. None is ever due on a master that trusts its state store.
//!
//! No request waits for a checkpoint. A slow one only delays the purge of the log, and lengthens the replay
//! after a power loss. So under load it pauses between its pieces, unless its export holds many old values or
//! the disk has no space for another checkpoint.
//!
//! With a trusted store, an occasional checkpoint would be no second copy: it is of use only with all the log
//! after it.

use super::log::LogStore;
use super::replica::{ReplicaState, StateExport};
use super::retention::Build;
use crate::state::{Kv, keys};
use crate::storage::checkpoint::{self, CheckpointWriter, Kept, PROGRESS_INTERVAL, ReadPosition};
use crate::storage::disk_reserve::is_full;
use crate::storage::raft_meta::AppliedRow;
use crate::storage::state_store::export::Piece;
use dfs_env::defect::{self, Defect};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The delay before a checkpoint that was given up is considered again.
const RETRY: Duration = Duration::from_millis(100);
/// How often free space is rechecked while a checkpoint waits for it.
const SPACE_RECHECK: Duration = Duration::from_secs(10);

/// Writes a checkpoint at startup if the log would begin after the newest one, since the state store could
/// not be rebuilt then. That happens if the log lost entries that the state store kept, or if the newest
/// checkpoint came from a leader and is damaged.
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

    if !shared.trusts_store() && (applied > last || newest < purged) {
        write_checkpoint(shared, false).await?;
    }
    Ok(())
}

/// Writes a checkpoint whenever one is due or wanted, and the disk has space for it.
///
/// # Errors
/// When the store cannot be read or the file cannot be written, unless the disk is full.
pub(super) async fn write_checkpoints(shared: Arc<ReplicaState>) -> io::Result<()> {
    let mut due = shared.due.subscribe();
    let mut disk_reserve = shared.disk_reserve.changes();
    let mut failed_at = 0;
    loop {
        let due_at = *due.borrow_and_update();
        let is_due = !shared.trusts_store() && due_at > shared.saved.load(Ordering::Acquire).max(failed_at);
        if !is_due && !is_wanted(&shared)? {
            tokio::select! {
                biased;
                _ = due.changed() => {}
                () = shared.checkpoint_wanted.notified() => {}
            }
            continue;
        }

        disk_reserve.borrow_and_update();
        if shared.has_space_for_checkpoint() {
            match write_checkpoint(&shared, !is_due).await {
                Ok(Some(_)) => continue,
                Ok(None) => {
                    sleep(RETRY).await;
                    continue;
                }
                // The log is intact, so a later checkpoint can succeed.
                Err(error) if is_full(&error) => failed_at = due_at,
                Err(error) => return Err(error),
            }
        }

        tracing::warn!("skipping the checkpoint because the disk is full: free space on it");
        shared.retention.lock().build = Build::LacksSpace;
        let _ = timeout(SPACE_RECHECK, disk_reserve.changed()).await;
    }
}

/// Whether a follower waits for a checkpoint, and none reaches the log.
fn is_wanted(shared: &ReplicaState) -> io::Result<bool> {
    let is_awaited = shared.retention.lock().is_build_awaited();
    Ok(is_awaited && shared.usable_checkpoint()?.is_none())
}

/// Writes a checkpoint of the current state. None: it was given up.
pub(super) async fn write_checkpoint(
    shared: &Arc<ReplicaState>,
    is_on_demand: bool,
) -> io::Result<Option<Kept>> {
    match CheckpointBuilder::begin(shared, is_on_demand)? {
        Some(builder) => builder.build().await,
        None => Ok(None),
    }
}

/// Reading a piece of a checkpoint blocks the state machine. So while entries arrive, the builder pauses
/// after each piece for this multiple of the time that the piece took, at most [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 3;
pub(super) const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// What follows a piece of a checkpoint.
enum Next {
    Continue,
    /// The next piece, after a pause in which entries are applied.
    Pause,
    Finish,
    /// A leader's checkpoint has replaced the state, or no follower can use this one any more.
    GiveUp,
}

/// Builds one checkpoint while entries continue to be applied.
pub struct CheckpointBuilder {
    shared: Arc<ReplicaState>,
    export: StateExport,
    header: AppliedRow,
    /// Only a follower needs it.
    is_on_demand: bool,
}

impl CheckpointBuilder {
    /// Begins a checkpoint of the state as it is now. None: a leader's checkpoint is replacing the state.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn begin(shared: &Arc<ReplicaState>, is_on_demand: bool) -> io::Result<Option<Self>> {
        let Some(_no_install) = shared.installing.try_lock() else { return Ok(None) };
        let (export, header) = shared.export_with_header()?;
        Ok(Some(Self { shared: Arc::clone(shared), export, header, is_on_demand }))
    }

    /// Writes the checkpoint and puts it in place. None: it was given up.
    ///
    /// # Errors
    /// When the store cannot be read or the file cannot be written.
    pub async fn build(self) -> io::Result<Option<Kept>> {
        let shared = Arc::clone(&self.shared);
        let begun = shared.env.clock.boot();
        tracing::info!(snapshot = %self.header.snapshot, "checkpoint started");

        let Some(writer) = Arc::new(self).write_rows().await? else {
            tracing::info!("the checkpoint is no longer needed");
            return Ok(None);
        };

        let position = ReadPosition::default();
        shared.retention.lock().build = Build::Verifying(Arc::clone(&position));
        let keep = move |shared: &ReplicaState| {
            // The next start would rebuild a store that is older than the newest checkpoint.
            shared.store.flush()?;
            shared.snapshots.keep_watched(writer.finish()?, &shared.cluster, &position)
        };
        let (kept, older) = shared.blocking(keep).await?;

        let took_ms = (shared.env.clock.boot() - begun).as_millis();
        tracing::info!(
            snapshot = %kept.0.snapshot_id,
            bytes = kept.1.length()?,
            %took_ms,
            "a checkpoint was written"
        );
        if !shared.trusts_store() {
            shared.note_saved(checkpoint::index_of(&kept), kept.1.row_bytes()?);
            shared.purge.send_replace(older);
        }
        Ok(Some(kept))
    }

    async fn write_rows(self: Arc<Self>) -> io::Result<Option<CheckpointWriter>> {
        let env = &self.shared.env;
        let header = self.header.clone();
        let create = move |shared: &ReplicaState| {
            let draft = shared.snapshots.draft(&format!("build-{}", header.snapshot))?;
            CheckpointWriter::at_level(draft, &header, shared.level())
        };
        let mut writer = self.shared.blocking(create).await?;

        let mut logged = env.clock.boot();
        loop {
            let asked = env.clock.boot();
            self.shared.retention.lock().build = Build::Writing(writer.rows());
            if asked >= logged + PROGRESS_INTERVAL {
                logged = asked;
                tracing::info!(rows = writer.rows(), "writing a checkpoint");
            }

            let builder = Arc::clone(&self);
            let piece = move || builder.write_piece(&mut writer).map(|next| (writer, next));
            let next;
            (writer, next) = env.blocking(piece).await?;

            match next {
                Next::Continue => tokio::task::yield_now().await,
                Next::Pause => {
                    let took = env.clock.boot() - asked;
                    // A follower waits, and the group may have no master to spare meanwhile.
                    let factor = if self.is_on_demand { 1 } else { PAUSE_FACTOR };
                    sleep((took * factor).min(LONGEST_PAUSE)).await;
                }
                Next::Finish => return Ok(Some(writer)),
                Next::GiveUp => return Ok(None),
            }
        }
    }

    fn is_awaited(&self) -> bool {
        !self.is_overtaken() && self.shared.retention.lock().is_build_awaited()
    }

    /// Whether the log no longer reaches back to this checkpoint, or soon will not.
    fn is_overtaken(&self) -> bool {
        self.shared.installing.is_locked() || self.header.last() < self.shared.retention.lock().floor()
    }

    /// Adds the next piece of the export. Blocks.
    fn write_piece(&self, writer: &mut CheckpointWriter) -> io::Result<Next> {
        if self.is_on_demand && !self.is_awaited() {
            return Ok(Next::GiveUp);
        }
        // Its size is only estimated, and it must not take the space that mutations need.
        if self.is_on_demand && !self.shared.disk_reserve.has(4 * checkpoint::BLOCK_BYTES as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let mut rows = match self.export.next() {
            Ok(Piece::Rows(rows)) => rows,
            Ok(Piece::End) => return Ok(Next::Finish),
            Err(error) if !self.is_overtaken() => return Err(error),
            // The files of a replaced store may vanish under a read.
            Ok(Piece::Cancelled) | Err(_) => return Ok(Next::GiveUp),
        };
        if defect::has(Defect::AnswersLost) {
            rows.retain(|(key, _)| key.first() != Some(&keys::tag::ANSWER));
        }
        writer.block(&rows)?;

        // The log grows until the checkpoint is in place.
        let pauses = self.export.should_pause() && self.shared.has_space_for_checkpoint();
        Ok(if pauses { Next::Pause } else { Next::Continue })
    }
}
