//! The state machine adapter: openraft's calls to apply entries and to install a leader's checkpoint.

use super::log_purger::Floor;
use super::replica::ReplicaState;
use super::types::{Answers, Entry, Payload, StorageError, StorageIOError, TypeConfig};
use crate::commands::Decoded;
use crate::storage::checkpoint::CheckpointData;
use crate::storage::raft_meta::{LogId, SnapshotMeta, StoredMembership};
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, Snapshot};
use std::sync::Arc;

/// Entries up to this size, about 150 namespace mutations, are applied inline. A switch of threads would
/// lower throughput.
const AT_ONCE_BYTES: usize = 16 << 10;

/// Decodes an entry's commands, unless it is large, and estimates whether it may take more than a few
/// milliseconds to apply.
fn estimate_cost(entry: &Entry) -> (Option<Decoded>, bool) {
    let EntryPayload::Normal(Payload(bytes)) = &entry.payload else { return (None, false) };
    if bytes.len() > AT_ONCE_BYTES {
        return (None, true);
    }
    // One that cannot be decoded is refused when it is applied.
    let batch = Decoded::of(bytes.clone()).ok();
    let is_long = batch.as_ref().is_some_and(Decoded::is_expensive);
    (batch, is_long)
}

/// The state machine.
pub struct StateMachine(pub Arc<ReplicaState>);

impl StateMachine {
    /// Records an error that stops this master.
    fn fail(&self, error: StorageIOError) -> StorageError {
        self.0.machine_failure.get_or_init(|| error.to_string());
        self.0.store.mark_for_rebuild();
        error.into()
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Floor;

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
            let began = self.0.env.clock.boot();
            // Queries should not have to wait for an expensive entry.
            let (batch, is_long) = estimate_cost(&entry);
            let applied = if is_long || self.0.cold_reads.are_likely() || self.0.store.needs_backpressure() {
                let shared = Arc::clone(&self.0);
                self.0.env.blocking(move || shared.apply_entry(entry, batch)).await
            } else {
                self.0.apply_entry(entry, batch)
            };
            *self.0.apply_time.lock() += self.0.env.clock.boot().saturating_sub(began);

            match applied {
                Ok(answer) => answers.push(answer),
                Err(error) => return Err(self.fail(StorageIOError::apply(log_id, AnyError::new(&error)))),
            }

            // Let the queries that arrived meanwhile run.
            tokio::task::yield_now().await;
        }

        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Floor {
        Floor(self.0.retention.lock().floor())
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<CheckpointData>, StorageError> {
        Ok(Box::new(CheckpointData::empty()))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: Box<CheckpointData>,
    ) -> Result<(), StorageError> {
        let shared = Arc::clone(&self.0);
        let installed = self.0.env.blocking(move || shared.install(&data)).await;
        installed.map_err(|error| {
            self.fail(StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(&error)))
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let floor = self.0.retention.lock().floor();
        Ok(floor.is_some().then(|| Floor(floor).snapshot()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpointer::{CheckpointBuilder, LONGEST_PAUSE};
    use crate::state;
    use crate::storage::SimStore;
    use crate::storage::Storage;
    use crate::tests::open_directory;
    use dfs_env::Env;
    use dfs_proto::v1;
    use dfs_proto::v1::{command, mutation};
    use openraft::CommittedLeaderId;
    use prost::Message;
    use std::path::Path;
    use std::sync::atomic::AtomicU32;
    use std::sync::atomic::Ordering;
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;
    use std::time::SystemTime;

    fn in_memory(env: Env, dir: &Path) -> Arc<ReplicaState> {
        let opened = open_directory(dir, Storage::Sim(SimStore::new())).unwrap();
        let cluster = "c".to_owned();
        let store = opened.store;
        let snapshots = opened.snapshots;
        Arc::new(
            ReplicaState::new(env, cluster, store, snapshots, opened.joining, opened.disk_reserve, u64::MAX)
                .unwrap(),
        )
    }

    fn entry(index: u64, payload: EntryPayload<TypeConfig>) -> Entry {
        Entry { log_id: LogId::new(CommittedLeaderId::new(1, 1), index), payload }
    }

    /// A clock that advances by one step on each read.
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

    /// How many milliseconds a checkpoint of one piece pauses if the piece takes `piece_ms`.
    async fn pause_ms(piece_ms: u64, with_a_change: bool) -> u128 {
        let mut env = Env::real();
        env.clock = Arc::new(Stepping { step: Duration::from_millis(piece_ms), steps: AtomicU32::new(0) });
        let home = tempfile::tempdir().unwrap();
        let shared = in_memory(env, home.path());
        shared.apply_entry(entry(0, EntryPayload::Blank), None).unwrap();
        let builder = CheckpointBuilder::begin(&shared, false).unwrap().unwrap();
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
        let home = tempfile::tempdir().unwrap();
        let shared = in_memory(Env::real(), home.path());
        let truncate = v1::SetAttr { ino: 1, size: Some(0), ..v1::SetAttr::default() };
        let body = command::Body::Mutation(v1::Mutation { op: Some(mutation::Op::SetAttr(truncate)) });
        let command = v1::Command { body: Some(body), ..v1::Command::default() };
        let batch = v1::Batch { version: state::BATCH_VERSION, commands: vec![command] };
        let entry = entry(0, EntryPayload::Normal(Payload(batch.encode_to_vec().into())));

        // Nothing can be applied until this thread is released.
        let (holds, is_held) = mpsc::channel();
        let (go_on, resumed) = mpsc::channel::<()>();
        let holder = Arc::clone(&shared);
        let holder = thread::spawn(move || {
            let _held = holder.applied.lock();
            holds.send(()).unwrap();
            resumed.recv_timeout(Duration::from_secs(10)).is_ok()
        });
        is_held.recv().unwrap();
        let applying = tokio::spawn(async move { StateMachine(shared).apply([entry]).await });
        tokio::task::yield_now().await;
        // If the runtime was blocked until now, the receiver is gone.
        let _ = go_on.send(());
        assert!(holder.join().unwrap(), "the runtime stood still");
        assert_eq!(applying.await.unwrap().unwrap().len(), 1);
    }
}
