//! Builds the parent index in the background, once a confined identity needs it.

use super::AccessControl;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use dfs_proto::v1::{self, system};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The pause between two pages, and between two checks for work.
const PAUSE: Duration = Duration::from_millis(10);
const IDLE: Duration = Duration::from_secs(1);

const INDEXED: Total = Total("indexed_pages");

impl AccessControl {
    /// None: the index has not been started.
    fn is_index_complete(&self) -> Option<bool> {
        Some(self.master.cluster().ok()?.parent_index?.complete)
    }

    async fn extend_index(&self) -> Result<(), Status> {
        self.propose(system::Op::IndexParents(v1::IndexParents {})).await
    }

    /// Starts the index if necessary, and fails until it is complete.
    pub(super) async fn need_parent_index(&self) -> Result<(), Status> {
        if self.is_index_complete().is_none() {
            self.extend_index().await?;
        }
        if self.is_index_complete() == Some(true) {
            return Ok(());
        }
        Err(Status::unavailable(
            "the masters are indexing all names for the first confined identity: repeat the command later",
        ))
    }
}

/// The job that completes a started index.
pub struct ParentIndexer(pub Arc<AccessControl>);

impl BackgroundJob for ParentIndexer {
    fn name(&self) -> &'static str {
        "parent-index"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(INDEXED)
    }

    async fn run(self) {
        let Self(access) = self;
        loop {
            let mut pause = IDLE;
            if access.is_index_complete() == Some(false) {
                match access.extend_index().await {
                    Ok(()) => {
                        INDEXED.add(1);
                        pause = PAUSE;
                    }
                    Err(status) => record_error("indexing names", status.message()),
                }
            }
            tokio::time::sleep(pause).await;
        }
    }
}
