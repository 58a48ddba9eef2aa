//! The state machine as openraft's suite expects it: with a checkpoint, not the log's floor, as its snapshot.

use super::storage_suite::storage_error;
use crate::checkpointer::write_checkpoint;
use crate::state_machine::StateMachine;
use crate::storage::checkpoint::{CheckpointData, Kept};
use crate::storage::raft_meta::{LogId, SnapshotMeta, StoredMembership};
use crate::types::{Answers, Entry, StorageError, TypeConfig};
use openraft::storage::RaftStateMachine;
use openraft::{OptionalSend, RaftSnapshotBuilder, Snapshot};
use std::sync::Arc;

pub struct WithCheckpoints(pub StateMachine);

fn snapshot((meta, data): Kept) -> Snapshot<TypeConfig> {
    Snapshot { meta, snapshot: Box::new(data) }
}

impl RaftSnapshotBuilder<TypeConfig> for WithCheckpoints {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let kept = write_checkpoint(&self.0.0, false).await.map_err(storage_error)?;
        Ok(snapshot(kept.unwrap()))
    }
}

impl RaftStateMachine<TypeConfig> for WithCheckpoints {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        self.0.applied_state().await
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Answers>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.0.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        Self(StateMachine(Arc::clone(&self.0.0)))
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<CheckpointData>, StorageError> {
        self.0.begin_receiving_snapshot().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: Box<CheckpointData>,
    ) -> Result<(), StorageError> {
        self.0.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        Ok(self.0.0.newest().map_err(storage_error)?.map(snapshot))
    }
}
