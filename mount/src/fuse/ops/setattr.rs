//! SETATTR handling. The kernel sends the same request for different system calls, so the handler uses
//! `/proc` to distinguish them.
//!
//! `chown(-1, -1)` by a non-owner, on a set-id file that is open for writing here, succeeds and changes
//! nothing. ext4 returns EPERM, but FUSE sends the same request before a write.

use super::files::File;
use super::locks::in_call;
use crate::fuse::caller::Caller;
use crate::fuse::file_cache::write_queue::EarlierWrites;
use crate::fuse::state::MountState;
use crate::procfs;
use dfs_client::OpenFlags;
use dfs_proto::posix::attr::CAPABILITY;
use dfs_proto::posix::capabilities::{Capabilities, Capability};
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;

/// The system calls that change an owner, as this machine has them.
const CHOWNS: &[libc::c_long] = &[
    libc::SYS_fchownat,
    libc::SYS_fchown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
];

/// The system calls for which overlayfs copies a file up, as this machine has them. None of the numbers is
/// one that a 32-bit program has for its chown(2).
const COPIERS: &[libc::c_long] = &[
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_renameat2,
    libc::SYS_linkat,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    libc::SYS_utimensat,
    libc::SYS_truncate,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_fsetxattr,
    // `renameat` of asm-generic/unistd.h, which rename(3) uses there.
    #[cfg(target_arch = "aarch64")]
    38,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_link,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
];

impl MountState {
    /// Changes attributes; `file`: the one through which a size is set.
    pub async fn setattr(
        self: &Arc<Self>,
        caller: Caller,
        change: v1::SetAttr,
        file: Option<&File>,
        earlier: EarlierWrites,
    ) -> FsResult<Attr> {
        if earlier.are_done()
            && let Some(attr) = self.setattr_as_owner(caller, &change)
        {
            return Ok(attr);
        }

        // Before any wait: the thread id of a killed caller can pass to another program.
        let cred = self.setattr_cred(caller, &change)?;
        let _locked = self.inodes.names.request_in(InodeNo(change.ino));
        if let (Some(file), Some(size)) = (file, change.size)
            && let Some(attr) = self.intercept_kernel_truncate(caller, file, size).await?
        {
            return Ok(attr);
        }
        if change.kill_priv && self.precedes_write(caller, &change).await? {
            return self.client.getattr(InodeNo(change.ino)).await;
        }

        earlier.wait().await;

        // The kernel holds pages back as long as a size is being set.
        let must_follow_writes = change.mtime.is_some() || change.flags.is_some_and(|flags| flags != 0);
        if change.size.is_none() && must_follow_writes {
            // Else the kernel could bring them later: the file would have the time of that, or be immutable
            // by then.
            self.cache.write_back_mapped_pages(InodeNo(change.ino)).await;
        }

        if let Some(privileged) = self.detect_copy_up(caller, &cred, &change).await {
            return self.chown_copied_up(&cred, change, &privileged).await;
        }

        if let Some(size) = change.size {
            let resize = self.resize(&cred, change);
            let attr = self.cache.truncate(InodeNo(change.ino), caller.thread, size, resize).await?;
            return Ok(self.cache.truncation_reply(attr).await);
        }

        self.hint_name(InodeNo(change.ino));
        let attr = self.client.setattr(&cred, change).await?;
        if change.uid.is_some() {
            self.inodes.chowned(&attr);
        }
        self.cache.record_setattr(caller.thread, &attr);
        Ok(attr)
    }

    /// Sets the permission bits or times of an inode that is not open, if that needs no wait. None: nothing
    /// was done.
    fn setattr_as_owner(&self, caller: Caller, change: &v1::SetAttr) -> Option<Attr> {
        let ino = InodeNo(change.ino);
        let may_need_groups =
            change.uid.or(change.gid).is_some() || change.mode.is_some_and(|mode| mode & PRIVILEGED != 0);
        if may_need_groups || change.kill_priv || self.cache.open.get(ino).is_some() {
            return None;
        }

        self.client.setattr_at_once(&caller.as_owner_of(self, ino)?, change)
    }

    async fn resize(&self, cred: &Cred, change: v1::SetAttr) -> FsResult<Attr> {
        match self.client.setattr(cred, change).await {
            Err(error) if error.code == ErrorCode::ErrorAccess && !change.by_handle => {
                self.resize_opened(cred, change).await
            }
            done => done,
        }
    }

    /// The credentials for a change. If only the kernel knows the caller (`idmap`), a chmod goes to the
    /// masters in the name of the owner that the kernel has checked, so that it fails after a chown on
    /// another mount.
    fn setattr_cred(&self, caller: Caller, change: &v1::SetAttr) -> FsResult<Cred> {
        let cred = caller.cred(self);
        if caller.has_ids() {
            return Ok(cred);
        }
        if change.kill_priv {
            // The kernel does not check who clears privileges by chown(2) with -1 twice.
            return Ok(cred.without_capabilities());
        }

        let is_chmod = change.uid.is_none() && change.gid.is_none() && change.size.is_none();
        let Some(mode) = change.mode.filter(|_| is_chmod && cred.uid == Cred::NOBODY) else {
            return Ok(cred);
        };

        let ino = InodeNo(change.ino);
        let checked = self.inodes.owner(ino);
        if mode & PRIVILEGED != 0 && !checked.is_some_and(|(_, is_settled)| is_settled) {
            // The kernel may have checked the previous owner.
            return Err(ErrorCode::ErrorNotPermitted.into());
        }
        let Some((uid, _)) = checked else { return Ok(cred) };

        let owner = Cred { uid, ..cred.without_capabilities() };
        let keeps_setgid = Capabilities::for_all_ids(Capability::Fsetid.bit());
        Ok(if self.client.accepts_capabilities() { owner.with_capabilities(&keeps_setgid) } else { owner })
    }

    /// Detects a copy-up by overlayfs, which sets a file's capability, its mode and then its owner. The
    /// request looks like chown(2), which would clear the first two; only the system call distinguishes them.
    /// Returns the attributes of a file that would lose privileges.
    async fn detect_copy_up(&self, caller: Caller, cred: &Cred, change: &v1::SetAttr) -> Option<Attr> {
        let owner = change.uid.is_some() && change.gid.is_some();
        if !owner || change.mode.is_some() || change.size.is_some() {
            return None;
        }
        // Known, as it was made and given its mode here just now.
        let (attr, _) = self.client.cached_attr(InodeNo(change.ino))?;
        let privileged = attr.kind() == v1::Kind::File && attr.is_privileged();
        let capable =
            [Capability::Chown, Capability::Fowner].into_iter().all(|each| cred.is_capable(each, &attr));
        (privileged && capable && in_call(caller.thread, COPIERS).await).then_some(attr)
    }

    /// Sets the owner and leaves the file its privileges.
    async fn chown_copied_up(&self, cred: &Cred, change: v1::SetAttr, privileged: &Attr) -> FsResult<Attr> {
        let ino = InodeNo(change.ino);
        let mode = Some(privileged.mode);
        if !privileged.has_capability {
            return self.client.setattr(cred, v1::SetAttr { mode, ..change }).await;
        }
        let capability = self.client.getxattr(cred, ino, CAPABILITY).await?;
        self.client.setattr(cred, v1::SetAttr { mode, ..change }).await?;
        self.client.setxattr(cred, ino, CAPABILITY, &capability, false, false).await?;
        self.client.getattr(ino).await
    }

    /// Truncates for a caller that may open the file for writing but not truncate it by name, as the kernel's
    /// NFS server lets the owner.
    async fn resize_opened(&self, cred: &Cred, change: v1::SetAttr) -> FsResult<Attr> {
        let to_write = OpenFlags { write: true, ..OpenFlags::default() };
        let open = self.client.open(cred, InodeNo(change.ino), to_write).await?;
        let resized = self.client.setattr(cred, v1::SetAttr { by_handle: true, ..change }).await;
        self.client.release(open).await?;
        resized
    }

    /// Whether the kernel sent this request before a write that clears privileges. It looks like chown(2)
    /// with -1 twice, which only the owner may do. The write clears the privileges itself.
    async fn precedes_write(&self, caller: Caller, change: &v1::SetAttr) -> FsResult<bool> {
        let cred = if caller.has_ids() { caller.without_groups() } else { caller.cred(self) };
        let uid = self.client.taken_for(&cred).uid;
        let ino = InodeNo(change.ino);
        if uid == 0 {
            // The kernel sends this before a write by root, which must clear only capabilities. A chown by
            // root also clears set-user-id, as does another user's write that overlayfs performs as root.
            // Only this request reveals that user.
            let others = procfs::user(caller.thread) != Some(0) || in_call(caller.thread, CHOWNS).await;
            return Ok(!others && self.is_open_for_writing(ino));
        }
        let attr = self.client.getattr(ino).await?;
        Ok(attr.uid != uid && attr.is_privileged() && self.is_open_for_writing(ino))
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, caller: Caller, ino: InodeNo, name: &[u8]) -> FsResult<()> {
        let _locked = self.inodes.names.request_in(ino);
        let removed = self.client.removexattr(&caller.xattr_cred(self, name), ino, name).await;
        self.xattr_changed(caller.thread, ino, name);
        // The kernel sends this before a write that only the open handle authorizes. The write itself removes
        // the capability.
        let refused = removed.as_ref().is_err_and(|error| error.code == ErrorCode::ErrorAccess);
        if refused && name == CAPABILITY && self.is_open_for_writing(ino) { Ok(()) } else { removed }
    }

    /// Whether a write by this caller may clear set-user-id or set-group-id. The kernel does not refresh the
    /// mode afterwards, and would run the program with its owner's rights while the old mode is cached.
    pub(in crate::fuse) fn may_end_privileges(&self, caller: Caller, ino: InodeNo) -> bool {
        let known = self.client.cached_attr(ino);
        self.client.taken_for(&caller.without_groups()).uid != 0
            && known.is_none_or(|(attr, _)| attr.mode & PRIVILEGED != 0)
    }

    pub(in crate::fuse) fn is_open_for_writing(&self, ino: InodeNo) -> bool {
        self.client.is_written(ino) && self.files.any(|file| file.open.ino == ino && file.open.flags.write)
    }
}
