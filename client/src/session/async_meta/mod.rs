//! Asynchronous metadata operations, session side: submission and replay. The bookkeeping is in the crate's
//! top-level `async_meta/`.

mod commits;
mod journal;
pub(super) mod replay;
mod resizes;
pub(super) mod submit;
