//! The encodings that save bytes between sites: of read replies, of the pages of a change list, and of lists
//! of settings.

use crate::limits::MESSAGE_MAX;
use crate::v1::{ChangePage, ErrorCode, ReadEncoding, ReadReply, SettingList, StoredSettings};
use crate::{FsError, FsResult};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use prost::Message;
use std::io;

/// The fastest regular level. It passes over incompressible data at memory speed.
const LEVEL: i32 = 1;
/// The most bytes of a list of settings before compression.
const SETTINGS_BYTES_MAX: usize = 64 << 20;

fn corrupt(cause: impl std::fmt::Display) -> FsError {
    FsError::new(ErrorCode::ErrorCorrupt, format!("corrupt data: {cause}"))
}

impl ReadReply {
    /// A plain reply in another encoding.
    #[must_use]
    pub fn encoded(self, encoding: ReadEncoding) -> Self {
        match encoding {
            ReadEncoding::ReadPlain => self,
            ReadEncoding::ReadCompressed => match zstd::bulk::compress(&self.data, LEVEL) {
                Ok(data) if data.len() < self.data.len() => Self { data: data.into(), ..self },
                _ => self,
            },
            ReadEncoding::ReadDigest => {
                let data = Bytes::copy_from_slice(digest(&SHA256, &self.data).as_ref());
                Self { data, units: Vec::new(), ..self }
            }
        }
    }

    /// The plain form of a reply that may be compressed.
    ///
    /// # Errors
    /// `ErrorCorrupt`.
    pub fn decompressed(self) -> FsResult<Self> {
        let length: usize = self.units.iter().map(|unit| unit.length as usize).sum();
        if self.data.len() >= length {
            return Ok(self);
        }

        let data = zstd::bulk::decompress(&self.data, length.min(MESSAGE_MAX)).map_err(corrupt)?;
        Ok(Self { data: data.into(), ..self })
    }

    /// Whether it is the digest of these bytes.
    #[must_use]
    pub fn is_digest_of(&self, bytes: &[u8]) -> bool {
        self.units.is_empty() && self.data == digest(&SHA256, bytes).as_ref()
    }
}

impl ChangePage {
    /// # Errors
    /// There is no memory.
    pub fn compressed(&self) -> io::Result<Bytes> {
        zstd::bulk::compress(&self.encode_to_vec(), LEVEL).map(Bytes::from)
    }

    /// # Errors
    /// `ErrorCorrupt`.
    pub fn from_compressed(data: &[u8]) -> FsResult<Self> {
        Self::decode(&zstd::bulk::decompress(data, MESSAGE_MAX).map_err(corrupt)?[..]).map_err(corrupt)
    }
}

impl StoredSettings {
    /// # Errors
    /// `ErrorTooBig`.
    pub fn new(list: &SettingList) -> FsResult<Self> {
        if list.encoded_len() > SETTINGS_BYTES_MAX {
            return Err(FsError::new(ErrorCode::ErrorTooBig, "there are too many quotas and schedules"));
        }

        let data = zstd::bulk::compress(&list.encode_to_vec(), LEVEL).map_err(corrupt)?;
        Ok(Self { id: Self::id_of(&data), data: data.into() })
    }

    #[must_use]
    pub fn id_of(data: &[u8]) -> u64 {
        digest(&SHA256, data).as_ref().first_chunk().map_or(0, |start| u64::from_be_bytes(*start))
    }

    /// # Errors
    /// `ErrorCorrupt`.
    pub fn list(&self) -> FsResult<SettingList> {
        if self.id != Self::id_of(&self.data) {
            return Err(corrupt("a list of settings has another checksum"));
        }

        let plain = zstd::bulk::decompress(&self.data, SETTINGS_BYTES_MAX).map_err(corrupt)?;
        SettingList::decode(&plain[..]).map_err(corrupt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Unit;

    fn reply(data: &[u8]) -> ReadReply {
        let units = vec![Unit { length: data.len() as u32, checksum: 0 }];
        ReadReply { units, data: Bytes::copy_from_slice(data), ..ReadReply::default() }
    }

    proptest::proptest! {
        #[test]
        fn a_reply_round_trips_and_never_grows(word: Vec<u8>, repeats in 1..20_usize) {
            let plain = reply(&word.repeat(repeats));
            let sent = plain.clone().encoded(ReadEncoding::ReadCompressed);
            assert!(sent.data.len() <= plain.data.len());
            assert_eq!(sent.decompressed().unwrap(), plain);
        }
    }

    #[test]
    fn the_plain_reply_of_an_older_daemon_is_no_digest() {
        let hashed = reply(b"abc").encoded(ReadEncoding::ReadDigest);
        assert!(hashed.is_digest_of(b"abc") && !hashed.is_digest_of(b"abd"));
        assert!(!reply(&hashed.data).is_digest_of(b"abc"));
    }
}
