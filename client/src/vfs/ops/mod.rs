//! File system operations of `Client`, one file for each family of system calls.

pub(super) mod attr;
pub(super) mod dir;
pub(super) mod file;
pub(super) mod history;
pub(super) mod journals;
pub(super) mod locks;
pub(super) mod lost_locks;
mod mirrors;
pub(super) mod namespace;
mod quotas;
pub(super) mod ranges;
pub(super) mod resolve;
pub(super) mod statfs;
mod tree;
pub(super) mod xattr;
