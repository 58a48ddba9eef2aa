//! The output of `--json`.
//!
//! These types are a public interface: add keys, but never remove, rename or retype one. Their doc comments
//! are the text of docs/reference/json.md. A field that is `None` is `null`, unless it is marked as skipped.

mod access;
mod backups;
pub mod catalog;
mod cluster;
mod disks;
mod files;
mod history;
mod machine;
mod mirrors;
mod monitor;
mod storage;
mod values;

pub use access::*;
pub use backups::*;
pub use cluster::*;
pub use disks::*;
pub use files::*;
pub use history::*;
pub use machine::*;
pub use mirrors::*;
pub use monitor::*;
pub use storage::*;
pub use values::*;
