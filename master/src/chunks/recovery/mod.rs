//! Space recovery: chooses the chunks to compact while chunk daemons are nearly full.
//!
//! The job only marks them as *urgent*. The compaction and conversion jobs rewrite them at once, even if they
//! are more than half live, and may use the daemons' headroom. Garbage collection then drops them early.

pub(crate) mod plan;
mod run;

pub(crate) use run::SpaceRecovery;
