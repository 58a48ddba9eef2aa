//! Credential files: the masters' addresses, the authorities' certificates, and an identity's certificates
//! and key, as TOML.

use super::Subject;
use dfs_env::Env;
use dfs_env::disk::OpenMode;
use dfs_proto::v1::Certificates;
use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

const FORMAT: u32 = 1;
const SIZE_MAX: u64 = 64 << 10;
const HEADER: &str = "# A dfs credential. Keep it private: its holder can act as this identity.\n";

/// An identity's key pair.
#[derive(Clone)]
pub struct PrivateKey(pub(super) Arc<KeyPair>);

impl PrivateKey {
    /// A new Ed25519 key.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn generate() -> io::Result<Self> {
        Ok(Self(Arc::new(KeyPair::generate_for(&PKCS_ED25519).map_err(io::Error::other)?)))
    }

    /// Reads the result of [`Self::to_pem`].
    ///
    /// # Errors
    /// It is not an Ed25519 key.
    pub fn from_pem(pem: &str) -> io::Result<Self> {
        Ok(Self(Arc::new(KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ED25519).map_err(invalid)?)))
    }

    /// The secret key, in PKCS #8.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The 32 bytes of the public key.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }
}

/// Everything that a client or a chunk daemon needs to connect.
#[derive(Clone)]
pub struct Credential {
    pub issued: Certificates,
    pub subject: Subject,
    pub key: PrivateKey,
    /// What it presents in a handshake, and the authorities that it trusts.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
}

#[derive(Serialize, Deserialize)]
struct File {
    credential_format: u32,
    /// For readers of the file. The certificate decides.
    #[serde(default)]
    name: String,
    cluster: String,
    masters: Vec<String>,
    authorities: String,
    certificates: String,
    key: String,
}

fn invalid(cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("not a valid credential: {cause}"))
}

fn certificates(pem: &str, description: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| invalid(format!("`{description}` is damaged")))
}

impl Credential {
    /// Combines a key with its certificates.
    ///
    /// # Errors
    /// A certificate is malformed, or is for another key.
    pub fn new(issued: Certificates, key: PrivateKey) -> io::Result<Self> {
        let authorities = certificates(&issued.authorities, "authorities")?;
        let chain = [certificates(&issued.certificates, "certificates")?, authorities.clone()].concat();
        let first =
            webpki::EndEntityCert::try_from(&chain[0]).map_err(|_| invalid("`certificates` is damaged"))?;
        if *first.subject_public_key_info() != key.0.subject_public_key_info() {
            return Err(invalid("its key does not match its certificate"));
        }

        let subject = first
            .valid_uri_names()
            .find_map(Subject::parse)
            .ok_or_else(|| invalid("it names no identity"))?;
        if issued.masters.iter().any(|master| dfs_proto::address::port(master).is_none()) {
            return Err(invalid("`masters` has an address that is not host:port"));
        }
        Ok(Self { issued, subject, key, chain, authorities })
    }

    /// Whether this PEM text holds the credential's one authority.
    #[must_use]
    pub fn trusts_only(&self, authority: &[u8]) -> bool {
        CertificateDer::from_pem_slice(authority).is_ok_and(|authority| self.authorities == [authority])
    }

    /// Whether a file is meant as a credential, and not as a CA certificate.
    #[must_use]
    pub fn is_credential(bytes: &[u8]) -> bool {
        String::from_utf8_lossy(bytes).contains("credential_format")
    }

    /// Parses a file's contents. No error quotes them.
    ///
    /// # Errors
    /// One line that names the cause.
    pub fn parse(bytes: &[u8]) -> io::Result<Self> {
        let text = str::from_utf8(bytes).map_err(|_| invalid("it is not UTF-8 text"))?;
        // Editors and mail programs change line ends and indent lines.
        let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']).map(str::trim);
        let text = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        let file: File =
            toml::from_str(&text).map_err(|_| invalid("it is incomplete, or another kind of file"))?;
        if file.credential_format != FORMAT {
            return Err(invalid(format!(
                "it has format {}, and this program reads format {FORMAT}",
                file.credential_format
            )));
        }

        let key = KeyPair::from_pkcs8_pem_and_sign_algo(&file.key, &PKCS_ED25519)
            .map_err(|_| invalid("`key` is damaged"))?;
        let File { cluster: cluster_id, masters, authorities, certificates, .. } = file;
        Self::new(Certificates { cluster_id, masters, authorities, certificates }, PrivateKey(Arc::new(key)))
    }

    /// Reads a file.
    ///
    /// # Errors
    /// One line that names the file and the cause.
    pub fn load(env: &Env, path: &Path) -> io::Result<Self> {
        let read = || {
            if env.disk.open(path, OpenMode::Read)?.len()? > SIZE_MAX {
                return Err(invalid(format!("it is larger than {SIZE_MAX} bytes")));
            }
            Self::parse(&env.disk.read(path)?)
        };
        read()
            .map_err(|error| io::Error::new(error.kind(), format!("credential {}: {error}", path.display())))
    }

    /// The contents of its file.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Certificates { cluster_id: cluster, masters, authorities, certificates } = self.issued.clone();
        let name = self.subject.name.clone();
        let key = self.key.0.serialize_pem();
        let file = File { credential_format: FORMAT, name, cluster, masters, authorities, certificates, key };
        format!("{HEADER}{}", toml::to_string(&file).expect("only strings and a number"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::tls::authority::Authorities;
    use dfs_proto::token::ClusterKey;
    use dfs_proto::v1::{self, Role};
    use proptest::prelude::*;

    pub const NOW: u64 = 1_800_000_000_000;

    pub fn authorities(cluster: &str) -> Authorities {
        Authorities::new(&ClusterKey::new(cluster.repeat(16).as_bytes()).unwrap(), v1::Authorities::default())
            .unwrap()
    }

    pub fn issued(cluster: &str, role: Role) -> Credential {
        authorities(cluster).issue_offline("name", role, NOW, 60_000, vec!["m:1".to_owned()]).unwrap()
    }

    proptest! {
        #[test]
        fn a_file_survives_editors_but_not_truncation(line_end in "\n|\r\n|\r| \n\t", cut in 2_usize..1000) {
            let credential = issued("a", Role::User);
            let text = credential.to_text();
            let edited = format!("\u{feff}{}", text.replace('\n', &line_end));
            let read = Credential::parse(edited.as_bytes()).unwrap();
            prop_assert_eq!(read.to_text(), text.clone());
            prop_assert_eq!(read.subject, credential.subject);
            prop_assert!(Credential::parse(&text.as_bytes()[..text.len() - cut]).is_err());
        }
    }
}
