//! Namespace operations: create, remove, rename, attributes and orphans.

pub mod adoption;
pub(crate) mod attr;
pub(crate) mod create;
pub(crate) mod orphan;
pub(crate) mod remove;
pub(crate) mod rename;
pub mod storage_policy;
pub mod trash;
pub(crate) mod trash_listing;
pub(crate) mod xattr;
pub(crate) mod xattr_list;
