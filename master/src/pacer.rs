//! Makes a long job on a blocking thread yield to clients.

use crate::leader::context::MasterContext;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// After working this long, a job pauses as long if entries were applied meanwhile.
pub const TIME_SLICE: Duration = Duration::from_millis(10);

pub struct Pacer {
    master: Arc<MasterContext>,
    /// When the current slice began, and the applied index then.
    slice: Mutex<(Instant, u64)>,
}

impl Pacer {
    pub fn new(master: &Arc<MasterContext>) -> Self {
        let slice = Mutex::new((Instant::now(), master.node.status().applied));
        Self { master: Arc::clone(master), slice }
    }

    /// Call it often. It may block.
    pub fn pause_if_due(&self) {
        let (began, applied_before) = *self.slice.lock();
        if !self.master.env.threads || began.elapsed() < TIME_SLICE {
            return;
        }

        let applied = self.master.node.status().applied;
        if applied != applied_before {
            std::thread::sleep(TIME_SLICE);
        }
        *self.slice.lock() = (Instant::now(), applied);
    }
}
