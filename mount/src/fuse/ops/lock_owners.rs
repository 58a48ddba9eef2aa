//! The lock owners of an open file, whose locks its last close releases.

use fuser::LockOwner;
use parking_lot::{Mutex, MutexGuard};

/// The lock owners that have requested locks through an open file. A process's locks end with any close by
/// that process, which names the owner. Locks of the open file itself (flock, F_OFD_SETLK) end with its last
/// close, where the kernel names the owner only for flock.
#[derive(Default)]
pub struct LockOwners(Mutex<Vec<u64>>);

impl LockOwners {
    fn owners(&self) -> MutexGuard<'_, Vec<u64>> {
        self.0.lock()
    }

    pub fn save(&self) -> Vec<u64> {
        self.owners().clone()
    }

    pub fn restore(owners: Vec<u64>) -> Self {
        Self(Mutex::new(owners))
    }

    pub fn add(&self, owner: LockOwner) {
        let mut owners = self.owners();
        if !owners.contains(&owner.0) {
            owners.push(owner.0);
        }
    }

    /// A process has closed the file.
    pub fn closed_by(&self, owner: LockOwner) {
        self.owners().retain(|other| *other != owner.0);
    }

    /// Call on the last close. The remaining owners stand for the open file itself.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.owners())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_process_has_closed_is_locked_by_the_open_file() {
        let lockers = LockOwners::default();
        for owner in [1, 2, 1, 3] {
            lockers.add(LockOwner(owner));
        }
        lockers.closed_by(LockOwner(1));
        lockers.closed_by(LockOwner(4));
        assert_eq!(lockers.take(), [2, 3]);
        assert!(lockers.take().is_empty());
    }
}
