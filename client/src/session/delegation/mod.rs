//! Delegations: opens and locks that the client handles locally while it holds a lease on the file.

pub(super) mod locks;
pub(super) mod opens;
mod registration;
