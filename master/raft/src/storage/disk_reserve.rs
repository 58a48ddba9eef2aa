//! The disk reserve: keeps free space in the data directory, so that a full disk stops mutations and nothing
//! else.
//!
//! A log write that fails for lack of space stops the master like any other failed write, so it must not
//! happen. The file `BALLAST` holds part of the reserve, even if another process fills the disk at once. The
//! rest is checked before each entry.
//!
//! ```text
//!            free ≥ reserve/2, ballast held        less                      little, ballast given up
//!   PLENTY ────────────────────────────────► SHORT ───────────────────► NONE
//!     changes are taken                        changes of clients get       nothing is appended, voted, led
//!                                              ENOSPC; the cluster's own,
//!                                              elections and such go on
//! ```
//!
//! The level returns to PLENTY once the ballast is back and the earlier free space is available besides. As
//! free space shrinks, so does the limit on data in flight to the state store. If the state store had no
//! space for some rows, the level stays SHORT until it has taken them.
//!
//! The disk may fill between a check and the write. So the log and the state store preallocate blocks beyond
//! the ends of their files ([`DiskReserve::hold`]), and overwrite them in place ([`Disk::overwrite_in_place`]).
//!
//! A removed data directory counts as SHORT for good. Its open files still take writes, but end with the process.

use super::files::create_anew;
use dfs_env::disk::{OpenMode, RealDisk, if_exists};
use dfs_env::{Disk, DiskFile, Env};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

const FILE: &str = "BALLAST";
/// How often free space is checked while nothing is proposed.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Extra bytes to preallocate, so that not every write needs an allocation.
const HOLD_MORE: u64 = 1 << 20;

/// How much free space the data directory has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    None,
    Short,
    Plenty,
}

/// Why a master's level is not `Plenty`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    Full,
    DirectoryRemoved,
}

impl DiskFault {
    pub(crate) fn of(is_directory_removed: bool) -> Self {
        if is_directory_removed { Self::DirectoryRemoved } else { Self::Full }
    }
}

/// What to do with the ballast, and the resulting space level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Stay(SpaceLevel),
    /// Release the ballast, then check again.
    Release,
    /// Allocate the ballast again; the level is then `Plenty`.
    Take,
}

/// Decides by the bytes that are free and whether the ballast is held.
fn judge(reserve: u64, free: u64, held: bool) -> Verdict {
    let half = reserve / 2;
    match held {
        true if free >= half => Verdict::Stay(SpaceLevel::Plenty),
        true if free >= half / 2 => Verdict::Stay(SpaceLevel::Short),
        true => Verdict::Release,
        // Hysteresis: require a little more than is needed, so that the level does not flap.
        false if free >= half * 2 + half / 4 => Verdict::Take,
        false if free >= half / 8 => Verdict::Stay(SpaceLevel::Short),
        false => Verdict::Stay(SpaceLevel::None),
    }
}

/// The free-space reserve of one data directory.
pub struct DiskReserve {
    place: Option<Place>,
    /// The free bytes beyond the reserve at the last check.
    pub spare: AtomicU64,
    level: AtomicU8,
    /// The state store is waiting for free space.
    owed: AtomicBool,
    /// Publishes every change of the level.
    changes: watch::Sender<SpaceLevel>,
    /// The directory's lock file, which is never replaced.
    lock_file: Option<Arc<dyn DiskFile>>,
    is_directory_removed: AtomicBool,
}

type Free = dyn Fn() -> io::Result<u64> + Send + Sync;

struct Place {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    reserve: u64,
    /// Returns the bytes available to any user.
    free: Box<Free>,
    /// Whether the ballast is held. Locked across a check and the resulting action.
    held: Mutex<bool>,
}

impl DiskReserve {
    /// No reserve.
    pub fn unlimited() -> Self {
        Self {
            place: None,
            spare: AtomicU64::new(u64::MAX),
            level: AtomicU8::new(SpaceLevel::Plenty as u8),
            owed: AtomicBool::new(false),
            changes: watch::Sender::new(SpaceLevel::Plenty),
            lock_file: None,
            is_directory_removed: AtomicBool::new(false),
        }
    }

    /// Opens the reserve of a data directory that this process has locked. Blocks.
    pub fn open(env: &Env, dir: &Path, reserve: u64) -> Self {
        let disk = Arc::clone(&env.disk);
        let place = dir.to_owned();
        let free = Box::new(move || Ok(disk.space(&place)?.free_bytes));
        let lock_file = env.disk.open(&dir.join("LOCK"), OpenMode::Read).ok();
        Self { lock_file, ..Self::on(Arc::clone(&env.disk), dir, reserve, free) }
    }

    /// Opens the reserve of a real directory; `free` reports the free bytes of its disk.
    pub fn over(dir: &Path, reserve: u64, free: Box<Free>) -> Self {
        Self::on(Arc::new(RealDisk), dir, reserve, free)
    }

    fn on(disk: Arc<dyn Disk>, dir: &Path, reserve: u64, free: Box<Free>) -> Self {
        if reserve == 0 {
            return Self::unlimited();
        }

        let ballast = disk.open(&dir.join(FILE), OpenMode::Read);
        let held = ballast.and_then(|file| file.len()).is_ok_and(|length| length == reserve / 2);
        if !held {
            // Remove a ballast file that is incomplete or of another size.
            drop(disk.remove(&dir.join(FILE)));
        }

        let place = Place { disk, dir: dir.to_owned(), reserve, free, held: Mutex::new(held) };
        let disk_reserve = Self { place: Some(place), ..Self::unlimited() };
        disk_reserve.look();
        disk_reserve
    }

    /// Blocks until there is enough free space to start. It cannot be cancelled, but the process can still
    /// exit.
    pub fn wait(&self) {
        let mut logged = false;
        while self.look() == SpaceLevel::None {
            if !logged {
                tracing::error!("the disk of the data directory is full: waiting until you free space on it");
                logged = true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The space level at the last check.
    pub fn level(&self) -> SpaceLevel {
        if self.is_directory_removed() {
            return SpaceLevel::Short;
        }
        match self.level.load(Ordering::Acquire) {
            0 => SpaceLevel::None,
            1 => SpaceLevel::Short,
            _ => SpaceLevel::Plenty,
        }
    }

    /// Checks whether the data directory still exists. Blocks.
    pub fn check_directory(&self) {
        let is_removed = self.lock_file.as_ref().is_some_and(|file| file.is_removed().unwrap_or(false));
        if is_removed && !self.is_directory_removed.swap(true, Ordering::AcqRel) {
            tracing::error!(
                "the data directory was removed, so this master takes no changes: take a backup before it stops"
            );
            self.spare.store(0, Ordering::Relaxed);
            self.changes.send_replace(SpaceLevel::Short);
        }
    }

    /// The result of the last [`Self::check_directory`].
    pub fn is_directory_removed(&self) -> bool {
        self.is_directory_removed.load(Ordering::Acquire)
    }

    /// None: there is no free space to check.
    fn place(&self) -> Option<&Place> {
        if self.is_directory_removed() { None } else { self.place.as_ref() }
    }

    /// Watches the space level.
    pub fn changes(&self) -> watch::Receiver<SpaceLevel> {
        self.changes.subscribe()
    }

    /// Checks the free space now. Takes a few microseconds, longer when it allocates or releases the ballast.
    pub fn look(&self) -> SpaceLevel {
        let Some(place) = self.place() else { return self.level() };
        let level = match place.look() {
            Ok((level, free)) => {
                let level = if self.is_store_waiting() { level.min(SpaceLevel::Short) } else { level };
                let spare = if level == SpaceLevel::Plenty { free - place.reserve / 2 } else { 0 };
                self.spare.store(spare, Ordering::Relaxed);
                level
            }
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free space on the disk");
                return self.level();
            }
        };

        let before = self.level.swap(level as u8, Ordering::AcqRel);
        if before != level as u8 {
            match level {
                SpaceLevel::Plenty => tracing::info!("the disk has free space again: accepting changes"),
                SpaceLevel::Short => {
                    tracing::error!(
                        "the disk of the data directory is full: changes get ENOSPC until you free space on \
                         it"
                    );
                }
                SpaceLevel::None => {
                    tracing::error!(
                        "the disk is completely full: this master neither appends nor votes until you free \
                         space on it"
                    );
                }
            }

            self.changes.send_replace(level);
        }

        level
    }

    /// Records whether the state store is waiting for free space. Returns whether that changed.
    pub fn set_store_waiting(&self, waits: bool) -> bool {
        self.owed.swap(waits, Ordering::AcqRel) != waits
    }

    /// Whether the state store is waiting for free space.
    pub fn is_store_waiting(&self) -> bool {
        self.owed.load(Ordering::Acquire)
    }

    /// Preallocates the first `bytes` of a file, whatever its length, so that writes there need no space that
    /// another process could take. Releases the ballast if that helps. Leaves enough free space for the level
    /// `remains`.
    ///
    /// # Errors
    /// `StorageFull` when there is no space.
    pub fn hold(&self, file: &dyn DiskFile, bytes: u64, remains: SpaceLevel) -> io::Result<()> {
        let Some(place) = self.place() else { return Ok(()) };
        if missing(file, bytes)? == 0 {
            return Ok(());
        }
        let held = place.hold(file, bytes + HOLD_MORE, remains);
        if !held.as_ref().is_err_and(is_full) {
            return held;
        }
        self.look();
        place.hold(file, bytes, remains)
    }

    /// [`Self::hold`] for the whole file and `bytes` beyond its end.
    ///
    /// # Errors
    /// As that.
    pub fn hold_ahead(&self, file: &dyn DiskFile, bytes: u64, remains: SpaceLevel) -> io::Result<()> {
        self.hold(file, file.len()? + bytes, remains)
    }

    /// Checks that writing `bytes` would leave enough free space for the level `remains`.
    ///
    /// # Errors
    /// `StorageFull` when it would not.
    pub fn require(&self, bytes: u64, remains: SpaceLevel) -> io::Result<()> {
        if self.is_directory_removed() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.place.as_ref().map_or(Ok(()), |place| place.require(bytes, remains))
    }

    /// How much more free space [`Self::has`] needs for `bytes`.
    pub fn shortfall(&self, bytes: u64) -> u64 {
        let Some(place) = &self.place else { return 0 };
        let ballast = if *place.held.lock() { 0 } else { place.reserve / 2 };
        (bytes + place.reserve / 2 + ballast).saturating_sub((place.free)().unwrap_or(0))
    }

    /// Whether `bytes` can be written without using the reserve.
    pub fn has(&self, bytes: u64) -> bool {
        let Some(place) = &self.place else { return !self.is_directory_removed() };
        self.look() == SpaceLevel::Plenty
            && (place.free)().is_ok_and(|free| free >= bytes + place.reserve / 2)
    }
}

impl Place {
    /// Returns the space level and the free bytes.
    fn look(&self) -> io::Result<(SpaceLevel, u64)> {
        let mut held = self.held.lock();
        loop {
            let free = (self.free)()?;
            match judge(self.reserve, free, *held) {
                Verdict::Stay(level) => return Ok((level, free)),
                Verdict::Release => {
                    *held = false;
                    if_exists(self.disk.remove(&self.dir.join(FILE)))?;
                }
                Verdict::Take => match self.allocate_ballast() {
                    Ok(()) => *held = true,
                    Err(error) => {
                        tracing::debug!(%error, "cannot put the ballast file in place");
                        drop(self.disk.remove(&self.dir.join(FILE)));
                        return Ok((SpaceLevel::Short, free));
                    }
                },
            }
        }
    }

    fn require(&self, bytes: u64, remains: SpaceLevel) -> io::Result<()> {
        let kept = match remains {
            SpaceLevel::None => 0,
            SpaceLevel::Short => self.reserve / 8,
            SpaceLevel::Plenty => self.reserve / 2,
        };
        if (self.free)()? < bytes + kept {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// [`DiskReserve::hold`] without releasing the ballast.
    fn hold(&self, file: &dyn DiskFile, bytes: u64, remains: SpaceLevel) -> io::Result<()> {
        let lacks = missing(file, bytes)?;
        if lacks == 0 {
            return Ok(());
        }

        // Some file systems would allocate all remaining space to the file, and then fail.
        self.require(lacks, remains)?;

        file.allocate(file.len()?..bytes)?;
        if missing(file, bytes)? > 0 {
            // It has holes.
            file.allocate(0..bytes)?;
        }
        Ok(())
    }

    fn allocate_ballast(&self) -> io::Result<()> {
        create_anew(&*self.disk, &self.dir.join(FILE))?.extend_allocated(self.reserve / 2)
    }
}

/// Whether the error means a full disk or an exceeded quota.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// How many of the file's first `bytes` are not allocated.
fn missing(file: &dyn DiskFile, bytes: u64) -> io::Result<u64> {
    Ok(bytes.saturating_sub(file.allocated()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_stop_before_raft_does_and_come_back_only_with_the_ballast() {
        use Verdict::{Release, Stay, Take};

        for (free, held, verdict) in [
            (32, true, Stay(SpaceLevel::Plenty)),
            (31, true, Stay(SpaceLevel::Short)),
            (16, true, Stay(SpaceLevel::Short)),
            (15, true, Release),
            (47, false, Stay(SpaceLevel::Short)),
            (4, false, Stay(SpaceLevel::Short)),
            (3, false, Stay(SpaceLevel::None)),
            (71, false, Stay(SpaceLevel::Short)),
            (72, false, Take),
        ] {
            assert_eq!(judge(64, free, held), verdict, "{free} {held}");
        }
    }

    #[test]
    fn what_a_file_holds_is_its_own_and_leaves_its_length() {
        let dir = tempfile::tempdir().unwrap();
        let file = create_anew(&RealDisk, &dir.path().join("file")).unwrap();
        let blocks = || file.allocated().unwrap();
        DiskReserve::unlimited().hold(&*file, 1 << 20, SpaceLevel::None).unwrap();
        assert_eq!(blocks(), 0, "nobody asked for a reserve");

        let disk_reserve = DiskReserve::open(&Env::real(), dir.path(), 4 << 20);
        disk_reserve.hold(&*file, 1 << 20, SpaceLevel::None).unwrap();
        assert!(blocks() >= 1 << 20);
        assert_eq!(file.len().unwrap(), 0);

        let before = blocks();
        disk_reserve.hold(&*file, (1 << 20) + (64 << 10), SpaceLevel::None).unwrap();
        assert_eq!(blocks(), before, "a little more is there already");

        // With a hole in it.
        file.set_len(3 << 20).unwrap();
        disk_reserve.hold(&*file, 4 << 20, SpaceLevel::Short).unwrap();
        assert!(blocks() >= 4 << 20);

        let before = blocks();
        let refused = disk_reserve.hold(&*file, 1 << 50, SpaceLevel::None).unwrap_err();
        assert!(is_full(&refused), "{refused}");
        assert_eq!(blocks(), before, "and takes nothing from others");
    }

    #[test]
    fn the_shortfall_includes_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let disk_reserve = DiskReserve::over(dir.path(), 4 << 20, Box::new(|| Ok(10 << 20)));
        assert!(disk_reserve.has(8 << 20) && !disk_reserve.has(9 << 20));
        assert_eq!([8 << 20, 9 << 20].map(|bytes| disk_reserve.shortfall(bytes)), [0, 1 << 20]);
    }
}
