//! Re-encryption: a rewrite in which the data passes through the leader, because chunk daemons have no keys.
//! It retires data keys and defragments encrypted files.
//!
//! Reservation, placement and failure handling are those of any rewrite (`rewrite.rs`).
//!
//! A new data key has the open chunks of earlier keys sealed, and clients resend their uncommitted data to
//! new chunks. No lease is recalled. A daemon that is unreachable while encryption is enabled misses that
//! fence. A client may still send it plain data, which is never committed and is deleted with its chunk.

mod connection;
mod plan;
mod reader;
mod run;
mod writer;

pub(super) use connection::token;
pub use run::{Reencryptor, is_authentic};
