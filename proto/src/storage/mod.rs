//! Storage forms: erasure coding and cloud tiers (docs/design/forms.md).

pub mod backups;
mod form;
pub mod locator;
mod tier;

pub use form::{ALIGNMENT, CODES, FRAGMENTS_MAX, add_usage};
pub use tier::{BACKUPS_KEPT_MAX, TIERS_MAX, check_tier_name};

/// The feature's name in messages.
pub const FEATURE: &str = "erasure coding or a cloud tier";
/// Begins an error in a tier's status that concerns only its file data, and not its backups.
pub const DATA_PROBLEM: &str = "file data: ";
/// The delay in a storage report while conversions advance, however slowly.
pub const TRANSFERRING: &str = "data is moving from or to a bucket";
