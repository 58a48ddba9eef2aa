//! The decisions about share links, without I/O: which are accepted, and which have ended.

use dfs_proto::access::access_key::LINK_LIFETIME_MS_MAX;
use dfs_proto::limits::PATH_MAX;
use dfs_proto::v1::{CreateLinkRequest, IdentityKeysRow, IdentityRow, LinkId, ShareLinkRow};
use tonic::Status;

/// The most rows of one identity.
pub const LINKS_MAX: usize = 10_000;
const PASSWORD_HASH_MAX: usize = 128;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    #[error("a link lasts at most 30 days, and its path has at most {PATH_MAX} bytes")]
    Invalid,
    #[error("this identity has {LINKS_MAX} links: withdraw some, or wait until they expire")]
    TooMany,
}

impl From<LinkError> for Status {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Invalid => Self::invalid_argument(error.to_string()),
            LinkError::TooMany => Self::resource_exhausted(error.to_string()),
        }
    }
}

/// An identity that has links, at one moment.
pub struct Owner {
    pub identity: Option<IdentityRow>,
    pub keys: IdentityKeysRow,
    pub now_ms: u64,
}

impl Owner {
    pub fn has_ended(&self, link: &ShareLinkRow) -> bool {
        let is_active = self.identity.as_ref().is_some_and(|row| row.is_active(self.now_ms));
        !is_active || link.salt != self.keys.salt || link.expires_ms <= self.now_ms
    }

    pub fn new_link(&self, request: CreateLinkRequest) -> Result<ShareLinkRow, LinkError> {
        let CreateLinkRequest { number, path, ino, lifetime_ms, password_hash, .. } = request;
        let is_small = path.len() <= PATH_MAX && password_hash.len() <= PASSWORD_HASH_MAX;
        if !is_small || !(1..=LINK_LIFETIME_MS_MAX).contains(&lifetime_ms) {
            return Err(LinkError::Invalid);
        }

        Ok(ShareLinkRow {
            id: Some(LinkId { identity: self.keys.identity, number }),
            path,
            ino,
            created_ms: self.now_ms,
            expires_ms: self.now_ms + lifetime_ms,
            password_hash,
            salt: self.keys.salt,
        })
    }

    /// The row that gives way to a new one, if one must.
    pub fn make_room(&self, stored: &[ShareLinkRow]) -> Result<Option<LinkId>, LinkError> {
        if stored.len() < LINKS_MAX {
            return Ok(None);
        }
        stored.iter().find(|link| self.has_ended(link)).map(|link| link.id).ok_or(LinkError::TooMany)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> Owner {
        Owner { identity: Some(IdentityRow::default()), keys: IdentityKeysRow::default(), now_ms: 100 }
    }

    fn request(lifetime_ms: u64) -> CreateLinkRequest {
        CreateLinkRequest { number: lifetime_ms, lifetime_ms, ..CreateLinkRequest::default() }
    }

    #[test]
    fn a_link_ends_with_its_time_its_identity_or_its_secret_key() {
        let link = owner().new_link(request(10)).unwrap();
        assert!(!Owner { now_ms: 109, ..owner() }.has_ended(&link));
        for later in [
            Owner { now_ms: 110, ..owner() },
            Owner { identity: None, ..owner() },
            Owner { identity: Some(IdentityRow { revoked_ms: 1, ..IdentityRow::default() }), ..owner() },
            Owner { keys: IdentityKeysRow { salt: 1, ..IdentityKeysRow::default() }, ..owner() },
        ] {
            assert!(later.has_ended(&link));
        }
    }

    #[test]
    fn a_row_is_bounded_in_time_and_size() {
        for invalid in [
            request(0),
            request(LINK_LIFETIME_MS_MAX + 1),
            CreateLinkRequest { path: vec![b'/'; PATH_MAX + 1].into(), ..request(1) },
            CreateLinkRequest { password_hash: vec![1; PASSWORD_HASH_MAX + 1].into(), ..request(1) },
        ] {
            assert_eq!(owner().new_link(invalid), Err(LinkError::Invalid));
        }
    }

    #[test]
    fn at_the_limit_only_an_ended_link_gives_way() {
        let mut stored = vec![owner().new_link(request(10)).unwrap(); LINKS_MAX - 1];
        assert_eq!(owner().make_room(&stored), Ok(None));

        let short = owner().new_link(request(1)).unwrap();
        stored.push(short.clone());
        assert_eq!(owner().make_room(&stored), Err(LinkError::TooMany));
        assert_eq!(Owner { now_ms: 101, ..owner() }.make_room(&stored), Ok(short.id));
    }
}
