//! Extended attribute (xattr) operations: get, set, list, remove.

use crate::cache::Touched;
use crate::data::AttrSet;
use crate::vfs::{Client, ClientState, entry, unexpected};
use bytes::Bytes;
use dfs_proto::posix::acl;
use dfs_proto::posix::attr::CAPABILITY;
use dfs_proto::posix::permissions::Permissions;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, answer, mutation, query};
use dfs_proto::{FsError, FsResult, InodeNo, limits};

impl Client {
    /// Whether an inode is known to have no extended attribute of this name. [`Client::getxattr`] then needs
    /// no query.
    #[must_use]
    pub fn lacks_xattr(&self, ino: InodeNo, name: &[u8]) -> bool {
        let known = || self.inner.cache.attr(ino);
        check_xattr_name(name).is_ok() && known().is_some_and(|(attr, _)| lacks(&attr, name))
    }

    /// The value of an ACL's xattr, if the inode has that ACL and it is cached.
    #[must_use]
    pub fn cached_acl(&self, ino: InodeNo, name: &[u8]) -> Option<Bytes> {
        let value = match name {
            acl::ACCESS => self.inner.cached_permissions(ino)?.access_acl()?.encode(),
            acl::DEFAULT => self.inner.cached_permissions(ino)?.default_acl()?.encode(),
            _ => return None,
        };
        Some(value.into())
    }

    /// Whether an inode is known to have no extended attributes. [`Client::listxattr`] then needs no query.
    #[must_use]
    pub fn lacks_xattrs(&self, ino: InodeNo) -> bool {
        self.inner.cache.attr(ino).is_some_and(|(attr, _)| {
            attr.bare && !(attr.has_acl || attr.has_default_acl || attr.has_capability)
        })
    }

    /// The value of an extended attribute.
    ///
    /// # Errors
    /// ErrorNoData when there is none of that name, ErrorAccess, and the session's.
    pub async fn getxattr(&self, cred: &Cred, ino: InodeNo, name: &[u8]) -> FsResult<Bytes> {
        check_xattr_name(name)?;
        if self.lacks_xattr(ino, name) {
            return Err(ErrorCode::ErrorNoData.into());
        }

        if [acl::ACCESS, acl::DEFAULT].contains(&name)
            && let Some(known) = self.inner.cached_permissions(ino).filter(Permissions::lacks_acls)
        {
            Box::pin(self.inner.fetch_acls(&known.attr)).await;
        }
        if let Some(value) = self.cached_acl(ino, name) {
            return Ok(value);
        }
        if name == acl::ACCESS && self.cached_attr(ino).is_some_and(|(shown, _)| !shown.has_acl) {
            return Err(ErrorCode::ErrorNoData.into());
        }

        // The leader answers these by the mode and owner that it has.
        if (name.starts_with(b"user.") || name == acl::ACCESS) && self.inner.buffers_rights(ino) {
            Box::pin(self.inner.settle_attrs(ino)).await?;
        }

        let query = v1::GetXattr { ino: ino.get(), name: Bytes::copy_from_slice(name) };
        match self.inner.master.query(cred, query::Op::GetXattr(query)).await? {
            answer::Body::Data(value) => Ok(value),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets an extended attribute; `create`: only if it is new, `replace`: only if it is there.
    ///
    /// # Errors
    /// ErrorExists, ErrorNoData, ErrorTooBig, ErrorNotPermitted, and the session's.
    pub async fn setxattr(
        &self,
        cred: &Cred,
        ino: InodeNo,
        name: &[u8],
        value: &[u8],
        create: bool,
        replace: bool,
    ) -> FsResult<()> {
        check_xattr_name(name)?;
        if value.len() > limits::XATTR_VALUE_MAX {
            return Err(FsError::new(
                ErrorCode::ErrorTooBig,
                format!("a value of {} bytes; {} are allowed", value.len(), limits::XATTR_VALUE_MAX),
            ));
        }

        if name == CAPABILITY {
            // The commit of an earlier write would clear it.
            self.inner.flush_if_dirty(ino).await?;
        }

        let change = v1::SetXattr {
            ino: ino.get(),
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
            create,
            replace,
            lock: None,
        };
        self.change_xattr(cred, ino, name, mutation::Op::SetXattr(change)).await
    }

    /// Changes a file's Object Lock, once its buffered data is committed.
    pub(crate) async fn change_lock(&self, cred: &Cred, ino: InodeNo, lock: v1::ChangeLock) -> FsResult<()> {
        self.inner.flush_if_dirty(ino).await?;
        let name = dfs_proto::object_lock::XATTR;
        let change =
            v1::SetXattr { ino: ino.get(), name: name.into(), lock: Some(lock), ..v1::SetXattr::default() };
        self.change_xattr(cred, ino, name, mutation::Op::SetXattr(change)).await
    }

    /// The names of the extended attributes that the caller may see: `trusted.*` is for root.
    ///
    /// # Errors
    /// The session's.
    pub async fn listxattr(&self, cred: &Cred, ino: InodeNo) -> FsResult<Vec<Bytes>> {
        if let Some((attr, _)) = self.cached_attr(ino).filter(|(attr, _)| attr.bare && !attr.has_capability) {
            let acls = [acl::ACCESS, acl::DEFAULT].into_iter().filter(|name| !lacks(&attr, name));
            return Ok(acls.map(Bytes::from_static).collect());
        }

        if self.inner.buffered_attrs(ino).is_some_and(|set| set.removes_acl) {
            Box::pin(self.inner.settle_attrs(ino)).await?;
        }
        let query = query::Op::ListXattr(v1::ListXattr { ino: ino.get() });
        match self.inner.master.query(cred, query).await? {
            answer::Body::Names(names) => Ok(names.names),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// ErrorNoData, ErrorNotPermitted, and the session's.
    pub async fn removexattr(&self, cred: &Cred, ino: InodeNo, name: &[u8]) -> FsResult<()> {
        check_xattr_name(name)?;
        let change = v1::RemoveXattr { ino: ino.get(), name: Bytes::copy_from_slice(name) };
        self.change_xattr(cred, ino, name, mutation::Op::RemoveXattr(change)).await
    }

    /// Changes an xattr. It may be an ACL, which changes the mode, so the answer carries the attributes.
    async fn change_xattr(
        &self,
        cred: &Cred,
        ino: InodeNo,
        name: &[u8],
        change: mutation::Op,
    ) -> FsResult<()> {
        self.inner.session.before_change(&[], false).await?;
        let try_async = || match name {
            acl::ACCESS => self.inner.access_acl_async(cred, ino, &change),
            acl::DEFAULT => self.inner.default_acl_async(cred, ino, &change),
            _ => self.inner.xattr_async(cred, ino, name, &change),
        };
        let Err(cause) = try_async() else { return Ok(()) };

        let _waiting = self.inner.session.waiting(cause);
        let is_bare = || self.inner.cache.attr(ino).is_some_and(|(attr, _)| attr.bare);
        if is_bare() && Box::pin(self.inner.lease_siblings(cred, ino)).await && try_async().is_ok() {
            return Ok(());
        }

        if !self.inner.buffers_only_unseen_times(ino) {
            self.inner.settle_attrs(ino).await?;
        }
        let (finished, answer) = self.inner.change(cred, change, Touched::inode(ino)).await;
        // While this mutation is in flight, no other xattr change of the inode is asynchronous.
        self.inner.xattrs.forget(ino);
        if [acl::ACCESS, acl::DEFAULT].contains(&name) {
            self.inner.cache.forget_acls(ino);
        }

        match answer.and_then(entry) {
            Ok(attr) => {
                self.inner.cache.learn(&finished.ticket, &attr);
                self.inner.removed.keep(&attr);
                // The change may have been one of replicas or chunk size.
                self.inner.follow_policy(&attr);
                Ok(())
            }
            Err(error) => {
                self.inner.cache.forget_attr(ino);
                Err(error)
            }
        }
    }
}

impl ClientState {
    /// Whether a mode, owner or group waits for the commit of the file's data.
    fn buffers_rights(&self, ino: InodeNo) -> bool {
        self.buffered_attrs(ino).is_some_and(|set| set.changes_rights())
    }

    fn buffered_attrs(&self, ino: InodeNo) -> Option<AttrSet> {
        self.data.dirty(ino)?.set.map(|(set, _)| set)
    }

    /// Times affect no permission, and no crash shows the order of changes to a file without a name.
    fn buffers_only_unseen_times(&self, ino: InodeNo) -> bool {
        let Some(set) = self.buffered_attrs(ino) else { return false };
        let is_nameless = self.cache.attr(ino).is_some_and(|(attr, _)| attr.nlink == 0);
        is_nameless && !set.changes_rights()
    }
}

/// Whether the attributes show that an inode has no such extended attribute. The kernel asks for these before
/// each write and each change of owner.
fn lacks(attr: &Attr, name: &[u8]) -> bool {
    match name {
        CAPABILITY => !attr.has_capability,
        acl::ACCESS => !attr.has_acl,
        acl::DEFAULT => !attr.has_default_acl,
        // Not `user.*`: access to those depends on the caller, and every file shows some of them.
        _ => attr.bare && [&b"security."[..], b"trusted."].iter().any(|space| name.starts_with(space)),
    }
}

fn check_xattr_name(name: &[u8]) -> FsResult<()> {
    if name.is_empty() || name.len() > limits::XATTR_NAME_MAX {
        return Err(FsError::new(
            ErrorCode::ErrorRange,
            format!("an attribute name of {} bytes", name.len()),
        ));
    }
    Ok(())
}
