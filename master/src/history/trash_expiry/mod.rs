//! Trash expiry: purges entries after their retention, or earlier if the entry limit requires it.

mod plan;
mod run;

pub use run::TrashExpiry;
