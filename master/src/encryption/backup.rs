//! The codec of encrypted backups: a checkpoint in authenticated segments (docs/FORMATS.md).
//!
//! ```text
//! header    "dfsENCB1"  fingerprint of the wrapping key (8)  salt (32)
//! segment   ciphertext of 64 KiB  tag (16)         only the last segment is shorter; it may be empty
//! ```

use super::{Fingerprint, WrappingKey};
use dfs_proto::encryption::{Cipher, KEY_LEN, TAG_LEN};
use std::io::{self, Read};

pub const MAGIC: &[u8; 8] = b"dfsENCB1";
const PURPOSE: &str = "dfs backup 1";
pub(super) const SEGMENT: usize = 64 << 10;

fn nonce(index: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&index.to_le_bytes());
    nonce
}

/// Encrypts a backup piece by piece.
pub struct Encoder {
    cipher: Cipher,
    index: u64,
    /// Empty once it has been returned.
    header: Vec<u8>,
    /// Plaintext that does not fill a segment yet.
    pending: Vec<u8>,
}

impl Encoder {
    /// `salt` must be random.
    pub fn new(key: &WrappingKey, salt: [u8; KEY_LEN]) -> Self {
        let header = [MAGIC.as_slice(), &key.fingerprint().0.to_be_bytes(), &salt].concat();
        Self { cipher: Cipher::new(&key.0, PURPOSE, &salt), index: 0, header, pending: Vec::new() }
    }

    /// Returns the next bytes of the file, possibly none. `last`: no plaintext follows.
    pub fn encode(&mut self, plaintext: &[u8], last: bool) -> Vec<u8> {
        let mut out = std::mem::take(&mut self.header);
        self.pending.extend_from_slice(plaintext);
        let (full, rest) = self.pending.as_chunks::<SEGMENT>();
        for segment in full.iter().map(<[u8; SEGMENT]>::as_slice).chain(last.then_some(rest)) {
            self.cipher.encrypt(nonce(self.index), &[], segment, &mut out);
            self.index += 1;
        }
        self.pending = rest.to_vec();
        out
    }
}

struct Decoder<R> {
    from: R,
    cipher: Cipher,
    index: u64,
    segment: io::Cursor<Vec<u8>>,
    ended: bool,
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.ended && self.segment.position() == self.segment.get_ref().len() as u64 {
            let mut stored = Vec::with_capacity(SEGMENT + TAG_LEN);
            let mut plaintext = Vec::new();
            self.from.by_ref().take((SEGMENT + TAG_LEN) as u64).read_to_end(&mut stored)?;
            self.cipher.decrypt(nonce(self.index), &[], &stored, &mut plaintext).ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    "it fails authentication: it is damaged or truncated",
                )
            })?;

            self.index += 1;
            self.ended = plaintext.len() < SEGMENT;
            self.segment = io::Cursor::new(plaintext);
        }

        self.segment.read(buffer)
    }
}

/// The plaintext of a backup, whether it is encrypted or not.
pub fn decode(
    mut from: impl Read + Send + 'static,
    keys: &[WrappingKey],
) -> io::Result<Box<dyn Read + Send>> {
    let mut magic = [0; 8];
    let mut fingerprint = [0; 8];
    let mut salt = [0; KEY_LEN];
    from.read_exact(&mut magic)?;
    if magic != *MAGIC {
        return Ok(Box::new(io::Cursor::new(magic).chain(from)));
    }

    from.read_exact(&mut fingerprint)?;
    from.read_exact(&mut salt)?;
    let needed = Fingerprint(u64::from_be_bytes(fingerprint));
    let Some(key) = keys.iter().find(|key| key.fingerprint() == needed) else {
        let text = format!(
            "it is encrypted with wrapping key {needed}: add that key to wrapping_key_file or \
             wrapping_key_command"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    };

    let cipher = Cipher::new(&key.0, PURPOSE, &salt);
    Ok(Box::new(Decoder { from, cipher, index: 0, segment: io::Cursor::default(), ended: false }))
}
