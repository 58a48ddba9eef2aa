//! Trends: the cluster's load and space over the last day, for the console's charts.
//!
//! They are not in the replicated state, so an idle cluster's log does not grow. The leader measures, the
//! masters copy each other's samples, and each keeps them in a file (`rpc/status/trends.rs`).

pub mod file;
mod meter;
mod series;

pub use meter::RequestMeter;
pub use series::Trends;
