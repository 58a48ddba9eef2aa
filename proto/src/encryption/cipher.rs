//! Authenticated encryption (AES-256-GCM) under keys that are derived for one purpose each (HMAC-SHA-256).

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;

/// The length of every key.
pub const KEY_LEN: usize = 32;
/// The length of an authentication tag.
pub const TAG_LEN: usize = 16;

/// Derives an independent key from a secret.
#[must_use]
pub fn derive(secret: &[u8], purpose: &str, context: &[u8]) -> [u8; KEY_LEN] {
    let message = [purpose.as_bytes(), &[0], context].concat();
    let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &message);
    mac.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// AES-256-GCM under one derived key.
pub struct Cipher(LessSafeKey);

impl Cipher {
    /// The cipher for the key that [`derive()`] gives.
    #[must_use]
    pub fn new(secret: &[u8], purpose: &str, context: &[u8]) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, &derive(secret, purpose, context));
        Self(LessSafeKey::new(key.expect("the key has 32 bytes")))
    }

    /// Appends the ciphertext and its tag to `out`. A nonce must never be used for two different inputs.
    pub fn encrypt(&self, nonce: [u8; NONCE_LEN], associated: &[u8], plaintext: &[u8], out: &mut Vec<u8>) {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let start = out.len();
        out.resize(start + plaintext.len() + TAG_LEN, 0);
        let (ciphertext, tag) = out[start..].split_at_mut(plaintext.len());
        let done =
            self.0.seal_out_of_place_scatter(nonce, Aad::from(associated), plaintext, ciphertext, &[], tag);
        done.expect("the input is far below the length limit of GCM");
    }

    /// Appends the plaintext to `out`. None: the input is not authentic, and `out` is unchanged.
    #[must_use]
    pub fn decrypt(
        &self,
        nonce: [u8; NONCE_LEN],
        associated: &[u8],
        stored: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let (ciphertext, tag) = stored.split_last_chunk::<TAG_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let start = out.len();
        out.resize(start + ciphertext.len(), 0);
        let done =
            self.0.open_separate_gather(nonce, Aad::from(associated), ciphertext, tag, &mut out[start..]);
        done.map_err(|_| out.truncate(start)).ok()
    }
}
