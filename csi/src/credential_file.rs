//! The file with a volume's credential. From feature level 8 it is encrypted with the key of its directory,
//! which only admins and the nodes' identity get. Other readers of the file cannot decrypt it.

use crate::error::{Result, refuse};
use crate::id::Id;
use dfs_client::{Admin, FileSystem};
use dfs_proto::encryption::Cipher;
use dfs_transport::tls::Credential;

const MAGIC: &str = "dfs-volume-credential-1 ";
const SALT_BYTES: usize = 32;
/// Each salt derives a key that is used only once.
const NONCE: [u8; 12] = [0; 12];

pub fn is_encrypted(stored: &[u8]) -> bool {
    stored.starts_with(MAGIC.as_bytes())
}

/// The key of the directory with these files.
pub struct Key(bytes::Bytes);

impl Key {
    pub async fn fetch(fs: &FileSystem, admin: &Admin, directory: &str) -> Result<Self> {
        let ino = fs.stat(format!("{directory}/")).await?.ino;
        Ok(Self(admin.directory_key(ino).await?))
    }

    pub fn encrypt(&self, volume: &Id, credential: &str) -> String {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut stored = salt.to_vec();
        self.cipher(&salt).encrypt(NONCE, volume.as_str().as_bytes(), credential.as_bytes(), &mut stored);
        format!("{MAGIC}{}\n", hex::encode(stored))
    }

    pub fn decrypt(&self, volume: &Id, stored: &[u8]) -> Result<Credential> {
        let Some(text) = self.plaintext(volume, stored) else {
            refuse!(
                FailedPrecondition,
                "the credential of volume {volume} is damaged or was moved: remove its file to get a new one"
            )
        };
        Ok(Credential::parse(&text)?)
    }

    fn plaintext(&self, volume: &Id, stored: &[u8]) -> Option<Vec<u8>> {
        let decoded = hex::decode(stored.strip_prefix(MAGIC.as_bytes())?.trim_ascii_end()).ok()?;
        let (salt, ciphertext) = decoded.split_at_checked(SALT_BYTES)?;

        let mut text = Vec::new();
        self.cipher(salt).decrypt(NONCE, volume.as_str().as_bytes(), ciphertext, &mut text)?;
        Some(text)
    }

    fn cipher(&self, salt: &[u8]) -> Cipher {
        Cipher::new(&self.0, "dfs volume credential 1", salt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_opens_only_whole_with_its_key_and_for_its_volume() {
        let key = Key("one".into());
        let volume = Id::of_name("a");
        let stored = key.encrypt(&volume, "secret").into_bytes();
        assert!(is_encrypted(&stored));
        assert_eq!(key.plaintext(&volume, &stored).unwrap(), b"secret");

        assert_eq!(Key("other".into()).plaintext(&volume, &stored), None);
        assert_eq!(key.plaintext(&Id::of_name("b"), &stored), None);
        assert!((0..stored.len() - 1).all(|length| key.plaintext(&volume, &stored[..length]).is_none()));
    }
}
