//! Backup and disaster recovery.
//!
//! The leader streams a backup (`stream.rs`, `file.rs`) and retains its chunks (`chunk_holds/`). The
//! subcommands of `dfs-master` (`commands.rs`) fetch a backup, restore one (`restore.rs`), or recover from
//! the loss of a quorum (`quorum_recovery.rs`). The leader also stores backups on the chunk daemons
//! (`automatic/`), rehearses a restore on request (`verify/`), and migrates a cluster of an old feature level
//! after a backup (`migration.rs`).

pub mod automatic;
pub(crate) mod chunk_holds;
pub mod commands;
mod draft;
mod export;
mod file;
mod in_bucket;
mod inventory;
pub(crate) mod migration;
mod quorum_recovery;
mod restore;
mod source;
pub(crate) mod state;
pub(crate) mod stream;
pub(crate) mod tier_upkeep;
pub(crate) mod verify;
