//! Makes a target tree equal to a source tree.
//!
//! The two trees are the only state, so a run continues wherever an earlier one was stopped. For that, an
//! inode is built under a private temporary name, and is renamed only once its data and attributes are
//! complete. Directories are read in batches, and names are looked up on the other side, so no listing is
//! held in full.

mod data;
mod directory;
mod entry;
mod link_table;
mod links;
mod removal;
mod roots;
mod settle;
mod state;
mod survey;

pub use roots::run;
pub use state::below;
