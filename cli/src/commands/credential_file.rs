//! The credential file of a new identity, written so that an interrupted command loses nothing.
//!
//! The private key goes to `FILE.pending` before the leader is asked. The leader answers a repeat with the
//! same key as it did the first request.

use crate::Result;
use crate::error::{About, CliError};
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::private_file::PrivateFile;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

pub struct CredentialFile(pub PathBuf);

impl CredentialFile {
    fn pending(&self) -> PathBuf {
        self.0.with_added_extension("pending")
    }

    fn exists(&self) -> bool {
        self.0.symlink_metadata().is_ok()
    }

    pub fn check_vacant(&self) -> Result {
        if self.exists() {
            return Err(CliError::failed(self.0.display(), "the file exists, and is not overwritten"));
        }
        Ok(())
    }

    /// The key of an interrupted command. One that another user has put there is refused.
    pub fn resume(&self) -> Result<Option<PrivateKey>> {
        let path = self.pending();
        let Ok(found) = path.symlink_metadata() else { return Ok(None) };
        if !found.is_file() || found.uid() != nix::unistd::geteuid().as_raw() {
            return Err(CliError::failed(path.display(), "it is not a file of yours: remove it"));
        }
        if self.exists() {
            return self.abandon().map(|()| None);
        }
        fs::read_to_string(&path).and_then(|pem| PrivateKey::from_pem(&pem)).map(Some).about(path.display())
    }

    /// Stores a new key, in place of any earlier one.
    pub fn begin(&self) -> Result<PrivateKey> {
        self.check_vacant()?;
        self.abandon()?;

        let key = PrivateKey::generate().about("generating a key")?;
        let stored =
            PrivateFile::create(&self.pending()).and_then(|file| file.commit(key.to_pem().as_bytes()));
        stored.about(self.0.display())?;
        Ok(key)
    }

    /// Writes the credential, and returns the file's name.
    pub fn finish(&self, credential: &str) -> Result<String> {
        PrivateFile::create(&self.0)
            .and_then(|file| file.commit(credential.as_bytes()))
            .about(self.0.display())?;
        self.abandon()?;
        Ok(self.0.display().to_string())
    }

    /// Removes a key that no identity has.
    pub fn abandon(&self) -> Result {
        match fs::remove_file(self.pending()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.about(self.0.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_lasts_until_the_credential_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = CredentialFile(dir.path().join("ann.credential"));
        assert!(file.resume().unwrap().is_none());

        let key = file.begin().unwrap();
        assert_eq!(file.resume().unwrap().unwrap().public(), key.public());

        file.finish("text").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(file.begin().is_err());
    }
}
