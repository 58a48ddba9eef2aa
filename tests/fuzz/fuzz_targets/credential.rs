//! Credentials, certificate subjects, join tokens, access tokens of version 2, and a master's file of
//! authorities.
#![no_main]

use dfs_proto::access::join_token::JoinToken;
use dfs_proto::access::scoped_token::Grant;
use dfs_proto::token::{ClusterKey, Rights};
use dfs_proto::{ChunkId, v1};
use dfs_transport::tls::authority::{Authorities, decode_seeds};
use dfs_transport::tls::{Credential, Subject};
use libfuzzer_sys::fuzz_target;
use std::sync::LazyLock;

fn key() -> ClusterKey {
    ClusterKey::new(&[7; 32]).expect("long enough")
}

static VALID: LazyLock<String> = LazyLock::new(|| {
    let authorities = Authorities::new(&key(), v1::Authorities::default()).expect("derived");
    authorities.issue_offline("name", v1::Role::Admin, 0, u64::MAX, Vec::new()).expect("issued").to_text()
});

fuzz_target!(|bytes: &[u8]| {
    assert!(Grant::verify(bytes, &[key()], ChunkId(1), Rights::READ, 0).is_err());
    let _ = (Credential::parse(bytes), decode_seeds(bytes));
    // Random input hardly reaches the certificates, so it also edits a valid file.
    let mut edited = VALID.clone().into_bytes();
    for [low, high, byte] in bytes.as_chunks().0 {
        edited[usize::from(u16::from_le_bytes([*low, *high])) % VALID.len()] = *byte;
    }
    if let Ok(credential) = Credential::parse(&edited) {
        assert_eq!(
            Credential::parse(credential.to_text().as_bytes()).expect("round trip").subject,
            credential.subject
        );
    }
    let text = String::from_utf8_lossy(bytes);
    let _ = Subject::parse(&text);
    if let Ok(token) = text.parse::<JoinToken>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
});
