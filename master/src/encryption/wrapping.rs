//! Key wrapping: the wrapping key encrypts the data keys, and is itself never stored by the cluster.

use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::encryption::{Cipher, KEY_LEN, derive};
use dfs_proto::v1::WrappedKey;
use std::fmt;

const WRAP: &str = "dfs wrap 1";

/// Identifies a wrapping key and reveals nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fingerprint(pub u64);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A key-encryption key.
#[derive(Clone)]
pub struct WrappingKey(pub(super) [u8; KEY_LEN]);

/// A new key or salt.
pub fn random_key(env: &Env) -> [u8; KEY_LEN] {
    let mut key = [0; KEY_LEN];
    for word in key.as_chunks_mut().0 {
        *word = env.random().to_le_bytes();
    }
    key
}

impl WrappingKey {
    /// Parses one key of 64 hex digits from each line that is neither blank nor a comment. None: there is
    /// none, or a line is invalid.
    pub(super) fn parse_all(text: &[u8]) -> Option<Vec<Self>> {
        let parse = |line: &str| hex::FromHex::from_hex(line).ok().map(Self);
        let text = str::from_utf8(text).ok()?.trim_start_matches('\u{feff}');
        let lines = text.split(['\r', '\n']).map(str::trim);
        let keys: Option<Vec<Self>> =
            lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(parse).collect();
        keys.filter(|keys| !keys.is_empty())
    }

    /// The key for buckets' keys, and for the backups that an unencrypted cluster stores in buckets.
    pub fn of_cluster(key: &dfs_proto::token::ClusterKey) -> Self {
        Self(key.secret("tier wrapping key"))
    }

    pub fn fingerprint(&self) -> Fingerprint {
        let digest = derive(&self.0, "dfs fingerprint 1", &[]);
        Fingerprint(u64::from_be_bytes(std::array::from_fn(|at| digest[at])))
    }

    /// Encrypts a data key. The random salt derives a key that is used only once, so the nonce is constant.
    pub fn wrap_key(&self, id: u32, secret: &[u8], salt: [u8; KEY_LEN]) -> Bytes {
        let mut wrapped = salt.to_vec();
        Cipher::new(&self.0, WRAP, &salt).encrypt([0; 12], &id.to_le_bytes(), secret, &mut wrapped);
        wrapped.into()
    }

    /// Decrypts a data key. None: it is corrupt, or another key wraps it.
    pub fn unwrap_key(&self, key: &WrappedKey) -> Option<Bytes> {
        let (salt, stored) = key.wrapped.split_at_checked(KEY_LEN)?;
        let mut secret = Vec::new();
        Cipher::new(&self.0, WRAP, salt).decrypt([0; 12], &key.id.to_le_bytes(), stored, &mut secret)?;
        Some(secret.into())
    }
}
