//! Garbage collection: drops sealed chunks that no file uses and deletes their replicas.
//!
//! An unused chunk is kept for a grace period of one session TTL, so that a client that fetched its slices
//! earlier can still read them. It is also kept for `keep_deleted`, and while a backup holds it
//! (`state::retention`). A chunk that is kept for a backup is repaired and moved off drained daemons like any
//! other (`is_needed` in `chunks/replicas.rs`).
//!
//! The drop is committed before any replica is deleted. While space is about to be freed, a client that finds
//! the cluster full is asked to wait.

mod plan;
mod run;

pub(crate) use run::{GarbageCollector, survey};
