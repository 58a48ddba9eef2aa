//! Certificate authorities: derives their keys from the cluster key and a seed, and issues certificates.

use super::credential::{Credential, PrivateKey};
use super::{NAME, Subject};
use dfs_proto::access::id_of_key;
use dfs_proto::access::join_token::fingerprint;
use dfs_proto::access::scoped_token::token_key;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{self, Certificates, Role};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm, date_time_ymd,
};
use std::io;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

/// The file in a master's data directory that holds its copy of the seeds.
pub const SEEDS_FILE: &str = "AUTHORITIES";
/// The directory beside the cluster key that holds a spare copy of that file.
pub const SPARE_SEEDS_DIR: &str = "authorities";
/// The year 9999, the last that X.509 can express.
const FOREVER_MS: u64 = 253_400_000_000_000;

/// The authorities of a cluster: one, or two while the first is being replaced.
pub struct Authorities {
    /// Has at least one seed.
    pub row: v1::Authorities,
    /// The token key of each authority.
    pub token_keys: Vec<ClusterKey>,
    cluster_id: String,
    issuers: Vec<(rcgen::Certificate, Issuer<'static, KeyPair>)>,
}

struct PublicKey([u8; 32]);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

impl Authorities {
    /// Derives the keys.
    ///
    /// # Errors
    /// No certificate can be made.
    pub fn new(key: &ClusterKey, mut row: v1::Authorities) -> io::Result<Self> {
        if row.seeds.is_empty() {
            row.seeds.push(bytes::Bytes::new());
        }
        let issuers = row.seeds.iter().map(|seed| authority(key, seed)).collect::<io::Result<_>>()?;
        let token_keys = row.seeds.iter().map(|seed| token_key(key, seed)).collect();
        Ok(Self { row, token_keys, cluster_id: key.cluster_id(), issuers })
    }

    /// The fingerprint of the newest authority.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 16] {
        fingerprint(self.issuers.last().expect("there is a seed").0.der())
    }

    /// Certifies a key with every authority.
    ///
    /// # Errors
    /// The key is not one of Ed25519.
    pub fn issue(
        &self,
        subject: &Subject,
        public_key: &[u8],
        masters: Vec<String>,
    ) -> io::Result<Certificates> {
        let key =
            PublicKey(public_key.try_into().map_err(|_| io::Error::other("not an Ed25519 public key"))?);
        let uri = Subject { authorities: self.row.version, ..subject.clone() }.uri();
        let mut params = params()?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        if subject.role.is_node() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        } else {
            params.subject_alt_names.clear();
        }

        params.subject_alt_names.push(SanType::URI(uri.try_into().map_err(io::Error::other)?));
        params.distinguished_name.push(DnType::CommonName, &subject.name);
        params.not_after =
            date_time_ymd(1970, 1, 1) + Duration::from_millis(subject.expires_ms.min(FOREVER_MS));

        let serial = [&[1][..], &subject.id.to_be_bytes(), &subject.issued_ms.to_be_bytes()].concat();
        params.serial_number = Some(serial.into());
        params.use_authority_key_identifier_extension = true;

        let mut issued =
            Certificates { cluster_id: self.cluster_id.clone(), masters, ..Certificates::default() };
        for (certificate, issuer) in &self.issuers {
            issued.authorities += &certificate.pem();
            issued.certificates += &params.signed_by(&key, issuer).map_err(io::Error::other)?.pem();
        }
        Ok(issued)
    }

    /// Creates a credential without a leader. The leader registers its identity on first use.
    ///
    /// # Errors
    /// No certificate can be made.
    pub fn issue_offline(
        &self,
        name: &str,
        role: Role,
        now_ms: u64,
        lifetime_ms: u64,
        masters: Vec<String>,
    ) -> io::Result<Credential> {
        let key = PrivateKey::generate()?;
        let subject = Subject {
            id: id_of_key(key.public()),
            name: name.to_owned(),
            role,
            issued_ms: now_ms,
            expires_ms: now_ms.saturating_add(lifetime_ms),
            authorities: self.row.version,
            self_registering: true,
            delegated: false,
            personal: None,
        };
        Credential::new(self.issue(&subject, key.public(), masters)?, key)
    }
}

/// The contents of [`SEEDS_FILE`]: the format, the version, and each seed in hex after an `x`.
#[must_use]
pub fn encode_seeds(row: &v1::Authorities) -> String {
    let seeds: Vec<String> = row.seeds.iter().map(|seed| format!("x{}", hex::encode(seed))).collect();
    format!("dfs-authorities-1 {} {}\n", row.version, seeds.join(" "))
}

/// The inverse of [`encode_seeds`].
#[must_use]
pub fn decode_seeds(text: &[u8]) -> Option<v1::Authorities> {
    let mut words = str::from_utf8(text).ok()?.strip_prefix("dfs-authorities-1 ")?.split_whitespace();
    let version = words.next()?.parse().ok()?;
    let seed =
        |word: &str| hex::decode(word.strip_prefix('x')?).ok().filter(|seed| matches!(seed.len(), 0 | 32));
    let seeds: Vec<_> = words.map(|word| seed(word).map(Into::into)).collect::<Option<_>>()?;
    matches!(seeds.len(), 1 | 2).then_some(v1::Authorities { version, seeds })
}

/// Every holder of the cluster key and the seed derives the same certificate.
pub(super) fn authority(
    key: &ClusterKey,
    seed: &[u8],
) -> io::Result<(rcgen::Certificate, Issuer<'static, KeyPair>)> {
    // RFC 8410: an Ed25519 key in PKCS #8 is its 32 bytes after this prefix.
    const PKCS8: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

    let secret = key.secret(&format!("tls authority{}", hex::encode(seed)));
    let der = PrivatePkcs8KeyDer::from([PKCS8.as_slice(), &secret].concat());
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519).map_err(io::Error::other)?;
    let mut name = format!("dfs cluster {}", key.cluster_id());
    if !seed.is_empty() {
        name = format!("{name} {:016x}", id_of_key(pair.public_key_raw()));
    }

    let mut params = params()?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.serial_number = Some(SerialNumber::from(1));

    let certificate = params.self_signed(&pair).map_err(io::Error::other)?;
    Ok((certificate, Issuer::new(params, pair)))
}

/// A certificate that never expires. It begins in the past, so that a slow clock does not refuse a new one.
pub(super) fn params() -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new([NAME.to_owned()]).map_err(io::Error::other)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn seeds_round_trip(version: u64, seed: [u8; 32]) {
            let row = v1::Authorities { version, seeds: vec![Vec::new().into(), seed.to_vec().into()] };
            let text = encode_seeds(&row);
            prop_assert_eq!(decode_seeds(text.as_bytes()), Some(row));
            prop_assert_eq!(decode_seeds(&text.as_bytes()[..text.len() - 3]), None);
        }
    }
}
