//! Caller identity: the credentials with which a request goes to the masters.

use crate::procfs::{self, Rights};
use dfs_client::Client;
use dfs_proto::v1::Cred;
use fuser::Request;

/// The process that made a request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    gid: u32,
    pub thread: u32,
}

impl Caller {
    pub fn of(request: &Request) -> Self {
        // Only an idmapped mount omits the ids, and the mount does not offer FUSE_ALLOW_IDMAP. No user has the id -1.
        let (uid, gid) = (request.uid().unwrap_or(u32::MAX), request.gid().unwrap_or(u32::MAX));
        Self { uid, gid, thread: request.pid() }
    }

    /// Where groups do not count.
    pub fn without_groups(self) -> Cred {
        Cred { uid: self.uid, gid: self.gid, groups: Vec::new() }
    }

    /// With the supplementary groups as they are at this moment. Root's change nothing.
    pub fn cred(self) -> Cred {
        Cred { uid: self.uid, gid: self.gid, groups: self.rights().groups }
    }

    /// The credentials for a read-only request. The kernel has already admitted a caller that may read everything, such
    /// as a backup program, so the request goes to the masters as root. Under root squashing that would not help.
    pub fn reader(self, client: &Client) -> Cred {
        let rights = self.rights();
        if rights.reads_all && client.taken_for(&Cred::default()).is_root() {
            return Cred::default();
        }
        Cred { uid: self.uid, gid: self.gid, groups: rights.groups }
    }

    fn rights(self) -> Rights {
        if self.uid == 0 { Rights::default() } else { procfs::rights(self.thread) }
    }

    /// Whether it was sent SIGKILL: it will not see what becomes of its request.
    pub fn is_killed(self) -> bool {
        procfs::is_killed(self.thread)
    }
}
