//! The audit log's retention, by age and by size.

mod plan;
mod run;

pub use run::Retention;
