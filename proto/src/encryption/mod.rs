//! Encryption at rest: the format of file data in encrypted chunks (docs/FORMATS.md).
//!
//! ```text
//!   envelope   |------- unit -------|------- unit -------|-- unit --|     only the last unit may be short
//!   unit       ciphertext (up to 16 KiB) | tag (16) | key id (4) | nonce (12)
//! ```
//!
//! `envelope.rs` maps slices to stored bytes, `units.rs` is the codec, and `cipher.rs` wraps the
//! cryptographic library.

mod cipher;
mod envelope;
#[cfg(test)]
mod tests;
mod units;

pub use cipher::{Cipher, KEY_LEN, TAG_LEN, derive};
pub use envelope::{plain_len, stored_len};

/// The name of the feature, in messages and in the cluster's client requirements.
pub const FEATURE: &str = "encryption at rest";
/// The plaintext bytes of a full unit.
pub const UNIT: u64 = 16 << 10;
/// The bytes that a unit stores besides its ciphertext.
pub const OVERHEAD: u64 = 32;
/// The most plaintext in one record. A full run of 1 MiB would not fit with its overhead, and becomes two
/// equal records.
pub const RECORD_PLAINTEXT: u64 = crate::limits::RECORD_MAX as u64 / 2;
