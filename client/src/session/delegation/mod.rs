//! session/delegation

pub(super) mod locks;
pub(super) mod opens;
