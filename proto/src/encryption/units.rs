//! The codec of encrypted units.
//!
//! Each chunk has its own derived key, and a unit's nonce contains its offset. Chunks are append-only, a
//! retry goes to another chunk, and chunk ids are never reused, so no nonce repeats. The salt keeps that true
//! if a master that was rolled back issues an id again.

use super::{Cipher, KEY_LEN, OVERHEAD, UNIT, stored_len};
use crate::v1::{DataKey, Envelope, ErrorCode};
use crate::{FsError, FsResult};
use std::fmt;

const STORED_UNIT: usize = (UNIT + OVERHEAD) as usize;

fn nonce(salt: [u8; 8], offset: u32) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&salt);
    nonce[8..].copy_from_slice(&offset.to_le_bytes());
    nonce
}

impl DataKey {
    /// Whether the leader has added the secret.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.secret.len() == KEY_LEN
    }

    fn cipher(&self, chunk: u64) -> Cipher {
        Cipher::new(&self.secret, "dfs chunk 1", &chunk.to_le_bytes())
    }

    /// Encrypts plaintext for this offset of a chunk, and appends the units to `out`.
    ///
    /// # Panics
    /// Without the secret, or beyond the maximum chunk size.
    pub fn encrypt(&self, chunk: u64, offset: u64, plaintext: &[u8], out: &mut Vec<u8>) {
        assert!(self.has_secret(), "data key {} has no secret", self.id);
        let cipher = self.cipher(chunk);
        let id = self.id.to_le_bytes();
        for (unit, offset) in plaintext.chunks(UNIT as usize).zip((offset..).step_by(STORED_UNIT)) {
            let nonce =
                nonce(self.salt.to_le_bytes(), u32::try_from(offset).expect("a chunk has at most 4 GiB"));
            cipher.encrypt(nonce, &id, unit, out);
            out.extend_from_slice(&id);
            out.extend_from_slice(&nonce);
        }
    }

    /// Authenticates and decrypts the stored bytes of an envelope.
    ///
    /// # Errors
    /// `ERROR_CORRUPT`: a unit was changed, or belongs to another place. `ERROR_IO`: the secret is missing.
    pub fn decrypt(&self, envelope: &Envelope, stored: &[u8]) -> FsResult<Vec<u8>> {
        if !self.has_secret() {
            return Err(FsError::new(
                ErrorCode::ErrorIo,
                "the master sent no data key for an encrypted chunk",
            ));
        }

        let corrupt = |skipped: u64| {
            let text = format!(
                "the encrypted data at offset {} fails authentication",
                envelope.start.saturating_add(skipped)
            );
            FsError::new(ErrorCode::ErrorCorrupt, text)
        };

        if stored.len() as u64 != stored_len(envelope.length) {
            return Err(corrupt(0));
        }

        let cipher = self.cipher(envelope.origin_chunk);
        let mut plaintext = Vec::with_capacity(envelope.length as usize);
        for (unit, skipped) in stored.chunks(STORED_UNIT).zip((0..).step_by(STORED_UNIT)) {
            let origin = envelope.origin_offset.saturating_add(skipped);
            decrypt_unit(&cipher, origin, unit, &mut plaintext).ok_or_else(|| corrupt(skipped))?;
        }
        Ok(plaintext)
    }
}

fn decrypt_unit(cipher: &Cipher, origin: u64, unit: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (unit, stored_nonce) = unit.split_last_chunk::<12>()?;
    let (unit, id) = unit.split_last_chunk::<4>()?;
    // The offset comes from the metadata, so an authentic unit from another place fails.
    if *stored_nonce != nonce(*stored_nonce.first_chunk()?, u32::try_from(origin).ok()?) {
        return None;
    }
    cipher.decrypt(*stored_nonce, id, unit, out)
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKey({})", self.id)
    }
}
