//! One operation at a time for each volume, snapshot or path.

use crate::error::{Result, refuse};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(5);

pub type Turn = tokio::sync::OwnedMutexGuard<()>;

#[derive(Default)]
pub struct Busy(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Busy {
    fn queue(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.0.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);

        let queue = queues.get(key).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(key.to_owned(), Arc::downgrade(&queue));
        queue
    }

    pub fn try_take(&self, key: &str) -> Option<Turn> {
        self.queue(key).try_lock_owned().ok()
    }

    pub async fn wait(&self, key: &str) -> Result<Turn> {
        let Ok(turn) = tokio::time::timeout(WAIT, self.queue(key).lock_owned()).await else {
            refuse!(Aborted, "an earlier operation on {key} is still in progress")
        };
        Ok(turn)
    }
}
