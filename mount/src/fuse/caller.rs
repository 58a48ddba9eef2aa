//! Caller identity: the credentials with which a request goes to the masters.
//!
//! The kernel checks every call, but against attributes that may be stale. The masters check it again, so
//! they need the caller's groups and capabilities too. FUSE does not send those; they come from `/proc`.
//!
//! With the `idmap` option the kernel sends no caller ids at all, on any mount (`fuse_get_req` in
//! fs/fuse/dev.c), and never the mapping. The ids then come from `/proc` as well. They mean nothing on an
//! idmapped mount, so the kernel's check is the only one for a caller that may be using such a mount.
//!
//! The mount never decides whether a capability applies to an inode. Another client could change the owner
//! before the masters apply the request.
//!
//! An idmapped mount must be attached: through a detached one, the leader checks the caller's unmapped ids.
//! With `idmap`, overlayfs acts with the rights of the calling process, not with those of its mounter.

use super::overlay::{self, Access, Admitted};
use super::state::MountState;
use crate::procfs::{self, Rights};
use dfs_proto::InodeNo;
use dfs_proto::posix::attr::POLICY_PREFIX;
use dfs_proto::posix::capabilities::{Capabilities, Capability};
use dfs_proto::v1::Cred;
use fuser::{Owner, Request};

/// In place of an id that the kernel has not sent. No user or group has it.
const NO_ID: u32 = u32::MAX;

/// The process that made a request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    pub thread: u32,
    /// The owner of the inode that the request creates, if it creates one.
    owner: Option<Owner>,
    /// Set for a request in the work directory of an overlayfs.
    admitted: Option<Admitted>,
}

impl Caller {
    pub fn of(request: &Request) -> Self {
        let uid = request.uid().unwrap_or(NO_ID);
        let gid = request.gid().unwrap_or(NO_ID);
        Self { uid, gid, thread: request.pid(), owner: None, admitted: None }
    }

    /// The caller of a request that may create an inode.
    pub fn creating(request: &Request, owner: impl Into<Option<Owner>>) -> Self {
        Self { owner: owner.into(), ..Self::of(request) }
    }

    /// The caller of a request about a name in `dir`, for which the kernel has checked this access.
    pub fn within(self, fs: &MountState, dir: InodeNo, access: Access) -> Self {
        if self.uid == 0 {
            return self;
        }
        Self { admitted: fs.inodes.closed_owner(dir).map(|owner| Admitted { owner, access }), ..self }
    }

    /// Whether the kernel has sent the caller's ids.
    pub fn has_ids(self) -> bool {
        self.uid != NO_ID
    }

    /// Where groups and capabilities do not count.
    pub fn without_groups(self) -> Cred {
        Cred { uid: self.uid, gid: self.gid, groups: Vec::new() }
    }

    /// The credentials of root or of an inode's owner, whose access to it does not depend on groups. They
    /// spare a read of `/proc`, but lack capabilities and hold only for now: use them for an attempt that does
    /// not wait, and [`Caller::cred`] if that fails.
    pub fn as_owner_of(self, fs: &MountState, ino: InodeNo) -> Option<Cred> {
        let owns = || fs.client.cached_attr(ino).is_some_and(|(attr, _)| attr.uid == self.uid);
        (self.uid == 0 || (self.has_ids() && owns())).then(|| self.without_groups())
    }

    /// With the supplementary groups and capabilities as they are at this moment. Root's change nothing.
    pub fn cred(self, fs: &MountState) -> Cred {
        self.cred_with(fs, self.rights())
    }

    /// The credentials for a change of an extended attribute. Only the masters check who sets a storage
    /// policy.
    pub fn xattr_cred(self, fs: &MountState, name: &[u8]) -> Cred {
        let cred = self.cred(fs);
        if !self.has_ids() && name.starts_with(POLICY_PREFIX) { cred.without_capabilities() } else { cred }
    }

    /// The credentials with which overlayfs marks a directory in its work directory as opaque. None: this is
    /// another request.
    pub fn opaque_cred(self, fs: &MountState, ino: InodeNo, name: &[u8]) -> Option<Cred> {
        if self.uid == 0
            || !self.has_ids()
            || ![overlay::TRUSTED_OPAQUE, overlay::USER_OPAQUE].contains(&name)
        {
            return None;
        }
        let alias = fs.inodes.aliases.latest(ino, |_| true)?;
        fs.inodes.closed_owner(alias.dir)?;

        // The kernel demands CAP_SYS_ADMIN for it, whatever attributes it has cached (`xattr_permission`).
        if name == overlay::TRUSTED_OPAQUE {
            return Some(Cred::default());
        }

        // The directory may lack write permission, which its owner could add.
        let over_own = Admitted { owner: (self.uid, self.gid), access: Access::Change };
        Some(Self { admitted: Some(over_own), ..self }.cred(fs))
    }

    /// The credentials for a read-only request. The kernel has already admitted a caller that may read
    /// everything, such as a backup program, so the request goes to the masters as root. Under root squashing
    /// that would not help.
    pub fn reader(self, fs: &MountState) -> Cred {
        let rights = self.rights();
        if rights.reads_all && fs.client.taken_for(&Cred::default()).is_root() {
            return Cred::default();
        }
        self.cred_with(fs, rights)
    }

    fn rights(self) -> Rights {
        if self.uid == 0 { Rights::default() } else { procfs::rights(self.thread) }
    }

    fn cred_with(self, fs: &MountState, rights: Rights) -> Cred {
        let (cred, capabilities) = if self.has_ids() {
            let capabilities = match rights.ids {
                // overlayfs and the NFS server act for other users, who do not have the thread's
                // capabilities.
                Some((uid, _)) if uid != self.uid => procfs::mounter_capabilities(self.thread, self.uid),
                _ => rights.capabilities,
            };
            let cred = Cred { groups: rights.groups, ..self.without_groups() };
            let capabilities = match self.admitted {
                Some(admitted) => Some(admitted.capabilities(&cred, capabilities)),
                None => capabilities,
            };
            (cred, capabilities)
        } else {
            self.identify(fs, rights)
        };

        match capabilities {
            Some(capabilities) if !cred.is_root() && fs.client.accepts_capabilities() => {
                cred.with_capabilities(&capabilities)
            }
            _ => cred,
        }
    }

    /// The credentials and capabilities of a caller whose ids the kernel has not sent.
    fn identify(self, fs: &MountState, rights: Rights) -> (Cred, Option<Capabilities>) {
        let owner = self.owner.map(|owner| (owner.uid, owner.gid));
        match rights.ids {
            Some((uid, gid))
                if owner.is_none_or(|owner| owner == (uid, gid))
                    && (uid == 0 || !fs.mounts.has_idmapped(self.thread)) =>
            {
                (Cred { uid, gid, groups: rights.groups }, rights.capabilities)
            }
            // A failure to read `/proc` must not grant anything. Thread 0 is outside this pid namespace.
            None if self.thread != 0 && owner.is_none() => (Cred::nobody(), None),
            _ => {
                // Not root: that would also keep set-user-id in a truncate, and list `trusted.` xattrs.
                let (uid, gid) = owner.unwrap_or((Cred::NOBODY, Cred::NOBODY));
                (Cred { uid, gid, groups: Vec::new() }, Some(Capabilities::for_all_ids(Capability::ALL)))
            }
        }
    }

    /// Whether it was sent SIGKILL: it will not see what becomes of its request.
    pub fn is_killed(self) -> bool {
        procfs::is_killed(self.thread)
    }
}
