//! The rights of overlayfs in its work directory.
//!
//! To create a name that a whiteout hides, overlayfs prepares the inode in `WORKDIR/work`, which has mode 000,
//! and renames it into place (`ovl_create_over_whiteout` in fs/overlayfs/dir.c):
//!
//! ```text
//!   LOOKUP, and MKNOD, MKDIR or SYMLINK    work/#1f
//!   SETXATTR  trusted.overlay.opaque       work/#1f                 a directory
//!   RENAME                                 work/#1f → upper/NAME    a directory: RENAME_EXCHANGE
//!   UNLINK                                 work/#1f                 a directory: the whiteout
//! ```
//!
//! It does so with the uid and gid of the user, and the capabilities of its mounter
//! (`ovl_override_creator_creds`). FUSE sends only the ids, and `/proc` shows only the user's capabilities.
//!
//! The request itself proves the mounter's. The kernel checks each call first, and no mode bit or ACL admits
//! anyone to a directory with mode 000. Its check could rest on outdated attributes, so a *work directory* is one
//! that this mount has created with that mode, and has never shown to the kernel with another mode or owner.
//!
//! The masters check the request as always, with capabilities over the ids of that owner and of the user.

use dfs_proto::posix::capabilities::{Capabilities, Capability};
use dfs_proto::v1::{Attr, Cred, Kind};

const WORK_NAME: &[u8] = b"work";
/// The marks of a directory that hides the lower layers, without and with the option `userxattr`.
pub const TRUSTED_OPAQUE: &[u8] = b"trusted.overlay.opaque";
pub const USER_OPAQUE: &[u8] = b"user.overlay.opaque";

/// What a request does in a directory.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    Search,
    Change,
    /// The whiteout that the name replaces is the mounter's, and may be in a sticky directory.
    MoveOut,
}

/// A request that the kernel has admitted to a work directory.
#[derive(Clone, Copy, Debug)]
pub struct Admitted {
    /// The directory's uid and gid.
    pub owner: (u32, u32),
    pub access: Access,
}

/// Whether a new inode looks like the directory that overlayfs creates each time it is mounted.
pub fn is_work_directory(name: &[u8], attr: &Attr) -> bool {
    name == WORK_NAME && attr.kind() == Kind::Dir && attr.mode & 0o777 == 0
}

impl Admitted {
    /// The capabilities of the request. `own`: those of the calling thread.
    pub fn capabilities(self, cred: &Cred, own: Option<Capabilities>) -> Capabilities {
        let (uid, gid) = self.owner;
        let overrides = Capability::DacOverride.bit();
        let mut found = match own {
            Some(own) if own.set & overrides != 0 => own,
            _ => Capabilities { set: 0, uids: Vec::new(), gids: Vec::new() },
        };

        // Then the request proves no more than `/proc` shows.
        let directory = Attr { uid, gid, ..Attr::default() };
        if cred.clone().with_capabilities(&found).is_capable(Capability::DacOverride, &directory) {
            return found;
        }

        found.set = match self.access {
            Access::Search => Capability::DacReadSearch.bit(),
            Access::Change => overrides,
            Access::MoveOut => overrides | Capability::Fowner.bit(),
        };
        found.uids.extend([uid..=uid, cred.uid..=cred.uid]);
        found.gids.extend([gid..=gid, cred.gid..=cred.gid]);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_capable(access: Access, own: Option<Capabilities>, capability: Capability, owner: u32) -> bool {
        let user = Cred { uid: 1000, gid: 1000, groups: Vec::new() };
        let capabilities = Admitted { owner: (7, 7), access }.capabilities(&user, own);
        let inode = Attr { uid: owner, gid: owner, ..Attr::default() };
        user.with_capabilities(&capabilities).is_capable(capability, &inode)
    }

    #[test]
    fn a_request_gets_only_what_its_step_needs_and_only_over_two_owners() {
        let over = |owner| is_capable(Access::MoveOut, None, Capability::DacOverride, owner);
        assert_eq!([7, 1000, 0, 1001].map(over), [true, true, false, false]);

        assert!(!is_capable(Access::Search, None, Capability::DacOverride, 7));
        assert!(!is_capable(Access::Change, None, Capability::Fowner, 7));
        assert!(!is_capable(Access::MoveOut, None, Capability::Chown, 7));
    }

    #[test]
    fn a_thread_that_could_enter_by_itself_gains_nothing() {
        let own = Capabilities::for_all_ids(Capability::DacOverride.bit());
        assert!(!is_capable(Access::MoveOut, Some(own), Capability::Fowner, 7));
    }
}
