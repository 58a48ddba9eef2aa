//! Disk abstraction: the file operations that dfs needs. All calls block; see [`crate::Env::blocking`].

use crate::defect::{self, Defect};
use rustix::fs::{FallocateFlags, IFlags, fallocate, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, retry_on_intr};
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How to open a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Must exist; reads only.
    Read,
    /// As `Read`, but neither this nor a read waits for the medium: they fail, mostly with `WouldBlock`, for
    /// what is not in the system's memory.
    ReadCached,
    /// Must exist; reads and writes.
    Write,
    /// Must not exist; reads and writes.
    CreateNew,
}

/// Space on the file system below a path, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    pub total_bytes: u64,
    /// What an unprivileged writer may still take.
    pub free_bytes: u64,
}

/// A file system. A name that was created, renamed or removed survives a crash only after [`Disk::sync_dir`].
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Makes a directory and what is missing above it.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The paths in a directory, sorted.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Renames a file over whatever has the new name, or a directory to a new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with all that it contains.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Space around a path.
    fn space(&self, path: &Path) -> io::Result<Space>;

    /// Whether a file or a directory has this name.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(if_exists(self.open(path, OpenMode::Read))?.is_some())
    }

    /// Turns copy-on-write off for the files that are created below a directory on btrfs. There, every
    /// overwrite would need a new block, which no preallocation can hold. btrfs keeps no checksums of such files.
    fn overwrite_in_place(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Whether that file system can take another file.
    fn has_free_inodes(&self, _path: &Path) -> io::Result<bool> {
        Ok(true)
    }

    /// How long the next blocking call takes. Only a simulated disk knows that; of a real one it shows when
    /// the call returns.
    fn lag(&self) -> Duration {
        Duration::ZERO
    }

    /// Tells the machine on which these paths mean what they mean here from every other one. Empty: it is
    /// unknown.
    fn machine(&self) -> String {
        String::new()
    }

    /// Keeps every other process from locking this path until the answer is dropped; `WouldBlock` when one
    /// has. A disk that only one process sees has nothing to do.
    fn lock(&self, _path: &Path) -> io::Result<Box<dyn std::any::Any + Send + Sync>> {
        Ok(Box::new(()))
    }

    /// A whole file. `NotFound` when it is not there.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let length = usize::try_from(file.len()?).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Puts a whole file in place durably and atomically: temporary file, fsync, rename, fsync of the
    /// directory.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_extension("tmp");
        if_exists(self.remove(&temporary))?;

        let file = self.open(&temporary, OpenMode::CreateNew)?;
        file.write_all_at(bytes, 0)?;
        if !defect::has(Defect::ReplacementUnsynced) {
            file.sync_data()?;
        }

        self.rename(&temporary, path)?;
        if defect::has(Defect::RenameUnsynced) {
            return Ok(());
        }
        self.sync_dir(path.parent().ok_or_else(|| io::Error::other("a file has a directory"))?)
    }
}

/// Turns `NotFound` into `None`.
///
/// # Errors
/// Every other error.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// An open file. Written bytes survive a crash only after [`DiskFile::sync_data`].
pub trait DiskFile: Send + Sync + 'static {
    /// Reads up to `buffer.len()` bytes at `offset`; fewer only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes all of several buffers, one after the other, from `offset` on.
    fn write_vectored_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// The length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Cuts or extends the file.
    fn set_len(&self, length: u64) -> io::Result<()>;
    /// Makes the bytes and the length durable (fdatasync).
    fn sync_data(&self) -> io::Result<()>;
    /// Lets the next reads of a range come from the medium, as far as the system does that: what is in its
    /// memory may be forgotten once it has been written, and what has not is written soon. Says nothing about
    /// durability.
    fn forget_cached(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// The bytes of the blocks that the file occupies.
    fn allocated(&self) -> io::Result<u64> {
        self.len()
    }

    /// Allocates blocks for a range without changing the length, if the file system can.
    fn allocate(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Extends the file with zeroes that occupy blocks.
    fn extend_allocated(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    /// Whether the file has lost its last name.
    fn is_removed(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Has the system bring a range into its memory, as far as it does that. Returns when the medium has been
    /// asked for all of it.
    fn prefetch(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// The same file as if opened with [`OpenMode::ReadCached`], if this disk supports that.
    fn nonblocking(&self) -> Option<Box<dyn DiskFile>> {
        None
    }

    /// Adds exactly `length` bytes at `offset` to a buffer; `UnexpectedEof` when the file ends before, and
    /// then the buffer is as it was.
    fn append_exact_at(&self, buffer: &mut Vec<u8>, length: usize, offset: u64) -> io::Result<()> {
        let before = buffer.len();
        buffer.resize(before + length, 0);
        self.read_exact_at(&mut buffer[before..], offset).inspect_err(|_| buffer.truncate(before))
    }

    /// Fills the buffer; `UnexpectedEof` when the file ends before.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buffer.len() {
            match self.read_at(&mut buffer[done..], offset + done as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => done += n,
            }
        }
        Ok(())
    }
}

/// The file systems of this machine.
pub struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = fs::OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::ReadCached => return Ok(Arc::new(RealFile::open_cached(path)?)),
            OpenMode::Write => options.write(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
        };
        Ok(Arc::new(RealFile { file: options.open(path)?.into(), waits: true }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = fs::read_dir(path)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<Vec<_>, _>>()?;
        paths.sort();
        Ok(paths)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn overwrite_in_place(&self, dir: &Path) -> io::Result<()> {
        let dir = fs::File::open(dir)?;
        if fstatfs(&dir)?.f_type == libc::BTRFS_SUPER_MAGIC {
            ioctl_setflags(&dir, ioctl_getflags(&dir)? | IFlags::NOCOW)?;
        }
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Space { total_bytes: stat.f_blocks * stat.f_frsize, free_bytes: stat.f_bavail * stat.f_frsize })
    }

    fn has_free_inodes(&self, path: &Path) -> io::Result<bool> {
        // A file system without a fixed number of inodes reports none.
        rustix::fs::statvfs(path).map(|stat| stat.f_files == 0 || stat.f_favail > 0).map_err(Into::into)
    }

    fn machine(&self) -> String {
        fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .map_or_else(|_| String::new(), |id| id.trim().to_owned())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn std::any::Any + Send + Sync>> {
        let file = fs::OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(FileLock(file))),
            Err(fs::TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

struct FileLock(fs::File);

impl Drop for FileLock {
    /// Closing would not release it while a child process that has not reached exec shares the descriptor.
    fn drop(&mut self) {
        let _released_at_close = self.0.unlock();
    }
}

/// IOV_MAX: the most parts that the kernel takes in one call.
const PARTS_MAX: usize = 1024;
/// How much is prefetched with one call: the kernel may leave out what is beyond its default for readahead.
const PREFETCH_STEP: usize = 128 << 10;
/// The number of cachestat(2), which the C library does not know.
const SYS_CACHESTAT: libc::c_long = 451;

struct RealFile {
    file: Arc<fs::File>,
    /// Whether reads may wait for the medium.
    waits: bool,
}

impl RealFile {
    /// Opens a file whose whole path the kernel has in memory (openat2(2), Linux 5.12).
    fn open_cached(path: &Path) -> io::Result<Self> {
        let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
        // struct open_how: flags, mode, resolve.
        let how = [u64::from((libc::O_RDONLY | libc::O_CLOEXEC).cast_unsigned()), 0, libc::RESOLVE_CACHED];
        // SAFETY: `path` ends with a zero byte and `how` is as long as is said; both outlive the call.
        let opened = unsafe {
            libc::syscall(libc::SYS_openat2, libc::AT_FDCWD, path.as_ptr(), how.as_ptr(), size_of_val(&how))
        };
        let fd = RawFd::try_from(opened).ok().filter(|fd| *fd >= 0).ok_or_else(io::Error::last_os_error)?;
        // SAFETY: the descriptor is new, and nobody else's.
        Ok(Self { file: unsafe { fs::File::from_raw_fd(fd) }.into(), waits: false })
    }

    /// Reads into the beginning of `target`. Returns the number of bytes.
    fn read_into(&self, target: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
        let part = libc::iovec { iov_base: target.as_mut_ptr().cast(), iov_len: target.len() };
        let at = libc::off_t::try_from(offset).map_err(io::Error::other)?;
        // RWF_NOWAIT alone would begin to read what is missing, and may wait for the device's queue.
        if !self.waits && !self.is_cached(offset, target.len() as u64)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let flags = if self.waits { 0 } else { libc::RWF_NOWAIT };
        loop {
            // SAFETY: the kernel writes at most `target.len()` bytes to `target`.
            let read = unsafe { libc::preadv2(self.file.as_raw_fd(), &raw const part, 1, at, flags) };
            match usize::try_from(read).map_err(|_| io::Error::last_os_error()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    /// Whether every page of a range is in memory, or on its way there (cachestat(2), Linux 6.5; for who owns
    /// the file or may write it).
    fn is_cached(&self, offset: u64, length: u64) -> io::Result<bool> {
        // struct cachestat_range; struct cachestat, which begins with the pages that are there.
        let range = [offset, length];
        let mut stat = [0_u64; 5];
        // SAFETY: both are as long as these structures, and outlive the call.
        if unsafe {
            libc::syscall(SYS_CACHESTAT, self.file.as_raw_fd(), range.as_ptr(), stat.as_mut_ptr(), 0)
        } != 0
        {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call takes no memory of ours.
        let page = u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).map_err(io::Error::other)?;
        Ok(stat[0] >= offset.saturating_add(length).div_ceil(page) - offset / page)
    }

    /// posix_fadvise(2).
    fn advise(&self, range: Range<u64>, advice: libc::c_int) -> io::Result<()> {
        let from = libc::off_t::try_from(range.start).map_err(io::Error::other)?;
        // A length of zero would be the rest of the file.
        let length = range.end.saturating_sub(range.start).max(1);
        let length = libc::off_t::try_from(length).unwrap_or(libc::off_t::MAX - from);
        // SAFETY: the call takes no memory of ours.
        match unsafe { libc::posix_fadvise(self.file.as_raw_fd(), from, length, advice) } {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }

    /// Writes at most PARTS_MAX parts.
    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        let total: usize = parts.iter().map(|part| part.len()).sum();
        let count = libc::c_int::try_from(parts.len()).map_err(io::Error::other)?;
        let at = libc::off_t::try_from(offset).map_err(io::Error::other)?;
        // SAFETY: IoSlice has iovec's layout (its documentation says so), the slices live through the call.
        let written = unsafe { libc::pwritev(self.file.as_raw_fd(), parts.as_ptr().cast(), count, at) };
        let mut written = match usize::try_from(written) {
            Ok(written) if written == total => return Ok(()),
            Ok(written) => written,
            Err(_) => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => 0,
                error => return Err(error),
            },
        };

        // A short write: the rest goes part by part.
        let mut at = offset + written as u64;
        for part in parts {
            let skip = written.min(part.len());
            written -= skip;
            self.file.write_all_at(&part[skip..], at)?;
            at += (part.len() - skip) as u64;
        }
        Ok(())
    }
}

impl DiskFile for RealFile {
    fn nonblocking(&self) -> Option<Box<dyn DiskFile>> {
        Some(Box::new(Self { file: Arc::clone(&self.file), waits: false }))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        // SAFETY: both have one layout, and the kernel writes nothing there but bytes.
        let target = unsafe { &mut *(std::ptr::from_mut(buffer) as *mut [MaybeUninit<u8>]) };
        self.read_into(target, offset)
    }

    /// Into memory that was not zeroed before: for a long buffer jemalloc would ask the kernel for zeroed
    /// pages, and the page faults cost more than the read.
    fn append_exact_at(&self, buffer: &mut Vec<u8>, length: usize, offset: u64) -> io::Result<()> {
        let before = buffer.len();
        buffer.reserve(length);
        let mut done = 0;
        while done < length {
            let target = &mut buffer.spare_capacity_mut()[..length - done];
            let error = match self.read_into(target, offset + done as u64) {
                Ok(0) => io::ErrorKind::UnexpectedEof.into(),
                Ok(read) => {
                    done += read;
                    // SAFETY: the kernel has written this many bytes right after those that were there.
                    unsafe { buffer.set_len(before + done) };
                    continue;
                }
                Err(error) => error,
            };

            buffer.truncate(before);
            return Err(error);
        }

        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn write_vectored_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut at = offset;
        for parts in parts.chunks(PARTS_MAX) {
            self.write_parts_at(parts, at)?;
            at += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn forget_cached(&self, range: Range<u64>) -> io::Result<()> {
        self.advise(range, libc::POSIX_FADV_DONTNEED)
    }

    fn allocated(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.blocks() * 512)
    }

    fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        let length = range.end.saturating_sub(range.start).max(1);
        match retry_on_intr(|| fallocate(&*self.file, FallocateFlags::KEEP_SIZE, range.start, length)) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            allocated => Ok(allocated?),
        }
    }

    /// The C library writes the zeroes itself if the file system cannot allocate them.
    fn extend_allocated(&self, length: u64) -> io::Result<()> {
        let length = libc::off_t::try_from(length).map_err(io::Error::other)?;
        // SAFETY: the descriptor is open and the call takes no memory of ours.
        match unsafe { libc::posix_fallocate(self.file.as_raw_fd(), 0, length) } {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }

    fn is_removed(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.nlink() == 0)
    }

    fn prefetch(&self, range: Range<u64>) -> io::Result<()> {
        let step = |from: u64| from..range.end.min(from.saturating_add(PREFETCH_STEP as u64));
        range
            .clone()
            .step_by(PREFETCH_STEP)
            .try_for_each(|from| self.advise(step(from), libc::POSIX_FADV_WILLNEED))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_locked_once_and_free_again_when_the_lock_is_dropped() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("LOCK");
        let held = RealDisk.lock(&path).expect("free");
        let refused = RealDisk.lock(&path).map(|_| ()).expect_err("held");
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        drop(held);
        RealDisk.lock(&path).expect("free again");
    }

    #[test]
    fn a_lock_ends_although_a_child_shares_its_descriptor() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("LOCK");
        let held = RealDisk.lock(&path).expect("free");
        let _inherited =
            held.downcast_ref::<FileLock>().expect("a lock").0.try_clone().expect("a descriptor");

        drop(held);
        RealDisk.lock(&path).expect("free again");
    }

    #[test]
    fn bytes_are_added_to_a_buffer_whole_or_not_at_all() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = RealDisk.open(&dir.path().join("a"), OpenMode::CreateNew).expect("new");
        file.write_all_at(b"0123456789", 0).expect("written");
        let mut buffer = b"ab".to_vec();
        file.append_exact_at(&mut buffer, 3, 4).expect("there");
        file.append_exact_at(&mut buffer, 0, 400).expect("nothing");
        assert_eq!(buffer, b"ab456");
        let short = file.append_exact_at(&mut buffer, 3, 8).expect_err("two are there");
        assert_eq!((short.kind(), &buffer[..]), (io::ErrorKind::UnexpectedEof, &b"ab456"[..]));
    }

    #[test]
    fn what_is_in_memory_is_read_without_waiting() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("a");
        assert!(RealDisk.open(&path, OpenMode::ReadCached).is_err());

        let file = RealDisk.open(&path, OpenMode::CreateNew).expect("new");
        file.write_all_at(b"0123456789", 0).expect("written");
        file.prefetch(0..1 << 20).expect("also beyond the end");

        let mut buffer = [0; 3];
        let mut read =
            |offset| RealDisk.open(&path, OpenMode::ReadCached)?.read_exact_at(&mut buffer, offset);
        file.set_len(64 << 20).expect("longer");
        assert!(read(32 << 20).is_err(), "nobody has read this hole");

        match read(4) {
            Ok(()) => assert_eq!(&buffer, b"456"),
            // Not every kernel and file system can tell: tmpfs and overlayfs, say.
            Err(error) => assert!(
                matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::WouldBlock),
                "{error}"
            ),
        }
    }

    #[test]
    fn vectored_writes_land_one_after_the_other_and_replace_is_whole() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("a");
        let file = RealDisk.open(&path, OpenMode::CreateNew).expect("new");
        file.write_vectored_at(
            &[io::IoSlice::new(b"ab"), io::IoSlice::new(b""), io::IoSlice::new(b"cde")],
            1,
        )
        .expect("written");
        assert_eq!(RealDisk.read(&path).expect("read"), b"\0abcde");
        RealDisk.replace(&path, b"new").expect("replaced");
        assert_eq!(RealDisk.read(&path).expect("read"), b"new");
        assert_eq!(RealDisk.list(dir.path()).expect("listed"), [path]);
    }
}
