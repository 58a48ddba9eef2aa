//! Calls that make the kernel store a file's attributes, by path or by file handle. Only a helper process may
//! make them.

use crate::kernel_cache::node_ids::InodeHandle;
use nix::NixPath;
use nix::errno::Errno;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// `struct file_handle`, as `fuse_encode_fh` in fs/fuse/inode.c fills it. NFS clients store handles, so the
/// format is stable.
#[repr(C)]
struct FileHandle {
    length: u32,
    kind: i32,
    words: [u32; 3],
}

const FILEID_INO64_GEN: i32 = 0x81;
const ATTEMPTS: usize = 200;

/// The argument for [`by_handle`]: `MOUNTPOINT/NODE.GENERATION`.
pub fn handle_path(place: &Path, handle: InodeHandle) -> PathBuf {
    place.join(format!("{}.{}", handle.node, handle.generation))
}

/// The argument for [`touch_by_path`]: `PATH/MAJOR.MINOR`.
pub fn device_path(path: &Path, device: (u32, u32)) -> PathBuf {
    path.join(format!("{}.{}", device.0, device.1))
}

fn parse(handle_path: &Path) -> Option<(&Path, FileHandle)> {
    let (node, generation) = handle_path.file_name()?.to_str()?.split_once('.')?;
    let node: u64 = node.parse().ok()?;
    let low_half = |number: u64| u32::try_from(number & u64::from(u32::MAX)).expect("masked");
    let words = [node >> u32::BITS, node, generation.parse().ok()?].map(low_half);
    Some((handle_path.parent()?, FileHandle { length: 12, kind: FILEID_INO64_GEN, words }))
}

/// # Errors
/// EPERM without CAP_DAC_READ_SEARCH, and those of statx(2).
pub fn by_handle(handle_path: &Path) -> io::Result<()> {
    store(open_handle(handle_path)?.as_raw_fd(), Path::new(""))
}

/// # Errors
/// EPERM without CAP_DAC_READ_SEARCH, and those of utimensat(2).
pub fn touch_by_handle(handle_path: &Path) -> io::Result<()> {
    touch(open_handle(handle_path)?.as_raw_fd())
}

/// # Errors
/// EXDEV if a symbolic link or another mount leads away from the device, and those of utimensat(2).
pub fn touch_by_path(argument: &Path) -> io::Result<()> {
    let path = argument.parent().ok_or(Errno::EINVAL)?;
    let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)?;

    let found = statx(file.as_raw_fd(), Path::new(""), libc::AT_STATX_DONT_SYNC)?;
    if device_path(path, (found.stx_dev_major, found.stx_dev_minor)) != argument {
        return Err(Errno::EXDEV.into());
    }
    touch(file.as_raw_fd())
}

/// Before Linux 5.8, utimensat(2) takes a descriptor with O_PATH only through `/proc`.
fn touch(file: RawFd) -> io::Result<()> {
    let link = PathBuf::from(format!("/proc/self/fd/{file}"));
    let status = link.with_nix_path(|link| {
        // SAFETY: the path is a C string, and null stands for the current time.
        unsafe { libc::utimensat(libc::AT_FDCWD, link.as_ptr(), std::ptr::null(), 0) }
    })?;
    Ok(Errno::result(status).map(drop)?)
}

fn open_handle(handle_path: &Path) -> io::Result<OwnedFd> {
    let (place, handle) = parse(handle_path).ok_or(Errno::EINVAL)?;
    let root = File::open(place)?;

    // SAFETY: the descriptor is open, and the handle is as long as it says.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, root.as_raw_fd(), &raw const handle, libc::O_PATH)
    };
    let opened = RawFd::try_from(Errno::result(opened)?).map_err(io::Error::other)?;
    // SAFETY: the descriptor is new.
    Ok(unsafe { OwnedFd::from_raw_fd(opened) })
}

/// # Errors
/// Those of statx(2).
pub fn by_path(path: &Path) -> io::Result<()> {
    store(libc::AT_FDCWD, path)
}

/// Repeats the request until the kernel has stored a reply. A write or a recall makes it discard one.
fn store(start: RawFd, path: &Path) -> io::Result<()> {
    let essentials = |attr: libc::statx| (attr.stx_size, attr.stx_mode, attr.stx_uid, attr.stx_gid);
    for _ in 0..ATTEMPTS {
        let reported = statx(start, path, libc::AT_STATX_FORCE_SYNC)?;
        let stored = statx(start, path, libc::AT_STATX_DONT_SYNC)?;
        if essentials(stored) == essentials(reported) {
            return Ok(());
        }
    }
    Err(Errno::ETIMEDOUT.into())
}

fn statx(start: RawFd, path: &Path, sync: libc::c_int) -> io::Result<libc::statx> {
    let flags = libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW | sync;
    let mut result = MaybeUninit::uninit();
    let status = path.with_nix_path(|path| {
        // SAFETY: the path is a C string, and the result has the type that the call writes.
        unsafe { libc::statx(start, path.as_ptr(), flags, libc::STATX_BASIC_STATS, result.as_mut_ptr()) }
    })?;
    Errno::result(status)?;
    // SAFETY: the call has filled it.
    Ok(unsafe { result.assume_init() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_has_the_node_and_the_low_half_of_the_generation() {
        let handle = InodeHandle { device: (0, 1), node: (1 << 32) + 2, generation: (4 << 32) + 3 };
        let path = handle_path(Path::new("/mnt/a.b"), handle);
        let (place, parsed) = parse(&path).expect("a handle");
        assert_eq!((place, parsed.words), (Path::new("/mnt/a.b"), [1, 2, 3]));
        assert!(parse(place).is_none());
    }

    #[test]
    fn only_a_file_on_the_named_device_is_touched() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        let is_touched = || file.path().metadata().unwrap().modified().unwrap() != std::time::UNIX_EPOCH;
        let found = statx(libc::AT_FDCWD, file.path(), 0).unwrap();
        let touch_on = |minor| touch_by_path(&device_path(file.path(), (found.stx_dev_major, minor)));

        assert_eq!(touch_on(found.stx_dev_minor + 1).unwrap_err().raw_os_error(), Some(libc::EXDEV));
        assert!(!is_touched());
        touch_on(found.stx_dev_minor).unwrap();
        assert!(is_touched());
    }
}
