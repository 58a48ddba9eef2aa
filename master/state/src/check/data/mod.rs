//! Data invariants: slices lie in extents, extents lie in committed bytes of chunks, references match both
//! ways, and live bytes add up.

mod chunks;
mod encryption;
mod extents;
mod forms;
pub mod slices;

use super::{Found, Violations};

pub fn check_slices(found: &mut Found, violations: &mut Violations) {
    slices::check(found, violations);
    extents::check(found, violations);
}

pub fn check_chunks(found: &mut Found, violations: &mut Violations) {
    chunks::check(found, violations);
    encryption::check_keys(found, violations);
    forms::check(found, violations);
}
