//! Automatic backups: the leader stores the metadata on chunk daemons, on a schedule.
//!
//! ```text
//!  Begin ──▶ incomplete ──upload, read back, manifests──▶ Update ──▶ complete ──Forget──▶ files are swept
//! ```
//!
//! `plan.rs` decides, on what `status.rs` reads. `run.rs` has the job, which uses `upload.rs` and `sweep.rs`.
//! `discovery.rs` finds a backup when all masters are lost. All of them reach the daemons through `store.rs`.
//!
//! A backup is useless without the daemons' chunks, so keeping it on them adds no dependency. It is a plain
//! file and no chunk, because only the lost metadata says where a chunk is, and each backup would hold its
//! predecessors. A lost copy is not repaired: a new backup needs no further protocol.

pub mod discovery;
mod plan;
pub(crate) mod run;
pub(crate) mod status;
pub(super) mod store;
mod sweep;
mod upload;
