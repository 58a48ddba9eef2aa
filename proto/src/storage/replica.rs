//! Where a replica lies.

use crate::v1::Replica;

impl Replica {
    /// The disks of its daemon. One, if the leader does not know.
    #[must_use]
    pub fn disk_count(&self) -> u64 {
        self.disks.max(1).into()
    }
}
