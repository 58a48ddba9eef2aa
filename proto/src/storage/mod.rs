//! Storage forms: erasure coding, cloud tiers and classes (`docs/design/chunks.md`).

pub mod backups;
mod class;
mod dead_bytes;
mod form;
pub mod locator;
mod replica;
mod space;
mod tier;

pub use class::{InvalidClass, StorageClass};
pub use form::{ALIGNMENT, CODES, FRAGMENTS_MAX, add_usage};
pub use tier::{BACKUPS_KEPT_MAX, TIERS_MAX, check_tier_name};

/// The file that asks a chunk daemon to use a data directory. It may have a line with the disk's class. The
/// daemon removes it, or appends why it cannot.
pub const NEW_DISK: &str = "NEW-DISK";

/// The feature's name in messages.
pub const FEATURE: &str = "erasure coding or a cloud tier";
