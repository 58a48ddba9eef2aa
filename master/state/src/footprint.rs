//! Operation footprints: the inodes and names that a mutation will touch, whose leases are recalled before it
//! is proposed; and the parts of a response that a lease holder's buffered writes may have outdated.

use super::context::find_dentry;
use super::kv::{Kv, Tx};
use super::permissions::acl;
use super::rows::corrupt;
use super::{keys, repair};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::operation::{Effect, Name};
use dfs_proto::posix::attr::CAPABILITY;
use dfs_proto::tree::{EDITS_XATTR, S3_XATTR};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Answer, Cred, query};
use std::io;

/// The names that a mutation creates, removes or replaces.
#[must_use]
pub fn names_of(op: &Op) -> Vec<(InodeNo, Bytes)> {
    op.describe().names().map(|name| (name.parent, name.name.clone())).collect()
}

/// The inode whose write lease holder may have outdated this response with buffered changes: to data, size,
/// times, owner, mode, xattrs or anything derived from them. None: no buffered change can affect the
/// response.
#[must_use]
pub fn shown_as_committed(request: &query::Op, answer: &Answer) -> Option<InodeNo> {
    let ino = match (request, answer.body.as_ref()?) {
        (query::Op::GetSlices(op), Body::Layout(_)) => op.ino,
        // A client waits for the master when it adds an ACL or a capability, or changes a default ACL.
        (query::Op::GetXattr(op), _) if op.name == acl::DEFAULT => return None,
        (query::Op::GetXattr(op), Body::Failure(_)) if [CAPABILITY, acl::ACCESS].contains(&&op.name[..]) => {
            return None;
        }
        (query::Op::GetXattr(op), _) => op.ino,
        (query::Op::ListXattr(op), _) => op.ino,
        // The attributes decide the result, whether access is granted or refused.
        (query::Op::Access(op), _) => op.ino,
        (_, Body::Entry(entry)) => entry.attr.as_ref()?.ino,
        _ => return None,
    };
    Some(InodeNo(ino))
}

/// Whether an xattr response may change once the client commits a file's buffered data and attributes. A
/// write clears capabilities, a change of mode changes or removes the ACL, and access to `user.` xattrs depends on mode and
/// owner.
#[must_use]
pub fn changes_with_bytes(request: &query::Op, cred: &Cred, answer: &Answer) -> bool {
    match (request, &answer.body) {
        (query::Op::GetXattr(op), _) if [S3_XATTR, EDITS_XATTR].contains(&&op.name[..]) => true,
        (query::Op::GetXattr(op), _) if op.name.starts_with(b"user.") => cred.uid != 0,
        (query::Op::GetXattr(op), Some(Body::Data(_))) => [CAPABILITY, acl::ACCESS].contains(&&op.name[..]),
        (query::Op::ListXattr(_), Some(Body::Names(list))) => {
            list.names.iter().any(|name| name == CAPABILITY || name == acl::ACCESS)
        }
        _ => false,
    }
}

/// The inodes whose attributes, entries or data a mutation may change, provided that its names still resolve
/// as they do now. Inodes that it creates are excluded: no other client knows them yet.
///
/// # Errors
/// The store's.
pub fn touched(kv: &dyn Kv, op: &Op) -> io::Result<Vec<InodeNo>> {
    let description = op.describe();
    let mut inos = Vec::from_iter(description.changes);
    if description.names().next().is_none() {
        return Ok(inos);
    }

    let tx = Tx::new(kv);
    let key = keys::cluster();
    let Some(cluster) = tx.row::<v1::ClusterRow>(&key)? else { return Ok(inos) };

    let hash_key =
        cluster.hash_key.as_ref().try_into().map_err(|_| corrupt(&key, "a hash key of the wrong length"))?;
    for Name { parent, name, effect } in description.names() {
        let found = find_dentry(&tx, hash_key, parent, name)?;
        let will_be_refused =
            (effect == Effect::Add && found.is_some()) || (effect == Effect::Remove && found.is_none());
        if will_be_refused {
            return Ok(Vec::new());
        }
        inos.push(parent);
        inos.extend(found.map(|dentry| InodeNo(dentry.ino)));
    }
    Ok(inos)
}

/// The inodes whose attributes or entries the repair of these faults may change.
///
/// # Errors
/// The store's.
pub fn repaired_inodes(kv: &dyn Kv, faults: &[v1::Fault]) -> io::Result<Vec<InodeNo>> {
    let tx = Tx::new(kv);
    let cluster = tx.row::<v1::ClusterRow>(&keys::cluster())?.unwrap_or_default();
    repair::touched(&tx, cluster.hash_key.as_ref().try_into().ok(), faults)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::FsError;
    use dfs_proto::v1::ErrorCode;

    fn get(name: &'static str) -> query::Op {
        query::Op::GetXattr(v1::GetXattr { ino: 7, name: Bytes::from_static(name.as_bytes()) })
    }

    fn names(name: &'static str) -> Answer {
        let names = vec![Bytes::from_static(name.as_bytes())];
        Answer { body: Some(Body::Names(v1::Names { names })) }
    }

    fn value() -> Answer {
        Answer { body: Some(Body::Data(Bytes::from_static(b"value"))) }
    }

    fn absent() -> Answer {
        Answer { body: Some(Body::Failure(FsError::from(ErrorCode::ErrorNoData).into())) }
    }

    #[test]
    fn what_another_client_changes_may_falsify_attributes_but_not_names_and_acls() {
        let hides = |op: &query::Op, answer: &Answer| shown_as_committed(op, answer).map(InodeNo::get);
        for (name, is_there, is_absent) in [
            ("trusted.x", Some(7), Some(7)),
            ("security.capability", Some(7), None),
            ("system.posix_acl_access", Some(7), None),
            ("system.posix_acl_default", None, None),
        ] {
            let hidden = (hides(&get(name), &value()), hides(&get(name), &absent()));
            assert_eq!(hidden, (is_there, is_absent), "{name}");
        }

        assert_eq!(hides(&query::Op::ListXattr(v1::ListXattr { ino: 7 }), &names("user.x")), Some(7));
        let lookup = query::Op::Lookup(v1::Lookup { parent: 1, name: Bytes::from_static(b"f") });
        let entry =
            v1::Entry { attr: Some(v1::Attr { ino: 7, ..v1::Attr::default() }), ..v1::Entry::default() };
        assert_eq!(hides(&lookup, &Answer { body: Some(Body::Entry(entry)) }), Some(7));
        assert_eq!(hides(&lookup, &absent()), None);
    }

    #[test]
    fn few_extended_attributes_change_with_the_bytes_of_a_file() {
        let root = Cred::default();
        let user = Cred { uid: 5, ..Cred::default() };
        for name in ["security.selinux", "trusted.x", "system.posix_acl_default"] {
            assert!(!changes_with_bytes(&get(name), &user, &value()), "{name}");
        }
        for name in ["security.capability", "system.posix_acl_access"] {
            assert!(changes_with_bytes(&get(name), &root, &value()), "{name}");
            assert!(!changes_with_bytes(&get(name), &root, &absent()), "{name}");
        }

        assert!(changes_with_bytes(&get("user.x"), &user, &absent()));
        assert!(!changes_with_bytes(&get("user.x"), &root, &value()));
        let list = query::Op::ListXattr(v1::ListXattr { ino: 7 });
        assert!(changes_with_bytes(&list, &user, &names("security.capability")));
        assert!(!changes_with_bytes(&list, &user, &names("user.x")));
    }
}
