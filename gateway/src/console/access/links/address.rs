//! The query of a link: `ticket=TICKET`, a binding, and `path=PATH`. The ticket covers the other two.

use crate::console::request::request;
use crate::http::{self, Field};
use dfs_client::v1::{AccessKey, ShareLinkRow};
use dfs_proto::access::access_key::Grant;

/// What ties a link to its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binding {
    /// The number of its row.
    Stored(u64),
    /// Below level 7: the file's inode.
    Inode(u64),
    /// From release 0.2.0: nothing but the path.
    PathOnly,
}

impl Binding {
    fn parameter(self) -> Option<String> {
        match self {
            Self::Stored(number) => Some(format!("link={number}")),
            Self::Inode(ino) => Some(format!("file={ino}")),
            Self::PathOnly => None,
        }
    }
}

request! {
    pub struct LinkQuery {
        /// The link's signature.
        pub ticket: String,
        /// The number of a stored link.
        link: Field<u64>,
        /// The inode, in a link from below feature level 7.
        file: Field<u64>,
        /// The file. A link with a password does not reveal it.
        path: Vec<u8>,
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Address {
    pub binding: Binding,
    pub path: Vec<u8>,
}

impl Address {
    pub fn of_row(row: &ShareLinkRow) -> Self {
        let path = if row.password_hash.is_empty() { row.path.to_vec() } else { Vec::new() };
        Self { binding: Binding::Stored(row.id.unwrap_or_default().number), path }
    }

    pub fn parse(query: &LinkQuery) -> Option<Self> {
        let binding = match (&query.link, &query.file) {
            (Ok(Some(number)), Ok(None)) => Binding::Stored(*number),
            (Ok(None), Ok(Some(ino))) => Binding::Inode(*ino),
            (Ok(None), Ok(None)) => Binding::PathOnly,
            _ => return None,
        };
        (!query.path.contains(&0)).then(|| Self { binding, path: query.path.clone() })
    }

    /// What the ticket signs. No path has a zero byte, so nobody can take the binding off a link.
    pub fn subject(&self) -> Vec<u8> {
        let binding = self.binding.parameter().map(|text| format!("\0{text}")).unwrap_or_default();
        [&self.path, binding.as_bytes()].concat()
    }

    pub fn url(&self, key: &AccessKey, expires_ms: u64) -> String {
        let ticket = key.ticket(Grant::Share(&self.subject()), expires_ms);
        let path = (!self.path.is_empty()).then(|| format!("path={}", http::encode(&self.path)));

        let mut parts = vec![format!("/share?ticket={ticket}")];
        parts.extend(self.binding.parameter());
        parts.extend(path);
        parts.join("&")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Parameters;

    fn parse(query: &str) -> Option<Address> {
        Address::parse(&LinkQuery::from(&Parameters::parse(query)))
    }

    proptest::proptest! {
        #[test]
        fn an_address_is_read_back(number: u64, path in proptest::collection::vec(1..=255_u8, 0..20)) {
            for binding in [Binding::Stored(number), Binding::Inode(number), Binding::PathOnly] {
                let address = Address { binding, path: path.clone() };
                let url = address.url(&AccessKey::default(), 1);
                assert_eq!(parse(url.strip_prefix("/share?").unwrap()), Some(address));
            }
        }
    }

    #[test]
    fn each_binding_has_its_own_subject() {
        for (query, subject) in [("path=/a", "/a"), ("path=/a&file=7", "/a\0file=7"), ("link=7", "\0link=7")]
        {
            assert_eq!(parse(query).unwrap().subject(), subject.as_bytes());
        }
        for query in ["path=/a%00file=7", "link=7&file=7", "link=x"] {
            assert_eq!(parse(query), None, "{query}");
        }
    }
}
