//! Who a process is, and how the reference models the identity of its mount.

use super::act::{Outcome, Side, lstat_at};
use super::op::Op;
use serde::{Deserialize, Serialize};
use std::io;

/// The ids of a process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl User {
    pub const ROOT: Self = Self { uid: 0, gid: 0, groups: Vec::new() };

    /// Makes these the effective ids of a process of root.
    fn assume(&self) {
        // SAFETY: the list is as long as the call is told.
        let has_worked = unsafe {
            libc::seteuid(0) == 0
                && libc::setgroups(self.groups.len(), self.groups.as_ptr()) == 0
                && libc::setegid(self.gid) == 0
                && libc::seteuid(self.uid) == 0
        };
        assert!(has_worked, "cannot become {self:?}: {}", io::Error::last_os_error());
    }
}

/// How the masters treat a process, where that differs from a local file system.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rights {
    /// The process is root, and they take it for this user.
    pub mapped_to: Option<User>,
    /// Even an open file needs search permission on its directories, as for a user identity.
    pub needs_search: bool,
}

impl Rights {
    /// Makes a call on the mount and in the reference. A call that the reference cannot model is left out.
    pub fn step(&self, [ours, theirs]: &mut [Side; 2], op: &Op) -> [Outcome; 2] {
        if let Some(user) = &self.mapped_to {
            return step_mapped(ours, theirs, user, op);
        }

        let outcome = ours.step(op);
        if self.needs_search && outcome.errno == libc::ESTALE && changes_hidden_file(theirs, op) {
            return left_out();
        }
        [outcome, theirs.step(op)]
    }
}

fn left_out() -> [Outcome; 2] {
    [(); 2].map(|()| Outcome { errno: libc::ECANCELED, ..Outcome::default() })
}

/// Whether it changes the attributes of an open file whose path the process may no longer search.
fn changes_hidden_file(side: &Side, op: &Op) -> bool {
    let is_hidden = |slot| {
        let found = std::fs::read_link(format!("/proc/self/fd/{}", side.fd(slot)))
            .and_then(std::fs::symlink_metadata);
        found.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    op.changes_attributes() && op.slots().into_iter().any(is_hidden)
}

/// A step as root on the mount, and as `user` in the reference. The kernel lets root do anything, so only dfs
/// checks it.
fn step_mapped(ours: &mut Side, theirs: &mut Side, user: &User, op: &Op) -> [Outcome; 2] {
    user.assume();
    // Whether dfs checks the directories above an inode depends on what the kernel has cached.
    let is_hidden = |path| lstat_at(theirs.root, path).err() == Some(libc::EACCES);
    let is_reachable = !op.resolved().into_iter().any(is_hidden) && !changes_hidden_file(theirs, op);
    let expected = is_reachable.then(|| theirs.step(op));
    User::ROOT.assume();
    let Some(expected) = expected else { return left_out() };

    // The leader lets an owner open a file whatever its mode, and leaves that check to the kernel.
    let owns = |path| lstat_at(theirs.root, path).is_ok_and(|stat| stat.st_uid == user.uid);
    let opens_own_file = matches!(op, Op::Open { path, .. } | Op::Truncate { path, .. } if owns(path));
    if opens_own_file && expected.errno == libc::EACCES {
        return left_out();
    }

    let mut outcome = ours.step(op);
    // The kernel's other checks come first here, so another of several errors may win.
    if outcome.errno != 0 && [libc::EACCES, libc::EPERM].contains(&expected.errno) {
        outcome.errno = expected.errno;
    }
    [outcome, expected]
}
