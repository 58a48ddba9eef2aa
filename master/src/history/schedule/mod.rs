//! Snapshot schedules: hourly, daily and weekly snapshots, and their retention.

mod plan;
mod run;

pub use run::{Scheduler, change_tree};
