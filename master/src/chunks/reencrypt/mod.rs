//! Re-encryption: a rewrite in which the data passes through the leader, because chunk daemons have no keys.
//! It retires data keys and defragments encrypted files.
//!
//! Reservation, placement and failure handling are those of any rewrite (`rewrite.rs`).

mod connection;
mod plan;
mod reader;
mod run;
mod writer;

pub(super) use connection::token;
pub use run::{Reencryptor, is_authentic};
