//! Namespace invariants: link counts match the directory entries, every directory is reachable from the root,
//! and attributes and usage add up.

mod guests;
mod inodes;
mod ledgers;
pub mod names;
mod parent_index;
mod reachability;
pub mod usage;
pub mod xattrs;

use super::{Found, Violations};

pub fn check_names(found: &mut Found, violations: &mut Violations) {
    names::check_directories(found, violations);
    names::check_targets(found, violations);
    parent_index::check(found, violations);
}

pub fn check_inodes(found: &mut Found, violations: &mut Violations) {
    inodes::check(&found.tables, violations);
    reachability::check(found, violations);
    xattrs::check(&found.tables, violations);
}
