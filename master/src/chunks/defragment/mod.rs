//! Defragmentation: rewrites the many small slices of a file as a few long ones.

mod finder;
mod movable;
pub mod plan;
mod run;

pub(crate) use run::Defragmenter;

use dfs_proto::{InodeNo, v1};
use dfs_telemetry::Counter;
use parking_lot::{Mutex, MutexGuard};
use std::time::Duration;

/// The defragmentation job's state. Queries add the files whose layout looks fragmented.
#[derive(Default)]
pub(crate) struct FragmentedFiles {
    /// A leaf lock.
    queue: Mutex<plan::Fragmented>,
    merged_slices: Counter,
}

impl FragmentedFiles {
    fn queue(&self) -> MutexGuard<'_, plan::Fragmented> {
        self.queue.lock()
    }

    /// Examines a layout that is sent to a client. `now` gives the time since boot.
    pub fn note_layout(&self, layout: &v1::Layout, now: impl FnOnce() -> Duration) {
        if let Some(attr) = layout.attr.filter(|_| plan::looks_fragmented(&layout.slices)) {
            let now = now();
            self.queue().note(InodeNo(attr.ino), attr.version, now);
        }
    }

    /// Since the election.
    pub fn merged_slices(&self) -> u64 {
        self.merged_slices.get()
    }
}
