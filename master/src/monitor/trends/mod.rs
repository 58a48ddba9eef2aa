//! Trends: the cluster's load and space over the last day, for the console's charts.
//!
//! They are not in the replicated state, so an idle cluster's log does not grow. The leader measures, the
//! masters copy each other's samples, and each keeps them in a file (`rpc/status/trends.rs`).
//!
//! The followers copy the samples every 5 s, and each master saves them every five minutes and when it stops.
//! A crash thus loses a few seconds, or up to five minutes if all masters crash. Backups do not have the
//! samples.

pub mod file;
mod meter;
mod series;

pub use meter::RequestMeter;
pub use series::Trends;
