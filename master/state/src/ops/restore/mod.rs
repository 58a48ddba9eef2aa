//! The masters' part of a restore, which is otherwise a sequence of ordinary operations.

pub mod identity_roots;
pub(crate) mod kept_settings;
pub mod losses;
pub(crate) mod places;
pub mod room;
