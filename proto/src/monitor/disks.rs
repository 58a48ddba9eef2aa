//! What the leader, the `dfs` command and the console derive from the messages about disks.

use crate::storage::StorageClass;
use crate::v1::{ChangeDiskRequest, Disk, DiskChange};

impl Disk {
    /// `in use`, `draining`, `drained`, `failed`, or `unknown` while its daemon is silent.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match &self.dir {
            None => "unknown",
            Some(_) if !self.is_current => "unknown",
            Some(dir) if dir.failed => "failed",
            Some(dir) if dir.drained => "drained",
            Some(dir) if dir.draining => "draining",
            Some(_) => "in use",
        }
    }
}

impl ChangeDiskRequest {
    /// What its signature covers, and the audit log shows.
    #[must_use]
    pub fn purpose(&self) -> String {
        let verb = match self.change() {
            DiskChange::Drain => "drain".to_owned(),
            DiskChange::Undrain => "undrain".to_owned(),
            DiskChange::SetClass => format!("set --class {}", StorageClass(self.class)),
            DiskChange::Remove | DiskChange::None => "remove".to_owned(),
        };
        let flag = if self.force { " --force" } else { "" };
        format!("{verb}{flag} disk {:016x}:{}", self.node, self.path)
    }
}
