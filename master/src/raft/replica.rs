//! The state machine as openraft sees it: applies entries, builds snapshots, installs those of a leader.

use super::backlog::Backlog;
use super::buffered::BufferedKv;
use super::codec::{self, AppliedRow};
use super::elections::Elections;
use super::export::{Exports, Piece};
use super::hits::CacheHits;
use super::identity::KnownLevel;
use super::joining::Joining;
use super::marks::Marks;
use super::rollback::Rollback;
use super::room::{Room, is_full};
use super::sim::SimStorage;
use super::snapshot::{self, Kept, RowIter, SnapshotData, SnapshotWriter, Snapshots};
use super::types::{
    Answers, Entry, LogId, Payload, SnapshotMeta, StorageError, StorageIOError, StoredMembership, TypeConfig,
};
use crate::state::kv::{Each, Skip};
use crate::state::{self, Kv, WriteSet, keys};
use dfs_env::Env;
use dfs_env::defect::{self, Defect};
use dfs_proto::operation::Cost;
use dfs_proto::v1;
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use prost::Message;
use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// The store under the state, on disk or in memory.
pub enum Store {
    Disk(BufferedKv),
    Sim(Arc<SimStorage>),
}

/// Where the store keeps what was applied last.
fn applied_key() -> Vec<u8> {
    vec![keys::tag::RAFT]
}

/// The last entry applied to a store, and the membership as of it.
///
/// # Errors
/// When it cannot be read, or is damaged.
pub fn applied_in(kv: &dyn Kv) -> io::Result<(Option<LogId>, StoredMembership)> {
    match kv.get(&applied_key())? {
        Some(bytes) => AppliedRow::read(&bytes).map(|row| (row.last(), row.membership())),
        None => Ok((None, StoredMembership::default())),
    }
}

impl Store {
    fn inner(&self) -> &dyn Kv {
        match self {
            Self::Disk(store) => store,
            Self::Sim(storage) => &storage.kv,
        }
    }

    /// The last entry applied, and the membership as of it.
    ///
    /// # Errors
    /// When it cannot be read, or is damaged.
    pub fn applied(&self) -> io::Result<(Option<LogId>, StoredMembership)> {
        applied_in(self.inner())
    }

    /// Takes a snapshot's state in place of the present one; None: the empty state from before the first entry.
    ///
    /// # Errors
    /// When the snapshot is damaged or the store cannot be written; a restart then finds the old state, or none.
    pub fn replace(&self, snapshot: Option<&SnapshotData>) -> io::Result<()> {
        let mut rows: Box<dyn Iterator<Item = io::Result<_>>> = match snapshot {
            None => Box::new(std::iter::empty()),
            Some(data) => {
                let reader = data.open()?;
                let (last, members) = (reader.header.last(), reader.header.membership());
                let row = codec::applied_row(last.as_ref(), &members).encode_to_vec();
                Box::new(std::iter::once(Ok((applied_key(), row))).chain(RowIter::from(reader)))
            }
        };
        match self {
            Self::Disk(store) => store.replace(&mut rows),
            Self::Sim(storage) => {
                let mut writes = WriteSet::new();
                storage.kv.scan(&[], &keys::everything().1, &mut |key, _| {
                    writes.insert(key.into(), None);
                    ControlFlow::Continue(())
                })?;
                for row in rows {
                    let (key, value) = row?;
                    writes.insert(key.into(), Some(value));
                }
                storage.kv.apply(&writes)
            }
        }
    }

    /// Closes the store so that the next start can use it.
    ///
    /// # Errors
    /// When it cannot be synced; the next start builds it again then.
    pub fn close(&self) -> io::Result<()> {
        match self {
            Self::Disk(store) => store.close(),
            Self::Sim(_) => Ok(()),
        }
    }

    /// Whether to apply more takes a wait.
    fn is_crowded(&self) -> bool {
        match self {
            Self::Disk(store) => store.is_crowded(),
            Self::Sim(_) => false,
        }
    }

    /// How often the cache of the store on disk answers; nothing for one in memory.
    pub fn cache_hits(&self) -> CacheHits {
        match self {
            Self::Disk(store) => store.cache_hits(),
            Self::Sim(_) => CacheHits::default(),
        }
    }

    fn distrust(&self) {
        match self {
            Self::Disk(store) => store.distrust(),
            Self::Sim(_) => {}
        }
    }
}

impl Kv for Store {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.inner().get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.inner().scan(from, to, each)
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.inner().last(from, to, skip)
    }
    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.inner().apply(writes)
    }
    fn absorb(&self, writes: WriteSet) -> io::Result<()> {
        self.inner().absorb(writes)
    }
    fn flush(&self) -> io::Result<()> {
        self.inner().flush()
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        self.inner().freeze(look);
    }
}

/// What state machine, snapshot builders and the node share.
pub struct Shared {
    pub env: Env,
    pub cluster: String,
    pub store: Arc<Store>,
    pub snapshots: Snapshots,
    pub joining: Arc<Joining>,
    pub rollback: Arc<Rollback>,
    /// What the other masters have acknowledged to this one.
    pub marks: Arc<Marks>,
    pub room: Arc<Room>,
    /// So many masters have no room on their disks that changes are not taken; as the leader sees it.
    pub crowded: AtomicBool,
    /// The last entry when a caller was last told that nobody knows what becomes of his, which may yet be applied.
    pub owed: AtomicU64,
    /// Whether this master may want to lead.
    pub elections: Arc<Elections>,
    /// What it has to apply as a follower.
    pub backlog: Backlog,
    /// Held while Raft has an append from another master.
    pub appending: tokio::sync::Mutex<()>,
    level: Arc<KnownLevel>,
    exports: Exports,
    export_number: AtomicU64,
    applied: Mutex<(Option<LogId>, StoredMembership)>,
    /// Up to where the log may be purged.
    purge: watch::Sender<Option<u64>>,
    /// Entries between two snapshots, at least.
    snapshot_every: u64,
    /// Up to which entry the state is in a snapshot or will be, and how long the last snapshot was.
    last_snapshot: Mutex<(u64, u64)>,
    /// Told the last applied index whenever it is time for a snapshot.
    due: watch::Sender<u64>,
}

/// Entries up to this long, some 150 changes of names, are applied on the thread that is there: another one would cost files a second
/// (docs/PERFORMANCE.md).
const AT_ONCE_BYTES: usize = 16 << 10;

/// A large state is written less often: at most about so many bytes of snapshot for each entry.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 2048;

/// No entry is applied while a piece of a snapshot is read. So while entries come, it pauses after each piece for so many times as long as
/// that took, but no longer than [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 3;
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

impl Shared {
    /// Over a store that is ready for use.
    ///
    /// # Errors
    /// When the store cannot say what was applied last.
    pub fn new(
        env: Env,
        cluster: String,
        store: Arc<Store>,
        snapshots: Snapshots,
        joining: Joining,
        room: Arc<Room>,
        snapshot_every: u64,
    ) -> io::Result<Self> {
        let applied = Mutex::new(store.applied()?);
        let (exports, export_number) = (Exports::default(), AtomicU64::new(1));
        let (purge, due) = (watch::Sender::new(None), watch::Sender::new(0));
        let last_snapshot = match snapshots.list()?.first() {
            Some((meta, data)) => (meta.last_log_id.map_or(0, |id| id.index), data.length()?),
            None => (0, 0),
        };
        let last_snapshot = Mutex::new(last_snapshot);
        Ok(Self {
            env,
            cluster,
            store,
            snapshots,
            joining: Arc::new(joining),
            rollback: Arc::default(),
            marks: Arc::default(),
            room,
            crowded: AtomicBool::new(false),
            owed: AtomicU64::new(0),
            elections: Arc::default(),
            backlog: Backlog::default(),
            appending: tokio::sync::Mutex::default(),
            level: Arc::default(),
            exports,
            export_number,
            applied,
            purge,
            snapshot_every,
            last_snapshot,
            due,
        })
    }

    /// Keeps `level` at or above the feature level of the state from now on.
    ///
    /// # Errors
    /// When the store cannot be read, or is of a level that this program does not support.
    pub fn with_level(self, level: Arc<KnownLevel>) -> io::Result<Self> {
        level.raise(state::level::current(&*self.store)?);
        Ok(Self { level, ..self })
    }

    /// What was applied last.
    pub fn applied(&self) -> (Option<LogId>, StoredMembership) {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Told up to where the log may be purged, whenever that changes.
    pub fn purges(&self) -> watch::Receiver<Option<u64>> {
        self.purge.subscribe()
    }

    /// Told whenever it is time for a snapshot.
    pub fn snapshots_due(&self) -> watch::Receiver<u64> {
        self.due.subscribe()
    }

    fn check_whether_a_snapshot_is_due(&self, applied: u64) {
        let mut last = self.last_snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let every = self.snapshot_every.max(last.1 / SNAPSHOT_BYTES_PER_ENTRY);
        if applied.saturating_sub(last.0) >= every {
            last.0 = applied;
            self.due.send_replace(applied);
        }
    }

    fn note_snapshot(&self, (meta, data): &Kept) -> io::Result<()> {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let mut last = self.last_snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        *last = (last.0.max(index), data.length()?);
        Ok(())
    }

    /// `batch`: its commands, if they were decoded already.
    fn apply_entry(&self, entry: Entry, batch: Option<v1::Batch>) -> io::Result<Answers> {
        let (_, mut members) = self.applied();
        let (mut writes, answers) = match entry.payload {
            EntryPayload::Blank => (WriteSet::new(), Vec::new()),
            EntryPayload::Membership(membership) => {
                members = StoredMembership::new(Some(entry.log_id), membership);
                (WriteSet::new(), Vec::new())
            }
            EntryPayload::Normal(Payload(bytes)) => {
                let batch = batch.map_or_else(|| v1::Batch::decode(bytes), Ok).map_err(codec::invalid)?;
                let applied = state::apply(&*self.store, &batch)?;
                self.level.raise(state::level::of_batch(batch.version));
                applied
            }
        };
        let row = codec::applied_row(Some(&entry.log_id), &members);
        writes.insert(applied_key().into(), Some(row.encode_to_vec()));
        self.exports.apply(&*self.store, writes)?;
        *self.applied.lock().unwrap_or_else(PoisonError::into_inner) = (Some(entry.log_id), members);
        self.check_whether_a_snapshot_is_due(entry.log_id.index);
        Ok(Answers(answers))
    }

    /// Whether there is room for another snapshot like the last one.
    pub fn has_room_for_a_snapshot(&self) -> bool {
        let length = self.last_snapshot.lock().unwrap_or_else(PoisonError::into_inner).1;
        self.room.has(length + length / 4 + (1 << 20))
    }

    /// Begins a snapshot of the state as it is now.
    pub fn begin_snapshot(self: &Arc<Self>) -> SnapshotBuilder {
        let (last_log_id, last_membership) = self.applied();
        let number = self.export_number.fetch_add(1, Ordering::Relaxed);
        self.exports.begin(number);
        let snapshot_id = snapshot::snapshot_id(last_log_id.as_ref());
        SnapshotBuilder {
            shared: Arc::clone(self),
            number,
            meta: SnapshotMeta { last_log_id, last_membership, snapshot_id },
        }
    }

    /// Adds the next piece of an export to its snapshot. Blocks.
    fn write_piece(&self, number: u64, writer: &mut SnapshotWriter) -> io::Result<Next> {
        let mut rows = match self.exports.next(&*self.store, number, snapshot::BLOCK_BYTES)? {
            Piece::Rows(rows) => rows,
            Piece::End => return Ok(Next::Finish),
            Piece::Cancelled => return Ok(Next::GiveUp),
        };
        if defect::has(Defect::AnswersLost) {
            rows.retain(|(key, _)| key.first() != Some(&keys::tag::ANSWER));
        }
        writer.block(&rows)?;
        // The log grows until the snapshot is in place.
        let gives_way = self.exports.should_give_way(number) && self.has_room_for_a_snapshot();
        Ok(if gives_way { Next::GiveWay } else { Next::GoOn })
    }

    /// The state as it is now, to be read piece by piece while entries go on being applied.
    pub fn export(self: &Arc<Self>) -> StateExport {
        let number = self.export_number.fetch_add(1, Ordering::Relaxed);
        self.exports.begin(number);
        StateExport { shared: Arc::clone(self), number }
    }

    /// The same, and the header of a snapshot of it.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn export_with_header(self: &Arc<Self>) -> io::Result<(StateExport, AppliedRow)> {
        let number = self.export_number.fetch_add(1, Ordering::Relaxed);
        let row = self.exports.begin_with(&*self.store, number, &applied_key())?;
        let export = StateExport { shared: Arc::clone(self), number };
        let row = row.map_or_else(|| Ok(AppliedRow::default()), |bytes| AppliedRow::read(&bytes))?;
        let last_log_id = row.last();
        let snapshot_id = snapshot::snapshot_id(last_log_id.as_ref());
        let meta = SnapshotMeta { last_log_id, last_membership: row.membership(), snapshot_id };
        Ok((export, AppliedRow::of_snapshot(&meta, &self.cluster)))
    }

    fn newest(&self) -> io::Result<Option<Kept>> {
        Ok(self.snapshots.list()?.into_iter().next())
    }

    fn install(&self, data: &SnapshotData) -> io::Result<()> {
        self.exports.cancel();
        if !self.snapshots.holds(data) {
            let mut draft = self.snapshots.draft("install")?;
            let mut at = 0;
            loop {
                let part = data.read_at(at, snapshot::BLOCK_BYTES)?;
                if part.is_empty() {
                    break;
                }
                io::Write::write_all(&mut draft, &part)?;
                at += part.len() as u64;
            }
            self.snapshots.keep(draft, &self.cluster)?;
        }
        self.store.replace(Some(data))?;
        let applied = self.store.applied()?;
        *self.last_snapshot.lock().unwrap_or_else(PoisonError::into_inner) =
            (applied.0.map_or(0, |id| id.index), data.length()?);
        *self.applied.lock().unwrap_or_else(PoisonError::into_inner) = applied;
        Ok(())
    }
}

/// A consistent view of the state.
pub struct StateExport {
    shared: Arc<Shared>,
    number: u64,
}

impl Drop for StateExport {
    fn drop(&mut self) {
        self.shared.exports.end(self.number);
    }
}

impl StateExport {
    /// Some more rows. Blocks.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn next(&self) -> io::Result<Piece> {
        self.shared.exports.next(&*self.shared.store, self.number, snapshot::BLOCK_BYTES)
    }
}

/// What follows a piece of a snapshot.
enum Next {
    GoOn,
    /// The next piece, after a pause in which entries are applied.
    GiveWay,
    Finish,
    /// A leader's snapshot has replaced the state.
    GiveUp,
}

/// Builds one snapshot, while entries go on being applied.
pub struct SnapshotBuilder {
    shared: Arc<Shared>,
    number: u64,
    meta: SnapshotMeta,
}

impl Drop for SnapshotBuilder {
    fn drop(&mut self) {
        self.shared.exports.end(self.number);
    }
}

impl SnapshotBuilder {
    /// Writes the snapshot and puts it in place. None: a leader's snapshot replaced the state meanwhile.
    ///
    /// # Errors
    /// When the store cannot be read or the snapshot cannot be written.
    pub async fn build(&mut self) -> io::Result<Option<Kept>> {
        let (shared, number) = (Arc::clone(&self.shared), self.number);
        let begun = shared.env.clock.boot();
        let header = AppliedRow::of_snapshot(&self.meta, &shared.cluster);
        tracing::info!(snapshot = %self.meta.snapshot_id, "a snapshot is begun");
        let name = format!("build-{number}");
        let env = shared.env.clone();
        let mut writer = {
            let shared = Arc::clone(&shared);
            env.blocking(move || SnapshotWriter::new(shared.snapshots.draft(&name)?, &header)).await?
        };
        loop {
            let (from, asked) = (Arc::clone(&shared), env.clock.boot());
            let piece = move || from.write_piece(number, &mut writer).map(|next| (writer, next));
            let next;
            (writer, next) = env.blocking(piece).await?;
            match next {
                Next::GoOn => tokio::task::yield_now().await,
                Next::GiveWay => {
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
            // A store older than the newest snapshot would be built again at the next start.
            keeper.store.flush()?;
            keeper.snapshots.keep(writer.finish()?, &keeper.cluster)
        };
        let (kept, older) = env.blocking(keep).await?;
        shared.note_snapshot(&kept)?;
        let took_ms = (shared.env.clock.boot() - begun).as_millis();
        tracing::info!(snapshot = %kept.0.snapshot_id, bytes = kept.1.length()?, %took_ms, "a snapshot was written");
        shared.purge.send_replace(older);
        Ok(Some(kept))
    }
}

fn raft_snapshot((meta, data): Kept) -> Snapshot<TypeConfig> {
    Snapshot { meta, snapshot: Box::new(data) }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let built = match self.build().await {
            Ok(Some(kept)) => Ok(Some(kept)),
            Ok(None) => self.shared.newest(),
            // Somebody else has filled the disk meanwhile. The log is whole: a snapshot may be made later.
            Err(error) if is_full(&error) => {
                tracing::error!(%error, "no snapshot is made: there is no room on the disk");
                self.shared.newest()
            }
            Err(error) => Err(error),
        };
        built
            // One of nothing is older than whatever Raft knows.
            .map(|kept| kept.unwrap_or_else(|| (SnapshotMeta::default(), SnapshotData::empty())))
            .map(raft_snapshot)
            .map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)).into())
    }
}

/// The commands of an entry, and whether it may take more than a few milliseconds to apply. Those of a long one are not decoded.
fn look_at(entry: &Entry) -> (Option<v1::Batch>, bool) {
    let EntryPayload::Normal(Payload(bytes)) = &entry.payload else { return (None, false) };
    if bytes.len() > AT_ONCE_BYTES {
        return (None, true);
    }
    // One that cannot be decoded is refused when it is applied.
    let batch = v1::Batch::decode(bytes.clone()).ok();
    let is_long = batch
        .as_ref()
        .is_some_and(|batch| batch.commands.iter().any(|command| command.execution().cost == Cost::ManyRows));
    (batch, is_long)
}

/// The state machine.
pub struct StateMachine(pub Arc<Shared>);

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok(self.0.applied())
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Answers>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut answers = Vec::new();
        for entry in entries {
            let log_id = entry.log_id;
            // Questions should not have to wait for what takes long.
            let (batch, is_long) = look_at(&entry);
            let applied = if is_long || self.0.store.is_crowded() {
                let shared = Arc::clone(&self.0);
                self.0.env.blocking(move || shared.apply_entry(entry, batch)).await
            } else {
                self.0.apply_entry(entry, batch)
            };
            match applied {
                Ok(answer) => answers.push(answer),
                Err(error) => {
                    self.0.store.distrust();
                    return Err(StorageIOError::apply(log_id, AnyError::new(&error)).into());
                }
            }
            // Questions that came meanwhile have their turn.
            tokio::task::yield_now().await;
        }
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // Here, not when it is polled: no entry is applied between this call and the export's beginning.
        self.0.begin_snapshot()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::new(SnapshotData::empty()))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: Box<SnapshotData>,
    ) -> Result<(), StorageError> {
        let shared = Arc::clone(&self.0);
        let installed = self.0.env.blocking(move || shared.install(&data)).await;
        installed.map_err(|error| {
            self.0.store.distrust();
            StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(&error)).into()
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        match self.0.newest() {
            Ok(kept) => Ok(kept.map(raft_snapshot)),
            Err(error) => Err(StorageIOError::read_snapshot(None, AnyError::new(&error)).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::recover::open_sim;
    use dfs_proto::v1::{command, mutation};
    use openraft::CommittedLeaderId;
    use std::sync::atomic::AtomicU32;
    use std::sync::mpsc;
    use std::thread;
    use std::time::SystemTime;

    fn in_memory(env: Env) -> Arc<Shared> {
        let opened = open_sim(&SimStorage::new(), "c", 1, false).unwrap();
        let (cluster, store, snapshots) = ("c".to_owned(), opened.store, opened.snapshots);
        Arc::new(Shared::new(env, cluster, store, snapshots, opened.joining, opened.room, u64::MAX).unwrap())
    }

    fn entry(index: u64, payload: EntryPayload<TypeConfig>) -> Entry {
        Entry { log_id: LogId::new(CommittedLeaderId::new(1, 1), index), payload }
    }

    /// It is later by a step each time it is read.
    struct Stepping {
        step: Duration,
        steps: AtomicU32,
    }

    impl dfs_env::Clock for Stepping {
        fn system(&self) -> SystemTime {
            SystemTime::UNIX_EPOCH
        }
        fn boot(&self) -> Duration {
            self.step * self.steps.fetch_add(1, Ordering::Relaxed)
        }
    }

    /// Milliseconds for which a snapshot of one piece pauses, if that takes so many.
    async fn pause_ms(piece_ms: u64, with_a_change: bool) -> u128 {
        let mut env = Env::real();
        env.clock = Arc::new(Stepping { step: Duration::from_millis(piece_ms), steps: AtomicU32::new(0) });
        let shared = in_memory(env);
        shared.apply_entry(entry(0, EntryPayload::Blank), None).unwrap();
        let mut builder = shared.begin_snapshot();
        if with_a_change {
            shared.apply_entry(entry(1, EntryPayload::Blank), None).unwrap();
        }
        let begun = tokio::time::Instant::now();
        builder.build().await.unwrap().unwrap();
        begun.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_pauses_while_entries_come_and_only_then() {
        assert_eq!(pause_ms(10, false).await, 0);
        assert_eq!(pause_ms(10, true).await, 30);
        assert_eq!(pause_ms(10_000, true).await, LONGEST_PAUSE.as_millis());
    }

    /// The runtime has one thread here.
    #[tokio::test]
    async fn a_short_command_that_may_take_long_leaves_the_runtime_to_others() {
        let shared = in_memory(Env::real());
        let truncate = v1::SetAttr { ino: 1, size: Some(0), ..v1::SetAttr::default() };
        let body = command::Body::Mutation(v1::Mutation { op: Some(mutation::Op::SetAttr(truncate)) });
        let command = v1::Command { body: Some(body), ..v1::Command::default() };
        let batch = v1::Batch { version: state::BATCH_VERSION, commands: vec![command] };
        let entry = entry(0, EntryPayload::Normal(Payload(batch.encode_to_vec().into())));

        // Nothing can be applied until this thread is told to go on.
        let (holds, is_held) = mpsc::channel();
        let (go_on, told) = mpsc::channel::<()>();
        let holder = Arc::clone(&shared);
        let holder = thread::spawn(move || {
            let _held = holder.applied.lock().unwrap();
            holds.send(()).unwrap();
            told.recv_timeout(Duration::from_secs(10)).is_ok()
        });
        is_held.recv().unwrap();
        let applying = tokio::spawn(async move { StateMachine(shared).apply([entry]).await });
        tokio::task::yield_now().await;
        // If the runtime stood still until now, nobody hears it any more.
        let _ = go_on.send(());
        assert!(holder.join().unwrap(), "the runtime stood still");
        assert_eq!(applying.await.unwrap().unwrap().len(), 1);
    }
}
