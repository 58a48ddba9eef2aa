//! Chooses the disk for a new file.

use super::{BUSY_FOR, DataDir, Dirs};
use dfs_proto::error::ErrorCode;
use dfs_proto::storage::StorageClass;
use dfs_proto::{FsError, FsResult};
use std::cmp::Reverse;
use std::sync::Arc;
use tokio::time::Instant;

/// A disk gets no new chunks while another has this many times its free space.
const FREE_SPACE_RATIO: u64 = 8;

/// The class of the disk for a new file.
#[derive(Clone, Copy, Debug, Default)]
pub struct WantedClass {
    pub class: StorageClass,
    /// The file must not spill over to a disk of another class.
    pub is_strict: bool,
}

impl WantedClass {
    #[must_use]
    pub const fn preferably(class: StorageClass) -> Self {
        Self { class, is_strict: false }
    }
}

impl Dirs {
    /// As [`Self::place_in`], for a file without a class.
    ///
    /// # Errors
    /// ERROR_IO when every directory has failed.
    pub fn place(&self, bytes: u64) -> FsResult<Arc<DataDir>> {
        self.place_in(WantedClass::default(), bytes, bytes)
    }

    /// The directory for a new file that needs `least` bytes now and may grow to `bytes`: the idle one with the
    /// most free space. Busy ones take turns. A stalled or nearly full disk is chosen only if all are, and one of
    /// another class only if none of this class can take the file.
    ///
    /// # Errors
    /// ERROR_IO when every directory has failed; ERROR_NO_SPACE or ERROR_UNAVAILABLE instead of leaving
    /// a strict class.
    pub fn place_in(&self, wanted: WantedClass, least: u64, bytes: u64) -> FsResult<Arc<DataDir>> {
        let class = wanted.class;
        let mut placements = self.placements.lock();
        let now = Instant::now();
        let moves = |dir: &DataDir| dir.stalled_for() < self.patience;
        let mut open = self.open();

        let needed = if class == StorageClass::NONE { self.ample_room(&open, bytes) } else { least };
        let fits = |dir: &Arc<DataDir>| dir.class() == class && self.room(dir) >= needed;
        let suitable: Vec<_> = open.iter().filter(|dir| fits(dir) && moves(dir)).cloned().collect();
        if !suitable.is_empty() {
            open = suitable;
        } else if wanted.is_strict && class != StorageClass::NONE {
            return Err(if open.iter().any(fits) {
                FsError::new(ErrorCode::ErrorUnavailable, format!("the disks of class {class} have stalled"))
            } else {
                FsError::new(ErrorCode::ErrorNoSpace, format!("no disk of class {class} has space"))
            });
        }

        let ample = self.ample_room(&open, bytes);
        let rank = |dir: &&Arc<DataDir>| {
            let has_room = self.room(dir) >= ample;
            let moves = moves(dir);
            let estimate = dir.estimate.lock();
            let waits = has_room && estimate.busy_until.is_some_and(|until| now < until);
            (moves, has_room, Reverse(waits.then_some(estimate.last_placement)), estimate.free_bytes)
        };
        let none = || FsError::new(ErrorCode::ErrorIo, "every data directory has failed");
        let dir = open.iter().max_by_key(rank).ok_or_else(none)?;

        *placements += 1;
        let mut estimate = dir.estimate.lock();
        estimate.last_placement = *placements;
        estimate.busy_until = Some(now + BUSY_FOR);
        Ok(Arc::clone(dir))
    }

    /// With less free space, a disk is nearly full beside these.
    fn ample_room(&self, dirs: &[Arc<DataDir>], bytes: u64) -> u64 {
        dirs.iter().map(|dir| self.room(dir) / FREE_SPACE_RATIO).fold(bytes.max(1), u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::dirs::tests::{dirs, nth};
    use std::path::Path;

    #[tokio::test(start_paused = true)]
    async fn busy_disks_take_turns_unless_one_is_nearly_full() {
        let dirs = dirs(None);
        let place = |bytes| dirs.place(bytes).expect("free space").path.display().to_string();
        assert_eq!([0; 4].map(place), ["/b", "/a", "/b", "/a"]);
        assert_eq!([1000; 2].map(place), ["/b", "/b"]);

        tokio::time::advance(BUSY_FOR).await;
        assert_eq!(place(0), "/b");
        nth(&dirs, 0).account(800, 0);
        assert_eq!([0; 2].map(place), ["/b", "/b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_chunks_go_to_the_healthy_idle_directory_with_most_free_space() {
        let dirs = dirs(None);
        assert_eq!(dirs.place(0).expect("free space").path, Path::new("/b"));
        nth(&dirs, 1).account(1500, 0);
        tokio::time::advance(BUSY_FOR).await;
        assert_eq!(dirs.place(0).expect("free space").path, Path::new("/a"));
        nth(&dirs, 0).fail(&ErrorCode::ErrorNoSpace.into());
        tokio::time::advance(BUSY_FOR).await;
        assert_eq!(dirs.place(0).expect("full is not broken").path, Path::new("/a"));
        nth(&dirs, 0).fail(&ErrorCode::ErrorIo.into());
        assert_eq!(dirs.place(0).expect("free space").path, Path::new("/b"));
        nth(&dirs, 1).fail(&ErrorCode::ErrorIo.into());
        assert!(dirs.place(0).is_err());
        assert!(dirs.all().all(|dir| dirs.report(&dir).failed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_file_leaves_its_class_only_if_it_does_not_fit() {
        let dirs = dirs(None);
        let ssd = "ssd".parse().unwrap();
        let place = |class, least| {
            dirs.place_in(WantedClass::preferably(class), least, 5000).unwrap().path.display().to_string()
        };
        nth(&dirs, 0).set_class(ssd);
        assert_eq!([10, 900, 901].map(|least| place(ssd, least)), ["/a", "/a", "/b"]);

        let place = |bytes| dirs.place(bytes).unwrap().path.display().to_string();
        assert_eq!([0; 2].map(place), ["/b", "/b"], "other data spares the class");
        nth(&dirs, 1).account(1890, 0);
        assert_eq!(place(0), "/a");
    }
}
