//! Automatic backups: the leader stores the metadata on chunk daemons, on a schedule.
//!
//! ```text
//!  Begin ──▶ incomplete ──upload, read back, manifests──▶ Update ──▶ complete ──Forget──▶ files are swept
//! ```
//!
//! `plan.rs` and `give_way.rs` decide, on what `status.rs` and `pressure.rs` read.
//! `run.rs` has the jobs, which use `upload.rs` and `sweep.rs`.
//! `discovery.rs` finds a backup when all masters are lost. All of them reach the daemons through `store.rs`.

pub mod discovery;
mod give_way;
mod plan;
pub(crate) mod pressure;
pub(crate) mod run;
pub(crate) mod status;
pub(super) mod store;
mod sweep;
mod upload;
