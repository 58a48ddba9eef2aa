//! Access keys, and the tickets that they sign: console sessions, sign-in links and share links.

use crate::token::ClusterKey;
use crate::v1::AccessKey;

const PREFIX: &str = "DFS1";
/// How long a sign-in link is valid.
pub const SIGN_IN_LIFETIME_MS: u64 = 900_000;
/// How long a share link can be valid.
pub const LINK_LIFETIME_MS_MAX: u64 = 30 * 86_400_000;

impl AccessKey {
    /// `seed`: that of the oldest certificate authority, so that retiring it also locks out a former holder
    /// of the cluster key.
    #[must_use]
    pub fn derive(key: &ClusterKey, seed: &[u8], identity: u64) -> Self {
        Self::derive_salted(key, seed, identity, 0)
    }

    /// The same access key, with the secret key that a replacement has chosen. Salt 0 gives the first one.
    #[must_use]
    pub fn derive_salted(key: &ClusterKey, seed: &[u8], identity: u64, salt: u64) -> Self {
        let access_key = format!("{PREFIX}{identity:016X}");
        let suffix = if salt == 0 { String::new() } else { format!(" {salt:016x}") };
        let secret = key.secret(&format!("access key {access_key} {}{suffix}", hex::encode(seed)));
        Self { access_key, secret_key: hex::encode(&secret[..20]) }
    }

    /// The identity that an access key names.
    #[must_use]
    pub fn identity(access_key: &str) -> Option<u64> {
        u64::from_str_radix(access_key.strip_prefix(PREFIX)?, 16)
            .ok()
            .filter(|id| format!("{PREFIX}{id:016X}") == access_key)
    }

    fn signer(&self) -> Option<ClusterKey> {
        ClusterKey::new(self.secret_key.as_bytes()).ok()
    }

    /// Compares in constant time.
    #[must_use]
    pub fn has_secret(&self, secret: &str) -> bool {
        self.signer().is_some_and(|key| {
            key.verify("secret", secret.as_bytes(), &key.mac("secret", self.secret_key.as_bytes()))
        })
    }

    /// A ticket, as text that needs no escaping in a URL.
    #[must_use]
    pub fn ticket(&self, grant: Grant<'_>, expires_ms: u64) -> String {
        let (purpose, message) = grant.signed(expires_ms);
        format!(
            "{}.{expires_ms}.{}",
            self.access_key,
            self.signer().map(|key| hex::encode(key.mac(purpose, &message))).unwrap_or_default()
        )
    }
}

/// What a ticket allows.
#[derive(Clone, Copy)]
pub enum Grant<'g> {
    Session,
    /// One sign-in at the console that listens on this address.
    SignIn(&'g str),
    /// Reading the file at this path.
    Share(&'g [u8]),
}

impl Grant<'_> {
    fn signed(self, expires_ms: u64) -> (&'static str, Vec<u8>) {
        let (purpose, subject) = match self {
            Self::Session => ("console session", &[][..]),
            Self::SignIn(address) => ("console sign-in", address.as_bytes()),
            Self::Share(path) => ("share link", path),
        };
        (purpose, [&expires_ms.to_le_bytes(), subject].concat())
    }
}

/// A parsed ticket that has not been verified.
pub struct Ticket<'t> {
    pub access_key: &'t str,
    pub expires_ms: u64,
    pub mac: Vec<u8>,
}

impl<'t> Ticket<'t> {
    #[must_use]
    pub fn parse(text: &'t str) -> Option<Self> {
        let mut parts = text.splitn(3, '.');
        Some(Self {
            access_key: parts.next()?,
            expires_ms: parts.next()?.parse().ok()?,
            mac: hex::decode(parts.next()?).ok()?,
        })
    }

    #[must_use]
    pub fn grants(&self, grant: Grant<'_>, key: &AccessKey, now_ms: u64) -> bool {
        let (purpose, message) = grant.signed(self.expires_ms);
        now_ms < self.expires_ms && key.signer().is_some_and(|key| key.verify(purpose, &message, &self.mac))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_ticket_grants_only_what_was_signed(identity: u64, path: Vec<u8>, expires_ms in 1..u64::MAX) {
            let cluster = ClusterKey::new(b"0123456789abcdef").unwrap();
            let key = AccessKey::derive(&cluster, b"", identity);
            let text = key.ticket(Grant::Share(&path), expires_ms);
            let ticket = Ticket::parse(&text).unwrap();
            assert_eq!(AccessKey::identity(ticket.access_key), Some(identity));
            assert!(key.has_secret(&key.secret_key) && !key.has_secret(""));
            assert!(ticket.grants(Grant::Share(&path), &key, expires_ms - 1));
            assert!(!ticket.grants(Grant::Share(&path), &key, expires_ms));
            assert!(!ticket.grants(Grant::Session, &key, 0));
            assert!(!ticket.grants(Grant::Share(&[&path[..], b"x"].concat()), &key, 0));
            let after_rotation = AccessKey::derive(&cluster, b"seed", identity);
            for other in [after_rotation, AccessKey::derive(&cluster, b"", !identity)] {
                assert!(!ticket.grants(Grant::Share(&path), &other, 0));
            }
            let unsigned = Ticket { mac: Vec::new(), ..ticket };
            let extended = Ticket { expires_ms: expires_ms + 1, ..ticket };
            assert!(![unsigned, extended].iter().any(|ticket| ticket.grants(Grant::Share(&path), &key, 0)));
        }
    }

    #[test]
    fn a_salt_changes_only_the_secret_key() {
        let cluster = ClusterKey::new(b"0123456789abcdef").unwrap();
        for (salt, purpose) in [
            (0, "access key DFS10000000000000007 73"),
            (10, "access key DFS10000000000000007 73 000000000000000a"),
        ] {
            let key = AccessKey::derive_salted(&cluster, b"s", 7, salt);
            assert_eq!(key.access_key, "DFS10000000000000007");
            assert_eq!(key.secret_key, hex::encode(&cluster.secret(purpose)[..20]));
        }
    }
}
