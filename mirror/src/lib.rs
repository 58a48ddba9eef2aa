//! Mirrors: keeps a directory equal to snapshots of one in another cluster (I24).
//!
//! A mirror is a client of both clusters, and all its state is in the target cluster.
//! `docs/design/history.md` has the design.
//!
//! ```text
//!   source   snapshot 1 ──── change list ────▶ snapshot 2          release 1
//!                                 │                                    ▲
//!   target   snapshot 1 ───────▶ tree ───────▶ snapshot 2 ──▶ save ────┘
//! ```
//!
//! A mirror compares snapshots, because a log would have to be kept for as long as the link may be down. It
//! finds the target's inodes by their paths in the last common snapshot, which serves both directions and
//! rollbacks without a table of inodes.

mod apply;
mod claim;
mod error;
mod fetch;
mod link;
mod meter;
mod missing;
mod pass;
mod plan;
mod promote;
mod run;
mod settings;
mod site;
mod stranded;
mod verify;

pub use error::{Error, Refusal, Result};
pub use link::Link;
pub use missing::MissingFile;
pub use pass::PassReport;
pub use promote::{Choice, Promoted, promote};
pub use run::{Mirror, Options, check_source, record_error};
pub use settings::Applied;
pub use site::{Site, source_config, target_config};
pub use stranded::{Basis, Kept, Stranded, stranded};
pub use verify::{Verified, verify};
