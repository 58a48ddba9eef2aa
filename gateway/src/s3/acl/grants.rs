//! An S3 ACL: who may read and write, besides the owner.

use crate::s3::errors::{Result, refuse};
use s3s::dto;
use std::collections::BTreeMap;

/// As in a mode.
pub const READ: u32 = 4;
pub const WRITE: u32 = 2;

pub const EVERYONE_URI: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
pub const AUTHENTICATED_URI: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grantee {
    /// Also unsigned requests, if the operator allows them.
    Everyone,
    Authenticated,
    User(u32),
    Group(u32),
}

impl Grantee {
    fn is_public(self) -> bool {
        matches!(self, Self::Everyone | Self::Authenticated)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Grants(pub BTreeMap<Grantee, u32>);

impl Grants {
    pub fn add(&mut self, grantee: Grantee, permission: u32) {
        if permission != 0 {
            *self.0.entry(grantee).or_default() |= permission;
        }
    }

    pub fn is_public(&self) -> bool {
        self.0.keys().any(|grantee| grantee.is_public())
    }

    pub fn remove_public(&mut self) {
        self.0.retain(|grantee, _| !grantee.is_public());
    }

    /// Of `x-amz-acl`. An object's bucket may have another owner.
    pub fn canned(name: &str, bucket_owner: u32) -> Result<Self> {
        let granted = match name {
            "private" => return Ok(Self::default()),
            "public-read" => (Grantee::Everyone, READ),
            "public-read-write" => (Grantee::Everyone, READ | WRITE),
            "authenticated-read" => (Grantee::Authenticated, READ),
            "bucket-owner-read" => (Grantee::User(bucket_owner), READ),
            "bucket-owner-full-control" => (Grantee::User(bucket_owner), READ | WRITE),
            "aws-exec-read" | "log-delivery-write" => {
                refuse!(NotImplemented, "The ACL {name} is not supported.")
            }
            _ => refuse!(InvalidArgument, "The canned ACL is unknown."),
        };
        Ok(Self([granted].into()))
    }
}

/// Only an owner can change permissions, so a grant of that alone has no counterpart.
pub fn parse_permission(name: &str) -> Result<u32> {
    match name {
        dto::Permission::READ => Ok(READ),
        dto::Permission::WRITE => Ok(WRITE),
        dto::Permission::FULL_CONTROL => Ok(READ | WRITE),
        dto::Permission::READ_ACP | dto::Permission::WRITE_ACP => {
            refuse!(NotImplemented, "{name} cannot be granted: only the owner has it.")
        }
        _ => refuse!(MalformedACLError),
    }
}

/// The grantees in a header such as `x-amz-grant-read: id="ann", uri="…"`.
pub fn parse_grantees(list: &str) -> Result<Vec<dto::Grantee>> {
    let parse = |item: &str| {
        let (kind, value) = item.split_once('=').unwrap_or_default();
        let value = Some(value.trim().trim_matches('"').to_owned());
        let nobody = grantee(dto::Type::CANONICAL_USER);
        match kind.trim().to_ascii_lowercase().as_str() {
            "id" => Ok(dto::Grantee { id: value, ..nobody }),
            "uri" => Ok(dto::Grantee { uri: value, ..nobody }),
            "emailaddress" => Ok(dto::Grantee { email_address: value, ..nobody }),
            _ => refuse!(InvalidArgument, "A grantee has the form id=NAME or uri=URI."),
        }
    };
    list.split(',').map(parse).collect()
}

pub fn grantee(kind: &'static str) -> dto::Grantee {
    dto::Grantee {
        display_name: None,
        email_address: None,
        id: None,
        type_: dto::Type::from_static(kind),
        uri: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    #[test]
    fn a_canned_acl_is_mapped_or_refused() {
        assert!(Grants::canned("authenticated-read", 7).unwrap().is_public());
        assert_eq!(Grants::canned("bucket-owner-read", 7).unwrap().0, [(Grantee::User(7), READ)].into());
        assert_eq!(outcome(Grants::canned("log-delivery-write", 7)), "NotImplemented");
        assert_eq!(outcome(Grants::canned("public", 7)), "InvalidArgument");
    }

    #[test]
    fn a_header_lists_grantees_with_or_without_quotes() {
        let listed = parse_grantees(r#"id="ann", URI=a=b"#).unwrap();
        assert_eq!((listed[0].id.as_deref(), listed[1].uri.as_deref()), (Some("ann"), Some("a=b")));
        assert_eq!(outcome(parse_grantees("ann")), "InvalidArgument");
        assert_eq!(outcome(parse_permission("WRITE_ACP")), "NotImplemented");
    }
}
