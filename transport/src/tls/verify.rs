//! Certificate verification, in two steps. The handshake checks that the peer holds the key of its first
//! certificate. [`client`] or [`server`] then checks the issuer, before any request passes. A server can so
//! tell a peer why it is refused, which a TLS alert cannot.
//!
//! A peer presents one certificate for its key from each authority, and then the authorities' own. One valid
//! certificate suffices.

use super::{Credential, Identified, Subject};
use dfs_proto::access::id_of_key;
use dfs_proto::v1::Role;
use std::time::Duration;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage};

/// A cluster has at most two authorities.
const LEAVES_MAX: usize = 2;

enum Invalid {
    Expired,
    Foreign,
}

/// The URI of a valid certificate for the key of the first one, and that key's SubjectPublicKeyInfo.
fn check(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    usage: KeyUsage,
    now_ms: u64,
) -> Result<(Option<String>, Vec<u8>), Invalid> {
    let anchors: Vec<_> =
        authorities.iter().filter_map(|der| webpki::anchor_from_trusted_cert(der).ok()).collect();
    let leaves: Result<Vec<_>, _> = chain.iter().take(LEAVES_MAX).map(EndEntityCert::try_from).collect();
    let leaves = leaves.map_err(|_| Invalid::Foreign)?;
    let key = leaves.first().ok_or(Invalid::Foreign)?.subject_public_key_info();
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));

    let mut invalid = Invalid::Foreign;
    for leaf in leaves.iter().filter(|leaf| leaf.subject_public_key_info() == key) {
        match leaf.verify_for_usage(&[webpki::aws_lc_rs::ED25519], &anchors, &[], now, usage, None, None) {
            Ok(_) => return Ok((leaf.valid_uri_names().next().map(str::to_owned), key.to_vec())),
            Err(webpki::Error::CertExpired { .. }) => invalid = Invalid::Expired,
            Err(_) => {}
        }
    }
    Err(invalid)
}

/// Identifies the peer of an accepted connection.
pub(super) fn client(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    now_ms: u64,
) -> Identified {
    if chain.is_empty() {
        return Identified::Anonymous;
    }

    match check(chain, authorities, KeyUsage::client_auth(), now_ms) {
        // RFC 8410: the key ends its SubjectPublicKeyInfo.
        Ok((uri, key)) => match (uri.as_deref().and_then(Subject::parse), key.last_chunk::<32>()) {
            (Some(subject), Some(key)) if subject.delegated || subject.id == id_of_key(key) => {
                Identified::As { subject, public_key: key.to_vec() }
            }
            _ => Identified::Refused("the certificate names no identity"),
        },
        Err(Invalid::Expired) => Identified::Refused(EXPIRED),
        Err(Invalid::Foreign) => Identified::Refused(FOREIGN),
    }
}

pub(super) const EXPIRED: &str = "the credential has expired: it was not renewed in time";
const FOREIGN: &str =
    "the credential is foreign: it belongs to another cluster, or to a retired certificate authority";

/// The role of a server.
pub(super) fn server(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    now_ms: u64,
) -> Result<Role, &'static str> {
    match check(chain, authorities, KeyUsage::server_auth(), now_ms) {
        // A server with `tls = true` and no authentication has signed this itself, so it holds the cluster
        // key.
        Ok((None, _)) => Ok(Role::Master),
        Ok((Some(uri), _)) => Subject::parse(&uri).map(|subject| subject.role).ok_or(FOREIGN),
        Err(Invalid::Expired) => Err("the server's certificate has expired"),
        Err(Invalid::Foreign) => Err(FOREIGN),
    }
}

/// The remedy, if `own` is a master's and has refused another master of its cluster, because one of them
/// missed a replacement of the authority. The chain is not verified, so this may only go into a message.
pub(super) fn missed_authority(chain: &[CertificateDer<'_>], own: &Credential) -> Option<&'static str> {
    let leaf = EndEntityCert::try_from(chain.first()?).ok()?;
    let peer = leaf.valid_uri_names().find_map(Subject::parse)?;
    let names_this_cluster = String::from_utf8_lossy(leaf.issuer()).contains(&own.issued.cluster_id);
    let both_are_masters = peer.role == Role::Master && own.subject.role == Role::Master;

    let remedy = if peer.authorities > own.subject.authorities {
        "this master lacks the current certificate authority: \
         copy AUTHORITIES from another master's data directory into this one's, and restart it"
    } else {
        "that master lacks the current certificate authority: \
         copy AUTHORITIES from this master's data directory into that one's, and restart it"
    };
    (names_this_cluster && both_are_masters).then_some(remedy)
}

/// The first step.
#[derive(Debug)]
pub(super) struct KeyPossession(pub WebPkiSupportedAlgorithms);

/// The methods that both verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.0)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.supported_schemes()
        }
    };
}

impl ServerCertVerifier for KeyPossession {
    verify_signatures!();

    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for KeyPossession {
    verify_signatures!();

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::credential::tests::{NOW, issued};

    #[test]
    fn only_a_current_certificate_for_the_proven_key_identifies_a_peer() {
        let admin = issued("a", Role::Admin);
        let other = issued("b", Role::Admin);
        let trusted = &admin.authorities;
        let identify_at = |now_ms| client(&admin.chain, trusted, now_ms);
        assert!(matches!(identify_at(NOW), Identified::As { subject, .. } if subject == admin.subject));
        assert!(matches!(identify_at(NOW + 100_000), Identified::Refused(why) if why.contains("expired")));
        assert_eq!(client(&other.chain, trusted, NOW), Identified::Refused(FOREIGN));

        let issuer = crate::tls::credential::tests::authorities("a");
        let posing = issuer.issue(&admin.subject, other.key.public(), Vec::new()).unwrap();
        let posing = crate::tls::Credential::new(posing, other.key.clone()).unwrap();
        assert!(matches!(client(&posing.chain, trusted, NOW), Identified::Refused(_)));

        let borrowed = [other.chain[0].clone(), admin.chain[0].clone()];
        assert_eq!(client(&borrowed, trusted, NOW), Identified::Refused(FOREIGN));
    }

    #[test]
    fn only_a_node_can_be_a_server() {
        for role in Role::ALL {
            let credential = issued("a", role);
            assert_eq!(
                server(&credential.chain, &credential.authorities, NOW).ok(),
                role.is_node().then_some(role)
            );
        }
    }
}
