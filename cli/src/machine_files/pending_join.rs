//! The secrets of a join request, which stay on disk until the role has its credential.
//!
//! The leader takes no further use of a token for an identical request. Only this machine can repeat one,
//! because only it has the nonce. The file does not contain the token.

use super::role::MachineFiles;
use crate::Result;
use crate::error::About;
use dfs_proto::access::id_of_key;
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::private_file::PrivateFile;
use std::fs;
use std::io;
use std::path::PathBuf;

pub struct PendingJoin {
    pub nonce: String,
    pub key: PrivateKey,
}

fn path_of(files: &MachineFiles) -> PathBuf {
    files.settings().with_extension("joining")
}

impl PendingJoin {
    /// Resumes this host's attempt with the token that has `secret`, or records a new one with `nonce`.
    pub fn open(files: &MachineFiles, secret: &[u8], host: &str, nonce: String) -> Result<Self> {
        let path = path_of(files);
        let heading = format!("{:016x} {host}\n", id_of_key(secret));
        if let Some(earlier) = fs::read_to_string(&path).ok().and_then(|text| Self::parse(&text, &heading)) {
            return Ok(earlier);
        }

        let key = PrivateKey::generate().about("generating a key")?;
        let text = format!("{heading}{nonce}\n{}", key.to_pem());
        Self::remove(files)?;
        PrivateFile::create(&path).and_then(|file| file.commit(text.as_bytes())).about(path.display())?;
        Ok(Self { nonce, key })
    }

    fn parse(text: &str, heading: &str) -> Option<Self> {
        let (nonce, key) = text.strip_prefix(heading)?.split_once('\n')?;
        Some(Self { nonce: nonce.to_owned(), key: PrivateKey::from_pem(key).ok()? })
    }

    pub fn remove(files: &MachineFiles) -> Result {
        let path = path_of(files);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.about(path.display()),
        }
    }
}
