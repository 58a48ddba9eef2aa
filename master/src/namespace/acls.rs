//! Sends ACLs together with the leases on their inodes. A client needs them for every permission check, and
//! would otherwise ask for each.

use super::reply::Answered;
use crate::state::{self, Kv};
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{Attr, InodeAcls};
use prost::Message;

/// Enough for a full directory page with ACLs of about 30 entries.
const BYTES_MAX: usize = 256 << 10;

/// Adds the ACLs of the inodes that a response shows and grants leases on.
pub fn attach(kv: &dyn Kv, Answered { reply, leases }: &mut Answered) {
    if !leases.is_empty()
        && let Some(body) = reply.answer.as_mut().and_then(|answer| answer.body.as_mut())
    {
        reply.acls = shown_in(kv, body, |ino| leases.contains(&ino));
    }
}

/// The ACLs of the `wanted` inodes in an answer. A client that lacks one asks for it, and then gets any error.
pub(super) fn shown_in(kv: &dyn Kv, body: &mut Body, wanted: impl Fn(InodeNo) -> bool) -> Vec<InodeAcls> {
    let with_acl = |attr: &Attr| (attr.has_acl || attr.has_default_acl).then_some(InodeNo(attr.ino));
    let mut inos: Vec<_> = body.attrs_mut().into_iter().filter_map(|attr| with_acl(attr)).collect();
    if let Body::Opened(opened) = body {
        inos.extend(opened.beside.iter().filter_map(|layout| with_acl(layout.attr.as_ref()?)));
    }

    let mut bytes = 0;
    let all = inos.into_iter().filter(|ino| wanted(*ino)).filter_map(|ino| state::acls_of(kv, ino).ok()?);
    all.take_while(|acls| {
        bytes += acls.encoded_len();
        bytes <= BYTES_MAX
    })
    .collect()
}
