//! session/async_meta

pub(super) mod replay;
pub(super) mod submit;
