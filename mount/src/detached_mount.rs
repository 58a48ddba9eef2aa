//! Detached mounts of the kernel's own file systems, which only this process can reach.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

/// `FSOPEN_CLOEXEC` and `FSMOUNT_CLOEXEC`, and `FSCONFIG_CMD_CREATE`, of linux/mount.h.
const CLOEXEC: libc::c_long = 1;
const CMD_CREATE: libc::c_long = 6;

/// Mounts a file system without attaching it to any directory. Returns its root.
///
/// # Errors
/// The process lacks CAP_SYS_ADMIN.
pub fn mount(kind: &'static CStr) -> io::Result<OwnedFd> {
    const NONE: libc::c_long = 0;

    let checked =
        |result| RawFd::try_from(result).ok().filter(|fd| *fd >= 0).ok_or_else(io::Error::last_os_error);
    // SAFETY: the only pointer is to a static C string. fsopen and fsmount return new descriptors.
    unsafe {
        let context = OwnedFd::from_raw_fd(checked(libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOEXEC))?);
        checked(libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), CMD_CREATE, NONE, NONE, NONE))?;
        Ok(OwnedFd::from_raw_fd(checked(libc::syscall(
            libc::SYS_fsmount,
            context.as_raw_fd(),
            CLOEXEC,
            NONE,
        ))?))
    }
}
