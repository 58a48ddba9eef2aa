//! Intrusion alerts, and the snapshots that they take.

mod plan;
mod run;

pub use run::{AlertKeeper, IntrusionDetection};
