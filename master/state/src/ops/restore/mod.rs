//! The masters' part of a restore, which is otherwise a sequence of ordinary operations.

pub mod identity_roots;
pub mod losses;
pub mod room;
