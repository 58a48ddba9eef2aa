//! async_meta

pub(crate) mod deferred_errors;
pub(crate) mod idle_leases;
pub(crate) mod inode_numbers;
pub(crate) mod ordered_queue;
pub(crate) mod tracker;
pub(crate) mod xattrs;
