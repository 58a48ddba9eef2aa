//! One operation at a time for each volume, snapshot or path.

use crate::error::{Result, refuse};
use dfs_client::named_locks::NamedLocks;
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(5);

pub type Turn = tokio::sync::OwnedMutexGuard<()>;

#[derive(Default)]
pub struct Busy(NamedLocks);

impl Busy {
    pub fn try_take(&self, key: &str) -> Option<Turn> {
        self.0.queue(key).try_lock_owned().ok()
    }

    pub async fn wait(&self, key: &str) -> Result<Turn> {
        let Ok(turn) = tokio::time::timeout(WAIT, self.0.queue(key).lock_owned()).await else {
            refuse!(Aborted, "an earlier operation on {key} is still in progress")
        };
        Ok(turn)
    }
}
