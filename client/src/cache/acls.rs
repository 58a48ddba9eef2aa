//! Cached ACLs, valid for one lease term like the attributes. A chmod or the removal of an ACL needs no update
//! here, because the attributes show both ([`Permissions`]).

use super::{Cache, Ticket};
use crate::leases::LeaseTerm;
use dfs_proto::InodeNo;
use dfs_proto::posix::acl::{Acl, Acls};
use dfs_proto::posix::permissions::Permissions;
use dfs_proto::v1::{Attr, InodeAcls};
use lru::LruCache;
use std::sync::Arc;

/// Enough for about 130,000 inodes with usual ACLs.
const BYTES_MAX: usize = 32 << 20;
/// What an inode takes beside its ACLs' entries.
const INODE_BYTES: usize = 170;

/// Its lock is taken before those of the attributes.
pub(super) struct AclCache {
    inodes: LruCache<InodeNo, (LeaseTerm, Arc<Acls>)>,
    bytes: usize,
}

impl AclCache {
    pub fn new() -> Self {
        Self { inodes: LruCache::unbounded(), bytes: 0 }
    }

    fn put(&mut self, ino: InodeNo, term: LeaseTerm, acls: Acls) {
        self.remove(ino);
        self.bytes += INODE_BYTES + acls.bytes();
        self.inodes.put(ino, (term, Arc::new(acls)));

        while self.bytes > BYTES_MAX
            && let Some((&oldest, _)) = self.inodes.peek_lru()
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, ino: InodeNo) {
        if let Some((_, acls)) = self.inodes.pop(&ino) {
            self.bytes -= INODE_BYTES + acls.bytes();
        }
    }
}

impl Cache {
    /// Adds the cached ACLs to an inode's attributes.
    #[must_use]
    pub fn with_acls(&self, attr: Attr) -> Permissions {
        if !attr.has_acl && !attr.has_default_acl {
            return attr.into();
        }

        let ino = InodeNo(attr.ino);
        let cached = self.acls.lock().inodes.get(&ino).cloned();
        match cached {
            Some((term, acls)) if self.leases.lasts(ino, term) && !self.is_changing_itself(ino) => {
                Permissions { attr, acls: Some(acls) }
            }
            _ => attr.into(),
        }
    }

    /// Caches the ACLs from a response, unless this client may have changed them since.
    pub fn put_acls(&self, ticket: &Ticket, sent: &InodeAcls) {
        let ino = InodeNo(sent.ino);
        let Some(term) = self.term_of(ticket, ino) else { return };
        let (Ok(access), Ok(default)) = (Acl::parse(&sent.access), Acl::parse(&sent.default)) else { return };

        // Checked under the lock: a change that ends later replaces or removes the entry.
        let mut acls = self.acls.lock();
        let lacks_changes = self.last_attr(ino).is_some_and(|known| known.version > sent.version);
        if !lacks_changes && !self.overtaken(ticket.taken, ino) && !self.is_changing_itself(ino) {
            acls.put(ino, term, Acls { access, default });
        }
    }

    /// Caches the ACLs that a new inode inherits under this client's write lease.
    pub fn inherit_acls(&self, ino: InodeNo, acls: Acls) {
        if let Some(term) = self.leases.term(ino) {
            self.acls.lock().put(ino, term, acls);
        }
    }

    /// Invalidates an inode's ACLs, because this client may have changed them.
    pub fn forget_acls(&self, ino: InodeNo) {
        self.changed(ino);
        self.acls.lock().remove(ino);
    }

    fn is_changing_itself(&self, ino: InodeNo) -> bool {
        !self.in_flight.is_empty() && self.in_flight.changes_itself(ino, self.leases.now())
    }
}
