//! The proof with which an expired certificate is renewed.
//!
//! No handshake accepts such a certificate. Its holder connects without one, verifies the master, and sends
//! the certificate with a signature. A replay gains nothing: the new certificate is for the same key.

use super::{Credential, Identified, Subject, verify};
use dfs_proto::v1::RenewExpiredRequest;
use rcgen::SigningKey;
use std::io;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// 2020-01-01, when the validity of every certificate begins.
const FIRST_VALID_MS: u64 = 1_577_836_800_000;

fn signed_text(certificate: &[u8]) -> Vec<u8> {
    [b"dfs renew expired\0".as_slice(), certificate].concat()
}

pub(super) fn request(credential: &Credential) -> io::Result<RenewExpiredRequest> {
    let signature = credential.key.0.sign(&signed_text(&credential.chain[0])).map_err(io::Error::other)?;
    let certificates = credential.chain.iter().map(|der| der.to_vec().into()).collect();
    Ok(RenewExpiredRequest { certificates, signature: signature.into() })
}

/// The subject and public key of the sender, if an authority that `own` trusts has ever certified them. The
/// caller must check that the identity is still active.
#[must_use]
pub fn identify(request: &RenewExpiredRequest, own: &Credential) -> Option<(Subject, Vec<u8>)> {
    let chain: Vec<_> = request.certificates.iter().map(|der| CertificateDer::from(&der[..])).collect();
    let first = chain.first()?;
    webpki::EndEntityCert::try_from(first)
        .ok()?
        .verify_signature(webpki::aws_lc_rs::ED25519, &signed_text(first), &request.signature)
        .ok()?;

    match verify::client(&chain, &own.authorities, FIRST_VALID_MS) {
        Identified::As { subject, public_key } if !subject.delegated => Some((subject, public_key)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::credential::tests::{authorities, issued};
    use dfs_proto::v1::Role;

    #[test]
    fn only_the_holder_of_a_certified_key_is_identified() {
        let master = issued("a", Role::Master);
        let subject_of =
            |sender: &Credential| identify(&request(sender).unwrap(), &master).map(|found| found.0);
        let daemon = issued("a", Role::Chunkd);
        assert_eq!(subject_of(&daemon), Some(daemon.subject.clone()));

        let foreign = issued("b", Role::Chunkd);
        assert_eq!(subject_of(&foreign), None);
        assert_eq!(subject_of(&Credential { key: foreign.key, ..daemon.clone() }), None);
        assert_eq!(identify(&RenewExpiredRequest::default(), &master), None);

        let delegated = Subject { delegated: true, ..daemon.subject };
        let certificates = authorities("a").issue(&delegated, daemon.key.public(), Vec::new()).unwrap();
        assert_eq!(subject_of(&Credential::new(certificates, daemon.key).unwrap()), None);
    }
}
