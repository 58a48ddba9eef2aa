//! Key management for encryption at rest (`docs/design/security.md`).
//!
//! ```text
//!   file or command ──▶ wrapping key ──▶ data keys, wrapped in the keyring row ──▶ file data
//!   (source.rs)         (wrapping.rs)    (store.rs)
//!                            └─────────▶ backups (backup.rs)
//! ```

pub(crate) mod backup;
mod source;
mod store;
#[cfg(test)]
mod tests;
mod wrapping;

pub use source::{EncryptionConfig, KeyError, KeySource};
pub(crate) use store::KeyStore;
pub(crate) use wrapping::{Fingerprint, WrappingKey, random_key};
