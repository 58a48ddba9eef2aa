//! Operations: what each command does to the state, grouped by what it changes.

mod attr_rules;
pub mod automatic_backups;
pub(crate) mod chunks;
pub(crate) mod data;
pub mod dormancy;
pub(crate) mod edits;
pub(crate) mod history;
pub mod mirrors;
pub(crate) mod namespace;
pub mod object_lock;
pub(crate) mod restore;
pub(crate) mod session;
mod storage_report;
pub(crate) mod time;
pub(crate) mod tree;
pub(crate) mod tree_query;
