//! The local replica: the state store, its applied index and its checkpoints, shared by all Raft tasks of one
//! master.

use super::leader_lease::LeaderLease;
use super::retention::Retention;
use super::service::backpressure::Backlog;
use super::service::checkpoint_receiver::Inbox;
use super::transport::history::KnownHistory;
use super::types::{Answers, Entry, Payload};
use super::voter::candidacy::Elections;
use super::voter::high_water_marks::Marks;
use super::voter::joining::Joining;
use super::voter::rollback_check::RollbackCheck;
use crate::commands::{self, Decoded};
use crate::state::WriteSet;
use crate::storage::checkpoint::{self, CheckpointData, Checkpoints, Kept};
use crate::storage::cold_reads::ColdReads;
use crate::storage::disk_reserve::{DiskFault, DiskReserve};
use crate::storage::identity::KnownLevel;
use crate::storage::name_journal::NameJournal;
use crate::storage::raft_meta::{self, AppliedRow, LogId, SnapshotMeta, StoredMembership};
use crate::storage::state_store::export::{Exports, Piece};
use crate::storage::state_store::{StateStore, applied_key};
use dfs_env::Env;
use dfs_proto::FeatureLevel;
use openraft::EntryPayload;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The local replica, and the state that the Raft tasks of one master share.
///
/// The node owns it; the state machine, the checkpoint builder, the proposer and the RPC service hold
/// references. Only the state machine changes the store. `applied` and `last_snapshot` are leaf locks.
/// `exports` is locked before the store's own locks. `appending` is an async lock and is held across a call
/// into openraft.
pub struct ReplicaState {
    pub env: Env,
    pub cluster: String,
    pub store: Arc<StateStore>,
    pub snapshots: Checkpoints,
    pub joining: Arc<Joining>,
    pub rollback: Arc<RollbackCheck>,
    /// What the other masters have acknowledged to this one.
    pub marks: Arc<Marks>,
    pub leader_lease: LeaderLease,
    pub disk_reserve: Arc<DiskReserve>,
    /// Set by the leader: so many masters lack disk space that mutations are refused.
    pub crowded: AtomicBool,
    /// Set by the leader: the voters whose disks take no mutations. A leaf lock.
    pub disk_faults: Mutex<BTreeMap<u64, DiskFault>>,
    /// The last log index at the time a caller last got "outcome unknown". That caller's entry may still be
    /// applied.
    pub owed: AtomicU64,
    /// How long the state machine has worked in total.
    pub apply_time: Mutex<Duration>,
    /// Those of commands.
    pub(super) cold_reads: Arc<ColdReads>,
    /// Whether this master may stand for election.
    pub elections: Arc<Elections>,
    /// The entries that this master has yet to apply as a follower.
    pub backlog: Backlog,
    /// Held while Raft processes an append from another master.
    pub appending: tokio::sync::Mutex<()>,
    level: Arc<KnownLevel>,
    pub(crate) history: Arc<KnownHistory>,
    pub exports: Exports,
    pub(super) name_journal: NameJournal,
    export_number: AtomicU64,
    pub(super) applied: Mutex<(Option<LogId>, StoredMembership)>,
    /// Up to where this master itself no longer needs the log.
    pub(crate) purge: watch::Sender<Option<u64>>,
    /// Entries between two checkpoints, at least.
    snapshot_every: u64,
    /// The index of the latest written or pending checkpoint, and the uncompressed size of the last one.
    last_snapshot: Mutex<(u64, u64)>,
    /// Receives the last applied index whenever a checkpoint is due.
    pub(super) due: watch::Sender<u64>,
    /// The index of the latest checkpoint, or of the sync of a trusted store that took its place.
    pub(super) saved: AtomicU64,
    /// Wakes the checkpointer for a follower.
    pub(super) checkpoint_wanted: Notify,
    /// A leaf lock.
    pub(super) retention: Mutex<Retention>,
    /// Held across file I/O, and locked before `applied` and the disk reserve.
    pub(super) inbox: Mutex<Inbox>,
    /// Held while a leader's checkpoint replaces the state. Locked before all others.
    pub(super) installing: Mutex<()>,
    /// Why the state machine has stopped. openraft reports only a closed channel if it sends the state
    /// machine further work before it reads the error.
    pub(super) machine_failure: OnceLock<String>,
}

/// Limits checkpoint writes to about this many bytes per entry, so a large state is written less often.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 2048;

impl ReplicaState {
    /// Creates the replica over a store that is ready for use.
    ///
    /// # Errors
    /// When the store cannot say what was applied last.
    pub fn new(
        env: Env,
        cluster: String,
        store: Arc<StateStore>,
        snapshots: Checkpoints,
        joining: Joining,
        disk_reserve: Arc<DiskReserve>,
        snapshot_every: u64,
    ) -> io::Result<Self> {
        let applied = Mutex::new(store.applied()?);
        let scratch_dir = store.is_real().then(|| snapshots.dir.clone());
        let exports = Exports::new(scratch_dir, Arc::clone(&disk_reserve));
        let export_number = AtomicU64::new(1);
        let purge = watch::Sender::new(None);
        let due = watch::Sender::new(0);
        let last_snapshot = match snapshots.list()?.first() {
            Some((meta, data)) => (meta.last_log_id.map_or(0, |id| id.index), data.row_bytes()?),
            None => (0, 0),
        };
        let saved = AtomicU64::new(last_snapshot.0);
        let last_snapshot = Mutex::new(last_snapshot);
        let history = Arc::new(KnownHistory::default());
        history.read_from(&*store)?;

        Ok(Self {
            env,
            cluster,
            store,
            snapshots,
            joining: Arc::new(joining),
            rollback: Arc::default(),
            marks: Arc::default(),
            leader_lease: LeaderLease::default(),
            disk_reserve,
            crowded: AtomicBool::new(false),
            disk_faults: Mutex::default(),
            owed: AtomicU64::new(0),
            apply_time: Mutex::default(),
            cold_reads: Arc::default(),
            name_journal: NameJournal::default(),
            elections: Arc::default(),
            backlog: Backlog::default(),
            appending: tokio::sync::Mutex::default(),
            level: Arc::default(),
            history,
            exports,
            export_number,
            applied,
            purge,
            snapshot_every,
            last_snapshot,
            due,
            saved,
            checkpoint_wanted: Notify::new(),
            retention: Mutex::default(),
            inbox: Mutex::default(),
            installing: Mutex::default(),
            machine_failure: OnceLock::new(),
        })
    }

    /// Keeps `level` at or above the feature level of the state from now on.
    ///
    /// # Errors
    /// When the store cannot be read, or is of a level that this program does not support.
    pub fn with_level(self, level: Arc<KnownLevel>) -> io::Result<Self> {
        level.raise(commands::applied_level(&*self.store)?);
        Ok(Self { level, ..self })
    }

    /// The last applied entry, and the membership as of it.
    pub fn applied(&self) -> (Option<LogId>, StoredMembership) {
        self.applied.lock().clone()
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.applied.lock().0.map_or(0, |id| id.index)
    }

    /// The feature level of the data directory. Releases below it refuse the directory.
    pub fn level(&self) -> FeatureLevel {
        self.level.recorded()
    }

    /// Whether the synced state store takes the place of checkpoints. Below level 7 the directory must stay
    /// usable by releases that have only sled.
    pub fn trusts_store(&self) -> bool {
        self.store.is_durable() && self.level() >= FeatureLevel::V7
    }

    /// Whether this master must take no more entries: an LSM store that waits for free space keeps all
    /// further rows in memory.
    pub(super) fn is_store_overfull(&self) -> bool {
        self.disk_reserve.is_store_waiting() && self.store.is_durable() && self.store.needs_backpressure()
    }

    /// Runs a call that blocks.
    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let shared = Arc::clone(self);
        self.env.blocking(move || call(&shared)).await
    }

    fn check_whether_a_snapshot_is_due(&self, applied: u64) {
        let exports_rows = !self.trusts_store();
        let mut last = self.last_snapshot.lock();
        let every = self.snapshot_every.max(if exports_rows { last.1 / SNAPSHOT_BYTES_PER_ENTRY } else { 0 });
        if applied.saturating_sub(last.0) >= every {
            last.0 = applied;
            self.due.send_replace(applied);
        }
    }

    /// Records that the state up to `index` survives a power loss without the log.
    pub(super) fn note_saved(&self, index: u64, row_bytes: u64) {
        let mut last = self.last_snapshot.lock();
        *last = (last.0.max(index), row_bytes);
        self.saved.fetch_max(index, Ordering::AcqRel);
    }

    /// About the size of the state: that of a trusted store, or of the rows in the last checkpoint.
    pub(super) fn state_bytes(&self) -> u64 {
        if self.trusts_store() { self.store.disk_bytes() } else { self.last_snapshot.lock().1 }
    }

    /// Applies one entry. `batch` holds its commands, if they are decoded already.
    pub(crate) fn apply_entry(&self, entry: Entry, batch: Option<Decoded>) -> io::Result<Answers> {
        let (_, mut members) = self.applied();
        let (mut writes, answers) = match entry.payload {
            EntryPayload::Blank => (WriteSet::new(), Vec::new()),
            EntryPayload::Membership(membership) => {
                members = StoredMembership::new(Some(entry.log_id), membership);
                (WriteSet::new(), Vec::new())
            }
            EntryPayload::Normal(Payload(bytes)) => {
                let (writes, outcomes, level) =
                    self.cold_reads.watch(|| commands::apply(&*self.store, bytes, batch))?;
                self.cold_reads.count(outcomes.len());
                self.level.raise(level);
                (writes, outcomes)
            }
        };

        let row = raft_meta::applied_row(Some(&entry.log_id), &members);
        writes.insert(applied_key().into(), Some(row.encode_to_vec()));
        self.name_journal.record(&*self.store, &writes)?;
        self.exports.apply(&*self.store, writes)?;
        self.history.read_from(&*self.store)?;
        *self.applied.lock() = (Some(entry.log_id), members);
        self.check_whether_a_snapshot_is_due(entry.log_id.index);
        Ok(Answers(answers))
    }

    /// Whether the disk is likely to have space for another checkpoint.
    pub fn has_space_for_checkpoint(&self) -> bool {
        let length = if self.trusts_store() { self.state_bytes() / 2 } else { self.state_bytes() };
        self.disk_reserve.has(length + length / 4 + (1 << 20))
    }

    /// The state as it is now, to be read piece by piece while entries go on being applied.
    pub fn export(self: &Arc<Self>) -> StateExport {
        let number = self.export_number.fetch_add(1, Ordering::Relaxed);
        self.exports.begin(number, self.store.view());
        StateExport { shared: Arc::clone(self), number }
    }

    /// Like `export`, and also returns the checkpoint header for that state.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn export_with_header(self: &Arc<Self>) -> io::Result<(StateExport, AppliedRow)> {
        let number = self.export_number.fetch_add(1, Ordering::Relaxed);
        let row = self.exports.begin_with(&*self.store, number, self.store.view(), &applied_key())?;
        let export = StateExport { shared: Arc::clone(self), number };
        let row = row.map_or_else(|| Ok(AppliedRow::default()), |bytes| AppliedRow::read(&bytes))?;
        let last_log_id = row.last();
        let snapshot_id = checkpoint::snapshot_id(last_log_id.as_ref());
        let meta = SnapshotMeta { last_log_id, last_membership: row.membership(), snapshot_id };
        Ok((export, AppliedRow::of_snapshot(&meta, &self.cluster)))
    }

    pub(crate) fn newest(&self) -> io::Result<Option<Kept>> {
        Ok(self.snapshots.list()?.into_iter().next())
    }

    /// The newest checkpoint, if the log has all entries after it.
    pub(super) fn usable_checkpoint(&self) -> io::Result<Option<Kept>> {
        Ok(self.newest()?.filter(|kept| self.retention.lock().reaches_log(checkpoint::index_of(kept))))
    }

    pub(crate) fn install(&self, data: &CheckpointData) -> io::Result<()> {
        let _installing = self.installing.lock();
        self.name_journal.clear();
        self.exports.cancel();
        if !self.snapshots.holds(data) {
            let mut draft = self.snapshots.draft("install")?;
            let mut at = 0;
            loop {
                let part = data.read_at(at, checkpoint::BLOCK_BYTES)?;
                if part.is_empty() {
                    break;
                }
                io::Write::write_all(&mut draft, &part)?;
                at += part.len() as u64;
            }
            self.snapshots.keep(draft, &self.cluster)?;
        }

        self.store.replace(Some(data))?;
        self.history.read_from(&*self.store)?;
        let applied = self.store.applied()?;
        self.note_saved(applied.0.map_or(0, |id| id.index), data.row_bytes()?);
        self.retention.lock().raise_floor(applied.0);
        *self.applied.lock() = applied;
        Ok(())
    }
}

/// A consistent view of the state.
pub struct StateExport {
    shared: Arc<ReplicaState>,
    number: u64,
}

impl Drop for StateExport {
    fn drop(&mut self) {
        self.shared.exports.end(self.number);
    }
}

impl StateExport {
    /// Whether the reader should pause, so that entries are applied meanwhile.
    pub fn should_pause(&self) -> bool {
        self.shared.exports.should_pause(self.number)
    }

    /// Reads the next rows. Blocks.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn next(&self) -> io::Result<Piece> {
        self.shared.exports.next(&*self.shared.store, self.number, checkpoint::BLOCK_BYTES)
    }
}
