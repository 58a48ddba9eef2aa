//! Dead bytes inside extents: finds the parts of an extent that slices still use, and counts the rest.
//!
//! An extent may have any number of users, so a commit cannot know which bytes it has killed, and exact
//! reference counts would burden every overwrite and clone. An extent is split only when it moves, because
//! clients cache plaintext by slice offset. Punching holes would change sealed chunks, and destroy data that
//! backups hold.

pub mod plan;
mod run;

pub(crate) use run::{CutChunks, DeadByteCounter, counts_dead_bytes, seal_if_safe, used_parts};
