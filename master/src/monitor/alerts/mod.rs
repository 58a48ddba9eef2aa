//! Intrusion alerts, and the snapshots that they take.

mod areas;
mod plan;
mod run;
mod survey;

pub use run::{AlertKeeper, IntrusionDetection};
