//! A stat that always reaches the mount, by path or by file handle. Only a helper process may make it.

use crate::kernel_cache::node_ids::InodeHandle;
use nix::NixPath;
use nix::errno::Errno;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// `struct file_handle`, as `fuse_encode_fh` in fs/fuse/inode.c fills it. NFS clients store handles, so the
/// format is stable.
#[repr(C)]
struct FileHandle {
    length: u32,
    kind: i32,
    words: [u32; 3],
}

const FILEID_INO64_GEN: i32 = 0x81;
const ATTEMPTS: usize = 1000;
const PAUSE: Duration = Duration::from_millis(1);

/// The argument for [`by_handle`]: `MOUNTPOINT/NODE.GENERATION`.
pub fn handle_path(place: &Path, handle: InodeHandle) -> PathBuf {
    place.join(format!("{}.{}", handle.node, handle.generation))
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
    let (place, handle) = parse(handle_path).ok_or(Errno::EINVAL)?;
    let root = File::open(place)?;

    // SAFETY: the descriptor is open, and the handle is as long as it says.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, root.as_raw_fd(), &raw const handle, libc::O_PATH)
    };
    let opened = RawFd::try_from(Errno::result(opened)?).map_err(io::Error::other)?;
    // SAFETY: the descriptor is new.
    let file = unsafe { OwnedFd::from_raw_fd(opened) };
    store(file.as_raw_fd(), Path::new(""))
}

/// # Errors
/// Those of statx(2).
pub fn by_path(path: &Path) -> io::Result<()> {
    store(libc::AT_FDCWD, path)
}

/// Repeats the request until the kernel has stored a reply. A recall or a truncation makes it discard one.
fn store(start: RawFd, path: &Path) -> io::Result<()> {
    let essentials = |attr: libc::statx| (attr.stx_size, attr.stx_mode, attr.stx_uid, attr.stx_gid);
    for _ in 0..ATTEMPTS {
        let reported = statx(start, path, libc::AT_STATX_FORCE_SYNC)?;
        let stored = statx(start, path, libc::AT_STATX_DONT_SYNC)?;
        if essentials(stored) == essentials(reported) {
            return Ok(());
        }
        std::thread::sleep(PAUSE);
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
}
