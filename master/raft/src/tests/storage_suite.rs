//! openraft's storage suite.

use super::open_directory;
use super::suite_adapter::WithCheckpoints;
use crate::log::LogStore;
use crate::replica::ReplicaState;
use crate::state_machine::StateMachine;
use crate::storage::Storage;
use crate::types::{StorageError, StorageIOError, TypeConfig};
use dfs_env::Env;
use openraft::AnyError;
use openraft::testing::{StoreBuilder, Suite};
use parking_lot::Mutex;
use std::sync::Arc;

struct Builder {
    /// openraft's suite drops its guard before the log's handles; directories live until the test ends.
    dirs: Mutex<Vec<tempfile::TempDir>>,
}

pub fn storage_error(error: impl std::fmt::Display) -> StorageError {
    StorageIOError::read(AnyError::error(error)).into()
}

impl StoreBuilder<TypeConfig, LogStore, WithCheckpoints> for Builder {
    async fn build(&self) -> Result<((), LogStore, WithCheckpoints), StorageError> {
        let dir = tempfile::tempdir().map_err(storage_error)?;
        let opened = open_directory(dir.path(), Storage::Disk).map_err(storage_error)?;
        self.dirs.lock().push(dir);

        let shared = ReplicaState::new(
            Env::real(),
            "c".to_owned(),
            opened.store,
            opened.snapshots,
            opened.joining,
            opened.disk_reserve,
            u64::MAX,
        )
        .map_err(storage_error)?;
        Ok(((), opened.log, WithCheckpoints(StateMachine(Arc::new(shared)))))
    }
}

/// All of openraft's suite except two tests, which append an entry twice and leave a gap. The log
/// refuses both, and Raft does neither.
#[test]
fn openrafts_suite_passes_on_disk() {
    type Disk = Suite<TypeConfig, LogStore, WithCheckpoints, Builder, ()>;

    let builder = Builder { dirs: Mutex::default() };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    macro_rules! run {
        ($($name:ident)*) => {$(
            runtime.block_on(async {
                let ((), log, machine) = builder.build().await.unwrap();
                if let Err(error) = Disk::$name(log, machine).await {
                    panic!("{}: {error}", stringify!($name));
                }
            });
        )*};
    }

    run!(last_membership_in_log_initial last_membership_in_log get_membership_initial
        get_membership_from_log_and_empty_sm get_membership_from_empty_log_and_sm
        get_membership_from_log_le_sm_last_applied get_membership_from_log_gt_sm_last_applied_1
        get_membership_from_log_gt_sm_last_applied_2 get_initial_state_without_init get_initial_state_with_state
        get_initial_state_last_log_gt_sm get_initial_state_last_log_lt_sm get_initial_state_log_ids
        get_initial_state_re_apply_committed save_vote get_log_entries limited_get_log_entries try_get_log_entry
        initial_logs get_log_state get_log_id last_id_in_log last_applied_state purge_logs_upto_0 purge_logs_upto_5
        purge_logs_upto_20 delete_logs_since_11 delete_logs_since_0 append_to_log snapshot_meta apply_single
        apply_multiple);
    runtime.block_on(Disk::transfer_snapshot(&builder)).unwrap();
}
