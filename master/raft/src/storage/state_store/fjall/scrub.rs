//! Scrubbing: verifies one table at a time.
//!
//! Nothing else reads a follower's cold rows. Their damage would show only when another master needs them.
//!
//! A master that finds damage stops at the next change, and its next start verifies all files. If they are
//! intact, it continues. Otherwise it fetches the state from its peers; a single master refuses to start, and
//! deletes nothing.

use super::generation::Generation;
use super::tree;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

pub struct Scrubber {
    last_run: Instant,
}

impl Scrubber {
    pub fn new() -> Self {
        Self { last_run: Instant::now() }
    }

    pub fn run_if_due(&mut self, generation: &Generation) {
        let interval = generation.shared.limits.scrub_interval;
        if self.last_run.elapsed() < interval {
            return;
        }
        self.last_run = Instant::now();

        // The wall clock picks the table, so that a restart does not begin the pass again.
        let turn = UNIX_EPOCH.elapsed().unwrap_or_default().div_duration_f64(interval) as usize;
        let tables = Arc::clone(&generation.layers().tables);
        let table = turn.checked_rem(tables.iter().count()).and_then(|index| tables.iter().nth(index));
        if let Some(Err(error)) = table.map(tree::verify_table) {
            generation.note_read_error(&error);
        }
    }
}
