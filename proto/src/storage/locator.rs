//! Signed locators, and the access tokens that carry one (docs/WIRE.md).
//!
//! Tokens are opaque to clients, so a client that knows nothing of forms passes the locator on to the daemon
//! that it reads from. A locator grants nothing: the inner token does. Its signature keeps a client from
//! directing the daemon to other data or hosts.

use crate::token::ClusterKey;
use crate::v1::{Form, Locator};
use bytes::Bytes;
use prost::Message;

const VERSION: u8 = 3;
const PURPOSE: &str = "locator";
const MAC: usize = 16;

/// A token with a signed locator; the token itself if that is empty.
#[must_use]
pub fn wrap(token: Bytes, signed: &[u8]) -> Bytes {
    match u8::try_from(token.len()) {
        Ok(length) if !signed.is_empty() => [&[VERSION, length], &token[..], signed].concat().into(),
        _ => token,
    }
}

/// The inner token, and the signed locator if there is one.
#[must_use]
pub fn split(token: &[u8]) -> (&[u8], Option<&[u8]>) {
    let [VERSION, length, rest @ ..] = token else { return (token, None) };
    rest.split_at_checked((*length).into()).map_or((token, None), |(inner, signed)| (inner, Some(signed)))
}

impl Locator {
    #[must_use]
    pub fn form(&self) -> Form {
        self.form.unwrap_or_default()
    }

    #[must_use]
    pub fn fragment_len(&self) -> u64 {
        self.form().fragment_len(self.length)
    }

    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.form().is_valid() && self.fragments.len() == self.form().width()
    }

    #[must_use]
    pub fn sign(&self, key: &ClusterKey) -> Bytes {
        let body = self.encode_to_vec();
        [&key.mac(PURPOSE, &body)[..], &body].concat().into()
    }

    /// None: none of the keys has signed it.
    pub fn verify<'k>(signed: &[u8], mut keys: impl Iterator<Item = &'k ClusterKey>) -> Option<Self> {
        let (mac, body) = signed.split_at_checked(MAC)?;
        keys.any(|key| key.verify(PURPOSE, body, mac)).then(|| Self::from_leader(signed))?
    }

    /// Decodes a signed locator that came on the control stream, which is authenticated.
    #[must_use]
    pub fn from_leader(signed: &[u8]) -> Option<Self> {
        Self::decode(signed.get(MAC..)?).ok().filter(Self::is_valid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_locator_round_trips_and_no_changed_one_verifies(
            chunk: u64,
            length: u64,
            inner: [u8; 32],
            bit: usize,
        ) {
            let keys = [ClusterKey::new(b"sixteen bytes or more").expect("a key")];
            let form = Some(Form { data: 2, parity: 1, ..Form::default() });
            let locator = Locator {
                chunk,
                length,
                form,
                fragments: vec!["host:1".to_owned(); 3],
                ..Locator::default()
            };
            let token = wrap(inner.to_vec().into(), &locator.sign(&keys[0]));
            let (token, mut signed) = (split(&token).0, split(&token).1.expect("a locator").to_vec());
            assert_eq!((token, Locator::verify(&signed, keys.iter())), (&inner[..], Some(locator)));
            let at = bit / 8 % signed.len();
            signed[at] ^= 1 << (bit % 8);
            assert_eq!(Locator::verify(&signed, keys.iter()), None);
        }
    }
}
