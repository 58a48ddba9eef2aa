//! Asynchronous changes of ACLs, as `cp -a` makes them for each file.
//!
//! An access ACL that differs from the current one only in what the mode shows is a chmod, and so is one that
//! says no more than a mode. Both can therefore go with a file's data. Adding an ACL always waits, which lets
//! the leader tell other clients that an inode has none without asking the lease holder.

use super::{OrWait, Order, require};
use crate::vfs::ClientState;
use dfs_proto::posix::acl::{Acl, Acls};
use dfs_proto::posix::credentials::SET_GID;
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
fn as_chmod(cred: &Cred, inode: &Permissions, wanted: Option<&Acl>) -> OrWait<v1::SetAttr> {
    let attr = &inode.attr;
    let mode = attr.mode & !0o777 | wanted.map_or(attr.mode & 0o777, Acl::mode);
    let chmod = v1::SetAttr { ino: attr.ino, mode: Some(mode), ..v1::SetAttr::default() };

    match wanted {
        // A chmod would clear set-group-id, and a removal does not.
        None if mode & SET_GID != 0 && !cred.in_group_or_capable(attr) => Err(WaitCause::Operation),
        Some(wanted) if !wanted.is_minimal() => {
            require(attr.has_acl, WaitCause::Operation)?;
            let result = Permissions { attr: Attr { mode, ..*attr }, ..inode.clone() };
            require(*result.access_acl().ok_or(WaitCause::NotCached)? == *wanted, WaitCause::Operation)?;
            Ok(chmod)
        }
        _ => Ok(v1::SetAttr { removes_acl: attr.has_acl, ..chmod }),
    }
}

impl ClientState {
    /// Sets or removes an access ACL.
    pub(in crate::vfs) fn access_acl_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        change: &mutation::Op,
    ) -> OrWait<()> {
        let (order, cred) = self.begin_async(cred)?;
        let inode = self.owned_inode(&order, &cred, ino)?;
        let wanted = new_acl(change)?;
        if wanted.is_none() && !inode.attr.has_acl {
            return Ok(());
        }

        let chmod = as_chmod(&cred, &inode, wanted.as_ref())?;
        require(!chmod.removes_acl || self.session.level() >= FeatureLevel::V8, WaitCause::Operation)?;
        if inode.attr.kind() == Kind::Dir {
            return self.set_in_order(&order, &cred, &chmod).map(drop);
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

    /// Replaces or removes a default ACL.
    pub(in crate::vfs) fn default_acl_async(
        &self,
        cred: &Cred,
        ino: InodeNo,
        change: &mutation::Op,
    ) -> OrWait<()> {
        let (order, cred) = self.begin_async(cred)?;
        let dir = self.owned_inode(&order, &cred, ino)?;
        let default = new_acl(change)?;
        let mut attr = dir.attr;
        if default.is_none() && !attr.has_default_acl {
            return Ok(());
        }

        // An earlier leader shows other clients the default ACL without asking the lease holder.
        let is_replacement = attr.has_default_acl && attr.nlink > 0;
        require(is_replacement && self.session.level() >= FeatureLevel::V8, WaitCause::Operation)?;
        require(!dir.lacks_acls(), WaitCause::NotCached)?;
        let acls = Acls { access: dir.access_acl().map(std::borrow::Cow::into_owned), default };
        require(self.may_charge(&attr, acls.bytes() as u64), WaitCause::Quota)?;

        let now = self.time_after(&[&attr]);
        let made = v1::Behind { made: Some(now), ..v1::Behind::default() };
        self.submit_async(&order, &cred, change.clone(), made, &attr, false)?;

        attr.has_default_acl = acls.default.is_some();
        attr.changed(now);
        self.cache.apply_local(&attr);
        self.cache.apply_local_acls(ino, acls);
        Ok(())
    }

    /// A write-leased inode whose ACLs `cred` may certainly change.
    fn owned_inode(&self, order: &Order<'_>, cred: &Cred, ino: InodeNo) -> OrWait<Permissions> {
        let attr = self.overlaid(self.write_leased_attr(ino)?);
        require(attr.kind() != Kind::Symlink, WaitCause::Operation)?;
        require(attr.flags == 0 && cred.owns_or_capable(&attr), WaitCause::Permission)?;
        self.check_reachable(order, &attr)?;
        Ok(self.cache.with_acls(attr))
    }
}
