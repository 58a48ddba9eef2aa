//! The rows of share links, and of what identities have done with their keys. All errors are the store's.
//!
//! Nothing refers to a link, and a link keeps nothing alive. So its row may outlast its file or its identity.

use crate::context::ApplyContext;
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx};
use crate::rows::{OpResult, corrupt, decode};
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, IdentityKeysRow, LinkId, ShareLinkRow};
use std::io;

fn identity_key(identity: u64) -> Vec<u8> {
    keys::key(tag::IDENTITY_KEYS, &[identity], &[])
}

/// The newest link of an identity sorts first.
fn link_key(id: LinkId) -> Vec<u8> {
    keys::key(tag::SHARE_LINK, &[id.identity, !id.number], &[])
}

pub fn keys_of(kv: &dyn Kv, identity: u64) -> io::Result<IdentityKeysRow> {
    let row = Tx::new(kv).row(&identity_key(identity))?;
    Ok(row.unwrap_or_else(|| IdentityKeysRow { identity, ..IdentityKeysRow::default() }))
}

pub fn all_keys(kv: &dyn Kv) -> io::Result<Vec<IdentityKeysRow>> {
    Tx::new(kv).collect(&keys::table(tag::IDENTITY_KEYS), usize::MAX, decode)
}

/// Adds the identities that share a secret key with a named one: its parent, and all mount credentials.
pub fn with_relatives(kv: &dyn Kv, mut names: Vec<String>) -> io::Result<Vec<String>> {
    if names.is_empty() {
        return Ok(names);
    }

    for keys in all_keys(kv)?.iter().filter(|keys| !keys.mounts.is_empty()) {
        let mut family = Vec::new();
        for id in keys.mounts.iter().chain([&keys.identity]) {
            family.extend(super::identity(kv, *id)?.map(|row| row.name));
        }
        if family.iter().any(|name| names.contains(name)) {
            names.extend(family);
        }
    }
    Ok(names)
}

pub fn link(kv: &dyn Kv, id: LinkId) -> io::Result<Option<ShareLinkRow>> {
    Tx::new(kv).row(&link_key(id))
}

/// The next links of one identity or of all, ended ones included.
pub fn links(
    kv: &dyn Kv,
    identity: Option<u64>,
    after: Option<LinkId>,
    limit: usize,
) -> io::Result<Vec<ShareLinkRow>> {
    let (first, end) = keys::all_with(keys::key(tag::SHARE_LINK, identity.as_slice(), &[]));
    let from = after.map(|id| keys::successor(&link_key(id))).unwrap_or_default().max(first);
    if from >= end {
        return Ok(Vec::new());
    }
    Tx::new(kv).collect(&(from, end), limit, decode)
}

pub(crate) fn change(s: &mut ApplyContext<'_>, op: &v1::ChangeSharing) -> OpResult<Body> {
    if let Some(access) = &op.access {
        super::change(s, access)?;
    }

    for row in &op.keys {
        s.tx.put_row(identity_key(row.identity), row);
    }
    for id in &op.removed_links {
        s.tx.delete(link_key(*id));
    }
    for link in &op.links {
        s.tx.put_row(link_key(link.id.unwrap_or_default()), link);
    }
    Ok(Body::Empty(v1::Empty {}))
}

/// Fails unless a row of either table is readable, and is where it belongs.
pub(crate) fn check_row(key: &[u8], value: &[u8]) -> io::Result<()> {
    let expected = if key.first() == Some(&tag::SHARE_LINK) {
        link_key(decode::<ShareLinkRow>(key, value)?.id.unwrap_or_default())
    } else {
        identity_key(decode::<IdentityKeysRow>(key, value)?.identity)
    };
    if key == expected { Ok(()) } else { Err(corrupt(key, "a link or an identity's keys under another key")) }
}
