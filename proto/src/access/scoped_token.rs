//! Access tokens of version 2, which name an identity and a byte range.
//!
//! The body is `version u8, rights u8` and then, as little-endian `u64`, chunk, expiry in milliseconds,
//! identity, start and end. A MAC of 16 bytes follows. Its key is a *token key*, which gives a chunk daemon
//! none of the cluster key's other powers.

use crate::ChunkId;
use crate::token::{ClusterKey, Rights, TokenError};
use std::ops::Range;

const VERSION: u8 = 2;
const BODY: usize = 42;
const PURPOSE: &str = "token";

/// The range of a token for a whole chunk.
pub const WHOLE: Range<u64> = 0..u64::MAX;

/// What a token allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub rights: Rights,
    pub chunk: ChunkId,
    pub expiry_ms: u64,
    /// 0: the client has no credential.
    pub identity: u64,
    /// The payload bytes that may be read.
    pub range: Range<u64>,
}

/// The token key that belongs to the certificate authority with this seed.
#[must_use]
pub fn token_key(cluster: &ClusterKey, seed: &[u8]) -> ClusterKey {
    let secret = cluster.secret(&format!("token key{}", hex::encode(seed)));
    ClusterKey::new(hex::encode(secret).as_bytes()).expect("64 digits")
}

/// Whether a token is of this version.
#[must_use]
pub fn is_scoped(token: &[u8]) -> bool {
    token.first() == Some(&VERSION)
}

impl Grant {
    /// The token for this grant.
    #[must_use]
    pub fn sign(&self, key: &ClusterKey) -> Vec<u8> {
        let numbers = [self.chunk.get(), self.expiry_ms, self.identity, self.range.start, self.range.end];
        let body = [&[VERSION, self.rights.0], numbers.map(u64::to_le_bytes).as_flattened()].concat();
        [&body[..], &key.mac(PURPOSE, &body)].concat()
    }

    /// The grant of a token that one of `keys` has signed.
    ///
    /// # Errors
    /// It is forged, is for another chunk, lacks the right, or has expired.
    pub fn verify(
        token: &[u8],
        keys: &[ClusterKey],
        chunk: ChunkId,
        right: Rights,
        now_ms: u64,
    ) -> Result<Self, TokenError> {
        let (body, mac) = token.split_at_checked(BODY).ok_or(TokenError::Forged)?;
        if !is_scoped(body) || !keys.iter().any(|key| key.verify(PURPOSE, body, mac)) {
            return Err(TokenError::Forged);
        }

        let number = |index: usize| u64::from_le_bytes(body[2..].as_chunks().0[index]);
        let grant = Self {
            rights: Rights(body[1]),
            chunk: ChunkId(number(0)),
            expiry_ms: number(1),
            identity: number(2),
            range: number(3)..number(4),
        };

        if grant.chunk != chunk {
            Err(TokenError::WrongChunk)
        } else if !grant.rights.include(right) {
            Err(TokenError::Rights)
        } else if grant.expiry_ms < now_ms {
            Err(TokenError::Expired)
        } else {
            Ok(grant)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_token_allows_exactly_its_grant(
            identity: u64,
            start: u64,
            end: u64,
            bit in 0_usize..(BODY + 16) * 8,
        ) {
            let cluster = ClusterKey::new(b"0123456789abcdef").unwrap();
            let keys = [token_key(&cluster, b""), token_key(&cluster, b"seed")];
            let grant = Grant {
                rights: Rights::READ,
                chunk: ChunkId(9),
                expiry_ms: 1000,
                identity,
                range: start..end,
            };
            let mut token = grant.sign(&keys[1]);
            let verify = |token: &[u8], count: usize, chunk, right, now_ms| {
                Grant::verify(token, &keys[..count], ChunkId(chunk), right, now_ms)
            };
            prop_assert_eq!(verify(&token, 2, 9, Rights::READ, 1000), Ok(grant));
            prop_assert_eq!(verify(&token, 1, 9, Rights::READ, 0), Err(TokenError::Forged));
            prop_assert_eq!(verify(&token, 2, 8, Rights::READ, 0), Err(TokenError::WrongChunk));
            prop_assert_eq!(verify(&token, 2, 9, Rights::APPEND, 0), Err(TokenError::Rights));
            prop_assert_eq!(verify(&token, 2, 9, Rights::READ, 1001), Err(TokenError::Expired));
            token[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(verify(&token, 2, 9, Rights::READ, 0), Err(TokenError::Forged));
        }
    }
}
