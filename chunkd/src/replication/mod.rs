//! Data transfer between chunk daemons: forwarding of appends, re-replication, rewrites for compaction, and
//! conversion to another form.

mod convert;
pub mod copy;
pub mod forward;
mod rebuild;
pub mod rewrite;
