//! Asynchronous changes of ACLs, as `cp -a` makes them for each file.
//!
//! A change of an ACL is durable when the call returns, unless it only expresses a mode. It is then a chmod,
//! and can go with a file's data.

use super::{OrWait, Order, require};
use crate::vfs::ClientState;
use dfs_proto::posix::acl::Acl;
use dfs_proto::posix::permissions::Permissions;
use dfs_proto::v1::{self, Attr, Cred, Kind, WaitCause, mutation};
use dfs_proto::{FeatureLevel, InodeNo};

/// The ACL that a change sets. None: it removes one.
fn new_acl(change: &mutation::Op) -> OrWait<Option<Acl>> {
    match change {
        mutation::Op::SetXattr(set) if !set.create && !set.replace => {
            Acl::parse(&set.value).ok().flatten().map(Some).ok_or(WaitCause::Operation)
        }
        mutation::Op::RemoveXattr(_) => Ok(None),
        _ => Err(WaitCause::Operation),
    }
}

/// The change of mode that gives an inode this access ACL.
fn as_chmod(inode: &Permissions, wanted: &Acl) -> OrWait<v1::SetAttr> {
    let attr = &inode.attr;
    let mode = attr.mode & !0o777 | wanted.mode();
    let chmod = v1::SetAttr { ino: attr.ino, mode: Some(mode), ..v1::SetAttr::default() };
    if wanted.is_minimal() {
        return Ok(v1::SetAttr { removes_acl: attr.has_acl, ..chmod });
    }

    require(attr.has_acl, WaitCause::Operation)?;
    let result = Permissions { attr: Attr { mode, ..*attr }, ..inode.clone() };
    require(*result.access_acl().ok_or(WaitCause::NotCached)? == *wanted, WaitCause::Operation)?;
    Ok(chmod)
}

impl ClientState {
    /// Sets an access ACL that only expresses a mode, or removes one that does not exist.
    pub(in crate::vfs) fn access_acl_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        change: &mutation::Op,
    ) -> OrWait<()> {
        let (mut order, cred) = self.begin_async(cred)?;
        let inode = self.owned_inode(&mut order, &cred, ino)?;
        let Some(wanted) = new_acl(change)? else {
            return require(!inode.attr.has_acl, WaitCause::Operation);
        };

        // Only the inherited ACL of a new inode is removed so: nobody has relied on it yet.
        let chmod = as_chmod(&inode, &wanted)?;
        let may_remove = self.session.leases().is_unshared(ino) && self.session.level() >= FeatureLevel::V8;
        require(!chmod.removes_acl || may_remove, WaitCause::Operation)?;
        if inode.attr.kind() == Kind::Dir {
            return self.set_in_order(&mut order, &cred, &chmod).map(drop);
        }

        // Another thread's write may be about to clear the other bits.
        require(inode.attr.mode & !0o777 == 0, WaitCause::Operation)?;
        drop(order);
        if self.set_with_data(&cred, &chmod).is_some() {
            Ok(())
        } else {
            self.set_async(&cred, &chmod).map(drop)
        }
    }

    /// Sets the default ACL that a directory already has, which changes only its ctime, or removes one that does
    /// not exist.
    pub(in crate::vfs) fn default_acl_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        change: &mutation::Op,
    ) -> OrWait<()> {
        let (mut order, cred) = self.begin_async(cred)?;
        let dir = self.owned_inode(&mut order, &cred, ino)?;
        let Some(wanted) = new_acl(change)? else {
            return require(!dir.attr.has_default_acl, WaitCause::Operation);
        };

        require(dir.default_acl() == Some(&wanted), WaitCause::Operation)?;
        self.set_in_order(&mut order, &cred, &v1::SetAttr { ino: ino.get(), ..v1::SetAttr::default() })
            .map(drop)
    }

    /// A write-leased inode whose ACLs `cred` may certainly change.
    fn owned_inode(&self, order: &mut Order<'_>, cred: &Cred, ino: InodeNo) -> OrWait<Permissions> {
        let attr = self.overlaid(self.write_leased_attr(ino)?);
        require(attr.kind() != Kind::Symlink, WaitCause::Operation)?;
        require(attr.flags == 0 && cred.owns_or_capable(&attr), WaitCause::Permission)?;
        self.check_reachable(order, &attr)?;
        Ok(self.cache.with_acls(attr))
    }
}
