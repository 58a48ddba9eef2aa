//! Mounting with mount(2), which only root can do.
//!
//! The FUSE library cannot express `nosymfollow`, an SELinux label with a comma, or a mount point in another
//! mount namespace than `/dev/fuse`. After an error it also unmounts by path, which can hit a newer mount.

use super::mountpoint::FS_TYPE;
use super::namespace::MountNamespace;
use super::options::Options;
use super::remount;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Mounts on `place` and returns the FUSE connection. `labels` are the SELinux options.
///
/// # Errors
/// `/dev/fuse` cannot be opened, or as mount(2).
pub fn mount(
    namespace: &MountNamespace,
    source: &str,
    place: &Path,
    options: &Options,
    labels: &[String],
) -> io::Result<OwnedFd> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    // SAFETY: neither call can fail or touches memory.
    let (uid, gid) = unsafe { (libc::getuid(), libc::getgid()) };
    let mut data = vec![format!(
        "fd={},rootmode={:o},user_id={uid},group_id={gid},default_permissions",
        device.as_raw_fd(),
        libc::S_IFDIR
    )];

    if options.allow_other.unwrap_or(true) {
        data.push("allow_other".to_owned());
    }
    data.extend_from_slice(labels);

    let mut flags = remount::flags(options);
    if options.dirsync {
        flags |= libc::MS_DIRSYNC;
    }

    let source = CString::new(source)?;
    let path = CString::new(place.as_os_str().as_bytes())?;
    let fs_type = CString::new(FS_TYPE)?;
    let data = CString::new(data.join(","))?;
    namespace.enter(|| {
        // SAFETY: all four strings end with a zero byte and outlive the call.
        match unsafe {
            libc::mount(source.as_ptr(), path.as_ptr(), fs_type.as_ptr(), flags, data.as_ptr().cast())
        } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    })?;
    Ok(device.into())
}
