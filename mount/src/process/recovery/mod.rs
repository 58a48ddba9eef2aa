//! Crash recovery (`-o recover`): keeps a FUSE connection alive without its process (`docs/design/data.md`).
//!
//! A connection lasts while any of its descriptors is open. Holders keep a spare one, on which nothing is read.
//! When the serving descriptor closes, the kernel fails the requests that were read from it. The others wait.

pub mod holder;
pub mod systemd;
pub mod unblock;

use super::mountpoint::{self, Mount};
use super::takeover::channel::unexpected;
use crate::crash_table::{CrashTable, ENDED};
use dfs_proto::takeover::CrashHeader;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// `FUSE_DEV_IOC_CLONE` of linux/fuse.h.
const CLONE: libc::Ioctl = libc::_IOR::<u32>(229, 0);

/// What a holder keeps.
pub struct Held {
    spare: File,
    pub table: Arc<CrashTable>,
    pub header: CrashHeader,
}

/// Another descriptor of the same connection, with its own list of unanswered requests.
fn clone_device(device: BorrowedFd<'_>) -> io::Result<File> {
    let clone = File::options().read(true).write(true).open("/dev/fuse")?;
    let number = device.as_raw_fd();
    // SAFETY: both descriptors are open, and the call reads the four bytes of `number`.
    match unsafe { libc::ioctl(clone.as_raw_fd(), CLONE, &raw const number) } {
        0 => Ok(clone),
        _ => Err(io::Error::last_os_error()),
    }
}

impl Held {
    pub fn create(device: BorrowedFd<'_>, header: CrashHeader) -> io::Result<Self> {
        Ok(Self { spare: clone_device(device)?, table: Arc::new(CrashTable::create(&header)?), header })
    }

    /// From another process's [`Held::descriptors`].
    pub fn open(descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let [spare, table] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|_| unexpected())?;
        let table = Arc::new(CrashTable::open(table)?);
        Ok(Self { spare: spare.into(), header: table.header()?, table })
    }

    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.spare.as_fd(), self.table.as_fd()]
    }

    pub fn device_number(&self) -> (u32, u32) {
        (self.header.major, self.header.minor)
    }

    /// A descriptor to serve the mount on.
    pub fn new_device(&self) -> io::Result<File> {
        clone_device(self.spare.as_fd())
    }

    /// It does not wait, because every request would wake a thread that waits on the device.
    pub fn is_alive(&self) -> bool {
        let mut errors = [PollFd::new(self.spare.as_fd(), PollFlags::empty())];
        let is_unmounted = poll(&mut errors, PollTimeout::ZERO) == Ok(1);
        !is_unmounted && self.table.generation() != ENDED
    }

    /// Whether this process's mount table has it. A new process finds it only there.
    pub fn is_attached(&self) -> bool {
        !matches!(mountpoint::reachable_place(self.device_number()), Ok(None))
    }

    /// A device number passes to another mount only after its connection has ended.
    pub fn belongs_to(&self, mount: &Mount) -> bool {
        self.device_number() == (mount.major, mount.minor) && self.is_alive()
    }
}
