//! Signatures of admin requests.

use bytes::Bytes;
use dfs_proto::token::ClusterKey;

/// Signs one attempt. The leader accepts a signature once, so each attempt needs a new time.
pub struct Signer<'k> {
    /// None: a credential replaces the signature.
    pub key: Option<&'k ClusterKey>,
    pub now_ms: u64,
    /// The leader's nonce, which binds the signature to its term.
    pub challenge: u64,
}

impl Signer<'_> {
    /// The signature of a purpose and the number that it applies to. It is empty without a key.
    pub fn sign(&self, purpose: &str, number: u64) -> Bytes {
        self.key.iter().flat_map(|key| key.proof(purpose, number, self.now_ms, self.challenge)).collect()
    }
}
