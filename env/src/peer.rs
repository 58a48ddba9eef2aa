//! Who a connection comes from: the identity that its certificate names, in a URI among the subject
//! alternative names.

use dfs_proto::access::check_name;
use dfs_proto::v1::{Cred, Role};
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
    /// The key is that of a gateway or a mount's user, who acts as the identity. The id is then not derived
    /// from the key.
    pub delegated: bool,
    /// The key is that of a mount's user.
    pub personal: Option<Box<Personal>>,
}

/// The rule of a personal certificate, which replaces that of its identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Personal {
    pub user: Cred,
    pub root: u64,
    pub read_only: bool,
    /// A hash of the identity's rule, from which this one was derived.
    pub origin: u64,
}

impl Personal {
    fn uri_fields(&self) -> String {
        let Self { user, root, read_only, origin } = self;
        let ids: Vec<_> = [user.uid, user.gid].iter().chain(&user.groups).map(u32::to_string).collect();
        format!("{root}/{read_only}/{origin:016x}/{}", ids.join(","))
    }

    fn parse(fields: &[&str]) -> Option<Self> {
        let [root, read_only, origin, ids] = fields else { return None };
        let ids: Vec<u32> = ids.split(',').map(|id| id.parse().ok()).collect::<Option<_>>()?;
        let [uid, gid, ref groups @ ..] = ids[..] else { return None };

        Some(Self {
            user: Cred { uid, gid, groups: groups.to_vec() },
            root: root.parse().ok()?,
            read_only: read_only.parse().ok()?,
            origin: u64::from_str_radix(origin, 16).ok()?,
        })
    }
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
        let Self { id, name, role, issued_ms, expires_ms, authorities, self_registering, .. } = self;
        let role = role.name();
        let fields =
            format!("{role}/{id:016x}/{name}/{issued_ms}/{expires_ms}/{authorities}/{self_registering}");

        match &self.personal {
            Some(personal) => format!("dfs:personal-1/{fields}/{}", personal.uri_fields()),
            None if self.delegated => format!("dfs:delegated-1/{fields}"),
            None => format!("dfs:1/{fields}"),
        }
    }

    /// Parses the URI of a certificate.
    #[must_use]
    pub fn parse(uri: &str) -> Option<Self> {
        let fields: Vec<_> = uri.split('/').collect();
        let (&[scheme, role, id, name, issued_ms, expires_ms, authorities, self_registering], rest) =
            fields.split_first_chunk()?;
        let personal = match (scheme, rest) {
            ("dfs:1" | "dfs:delegated-1", []) => None,
            ("dfs:personal-1", _) => Some(Box::new(Personal::parse(rest)?)),
            _ => return None,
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
            personal,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_personal_rule_is_never_dropped_from_a_uri() {
        let uri =
            "dfs:personal-1/user/00000000000000ff/lab/1/2/3/false/77/true/0000000000000abc/1000,100,4,24";
        let subject = Subject::parse(uri).unwrap();
        let user = Cred { uid: 1000, gid: 100, groups: vec![4, 24] };
        let expected = Personal { user, root: 77, read_only: true, origin: 0xabc };
        assert_eq!((subject.personal.as_deref(), subject.delegated), (Some(&expected), true));
        assert_eq!(subject.uri(), uri);

        let without_rule = "dfs:personal-1/user/00000000000000ff/lab/1/2/3/false";
        let other_scheme = uri.replace("personal-1", "delegated-1");
        for invalid in [without_rule, &other_scheme, &uri.replace(",100,4,24", ""), &format!("{uri},")] {
            assert_eq!(Subject::parse(invalid), None, "{invalid}");
        }
    }
}
