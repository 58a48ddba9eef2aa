//! Who a connection comes from: the identity that its certificate names, in a URI among the subject
//! alternative names.

use dfs_proto::access::check_name;
use dfs_proto::v1::Role;
use std::sync::{Arc, OnceLock};

/// What an authority has certified about a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub id: u64,
    pub name: String,
    pub role: Role,
    /// The certificate's period, in milliseconds since 1970. The identity may expire earlier.
    pub issued_ms: u64,
    pub expires_ms: u64,
    /// The version of the authorities that issued it.
    pub authorities: u64,
    /// The identity is valid without a row, and the leader adds one.
    pub self_registering: bool,
    /// The key is that of a gateway, which acts as the identity. The id is then not derived from the key.
    pub delegated: bool,
}

/// The result of a peer's handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identified {
    /// It presented no certificate.
    Anonymous,
    /// Its certificate is invalid, for this reason.
    Refused(&'static str),
    /// It holds the key of a valid certificate. The identity may still be revoked.
    As { subject: Subject, public_key: Vec<u8> },
}

/// Set by the handshake, before the first request is read. A listener that does not authenticate leaves it
/// empty.
pub type PeerIdentity = Arc<OnceLock<Identified>>;

impl Subject {
    /// The URI for a certificate.
    #[must_use]
    pub fn uri(&self) -> String {
        let Self { id, name, role, issued_ms, expires_ms, authorities, self_registering, delegated } = self;
        let scheme = if *delegated { "dfs:delegated-1" } else { "dfs:1" };
        format!(
            "{scheme}/{}/{id:016x}/{name}/{issued_ms}/{expires_ms}/{authorities}/{self_registering}",
            role.name()
        )
    }

    /// Parses the URI of a certificate.
    #[must_use]
    pub fn parse(uri: &str) -> Option<Self> {
        let [
            scheme @ ("dfs:1" | "dfs:delegated-1"),
            role,
            id,
            name,
            issued_ms,
            expires_ms,
            authorities,
            self_registering,
        ] = uri.split('/').collect::<Vec<_>>()[..]
        else {
            return None;
        };

        Some(Self {
            id: u64::from_str_radix(id, 16).ok()?,
            name: check_name(name).ok()?,
            role: Role::named(role)?,
            issued_ms: issued_ms.parse().ok()?,
            expires_ms: expires_ms.parse().ok()?,
            authorities: authorities.parse().ok()?,
            self_registering: self_registering.parse().ok()?,
            delegated: scheme != "dfs:1",
        })
    }

    /// How long the certificate is valid.
    #[must_use]
    pub const fn lifetime_ms(&self) -> u64 {
        self.expires_ms.saturating_sub(self.issued_ms)
    }

    /// Whether a third of the certificate's lifetime has passed.
    #[must_use]
    pub const fn is_due(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.issued_ms) >= self.lifetime_ms() / 3
    }
}
