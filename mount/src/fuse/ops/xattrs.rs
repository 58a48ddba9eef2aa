//! Extended attributes: set, get and list.

use crate::fuse::caller::Caller;
use crate::fuse::convert::name;
use crate::fuse::errno::errno;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::reply::{Responder, at_once};
use crate::fuse::state::{Dfs, MountState};
use crate::fuse::xattr_cache::{Key, Validity, is_plain};
use bytes::Bytes;
use dfs_client::bucket_marks::COPY_XATTR;
use dfs_proto::v1::{Attr, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use fuser::{Errno, ReplyEmpty, ReplyXattr, Request, XattrFlags};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Where SELinux keeps a file's label.
const SELINUX_XATTR: &[u8] = b"security.selinux";

impl Dfs {
    pub fn serve_setxattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        key: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        reply: ReplyEmpty,
    ) {
        let ino = self.inode(node);
        let key = name(key);
        let value = Bytes::copy_from_slice(value);
        let create = flags.contains(XattrFlags::XATTR_CREATE);
        let replace = flags.contains(XattrFlags::XATTR_REPLACE);
        self.change(request, reply, move |fs, caller| async move {
            let _locked = fs.inodes.names.request_in(ino);
            let cred = caller.opaque_cred(&fs, ino, &key).unwrap_or_else(|| caller.xattr_cred(&fs, &key));
            fs.hint_name(ino);
            Box::pin(fs.mark_bucket_copy(&cred, ino, &key)).await?;

            let set = fs.client.setxattr(&cred, ino, &key, &value, create, replace).await;
            fs.xattr_changed(caller.thread, ino, &key);
            set
        });
    }

    pub fn serve_getxattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        key: &OsStr,
        buffer_size: u32,
        reply: ReplyXattr,
    ) {
        let ino = self.inode(node);
        let fs = &self.0;
        // As on file systems without SELinux labels: ls(1) requests the label of every file until it gets
        // EOPNOTSUPP.
        let unsupported = !fs.has_selinux && key.as_bytes() == SELINUX_XATTR;
        let none = if unsupported { Errno::EOPNOTSUPP } else { errno(ErrorCode::ErrorNoData) };

        // Of every file that is listed the kernel wants to know the ACL, and Samba the DOS attributes.
        let lacks_plain =
            || is_plain(key.as_bytes()) && fs.leased_attr(ino).is_some_and(|(attr, _)| attr.bare);
        let lacks = || (lacks_plain() || fs.client.lacks_xattr(ino, key.as_bytes())).then_some(());
        let Some(reply) = at_once(reply, lacks, |reply, ()| reply.error(none)) else { return };

        let acl = || fs.client.cached_acl(ino, key.as_bytes());
        let respond = |reply, acl: Bytes| Responder::at_once(request, reply).value(&acl, buffer_size);
        let Some(reply) = at_once(reply, acl, respond) else { return };

        let key = name(key);
        let caller = Caller::of(request);
        fs.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            match fs.getxattr(caller, ino, key).await {
                Ok(value) => answer.value(&value, buffer_size),
                Err(error) if error.code == ErrorCode::ErrorNoData => answer.refuse(none),
                Err(error) => answer.fail(&error),
            }
        });
    }

    pub fn serve_listxattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        buffer_size: u32,
        reply: ReplyXattr,
    ) {
        let ino = self.inode(node);
        let caller = Caller::of(request);
        let lacks = || self.0.client.lacks_xattrs(ino).then_some(());
        let respond = |reply, ()| Responder::at_once(request, reply).value(&[], buffer_size);
        let Some(reply) = at_once(reply, lacks, respond) else { return };

        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            match fs.listxattr(caller, ino).await {
                Ok(list) => answer.value(&list, buffer_size),
                Err(error) => answer.fail(&error),
            }
        });
    }
}

impl MountState {
    async fn getxattr(&self, caller: Caller, ino: InodeNo, name: Bytes) -> FsResult<Bytes> {
        let fetch = async { self.client.getxattr(&caller.reader(self), ino, &name).await };
        match self.leased_attr(ino).filter(|_| is_plain(&name)) {
            None => fetch.await,
            Some((_, validity)) => self.cached_xattr(caller, ino, Some(name.clone()), validity, fetch).await,
        }
    }

    /// The names, each followed by a zero byte.
    async fn listxattr(&self, caller: Caller, ino: InodeNo) -> FsResult<Bytes> {
        let fetch = async {
            let mut names = self.client.listxattr(&caller.cred(self), ino).await?;
            // `rsync -X` would remove the mark, which its source lacks.
            names.retain(|name| name[..] != *COPY_XATTR);
            Ok(names.iter().flat_map(|name| [name, &b"\0"[..]]).flatten().copied().collect())
        };
        // A write removes `security.capability`.
        match self.leased_attr(ino).filter(|(attr, _)| !attr.has_capability) {
            None => fetch.await,
            Some((_, validity)) => self.cached_xattr(caller, ino, None, validity, fetch).await,
        }
    }

    fn leased_attr(&self, ino: InodeNo) -> Option<(Attr, Validity)> {
        let (attr, _) = self.client.cached_attr(ino)?;
        Some((attr, Validity::new(&attr, self.client.lease_term(ino)?)))
    }

    async fn cached_xattr(
        &self,
        caller: Caller,
        ino: InodeNo,
        name: Option<Bytes>,
        validity: Validity,
        fetch: impl Future<Output = FsResult<Bytes>>,
    ) -> FsResult<Bytes> {
        // With `-o idmap`, all users would share their entries.
        if !caller.has_ids() {
            return fetch.await;
        }

        let key = Key { ino: ino.get(), uid: caller.uid, name };
        if let Some(value) = self.xattrs.get(&key, validity) {
            return value.ok_or_else(|| ErrorCode::ErrorNoData.into());
        }

        let value = fetch.await;
        let is_answered = value.as_ref().err().is_none_or(|error| error.code == ErrorCode::ErrorNoData);
        if is_answered && self.leased_attr(ino).is_some_and(|(_, now)| now == validity) {
            self.xattrs.put(key, validity, value.as_deref().ok());
        }
        value
    }
}
