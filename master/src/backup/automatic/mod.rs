//! Automatic backups: the leader stores the metadata on chunk daemons, on a schedule.
//!
//! ```text
//!  Begin ──▶ incomplete ──upload, read back, manifests──▶ Update ──▶ complete ──Forget──▶ files are swept
//! ```
//!
//! `plan.rs` decides, on what `status.rs` reads. `run.rs` has the job, which uses `upload.rs` and `sweep.rs`.
//! `discovery.rs` finds a backup when all masters are lost. All of them reach the daemons through `store.rs`.

pub mod discovery;
mod plan;
pub(crate) mod run;
pub(crate) mod status;
pub(super) mod store;
mod sweep;
mod upload;
