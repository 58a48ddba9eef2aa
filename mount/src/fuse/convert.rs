//! Type conversions between the FUSE library and dfs.

use bytes::Bytes;
use dfs_client::OpenFlags;
use dfs_proto::v1::{Attr, Kind, Lock, Timestamp, lock};
use dfs_proto::{FsError, FsResult, v1::ErrorCode};
use fuser::{FileAttr, FileType, LockOwner, LockType, TimeOrNow};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// What stat(2) calls the preferred size of I/O, in bytes. Programs take it as the size of their buffers,
/// and each of their reads and writes is a request.
const BLOCK_SIZE: u32 = 64 * 1024;
/// `__FMODE_EXEC` of linux/fs.h: the open is for execve(2).
const FMODE_EXEC: i32 = 0x20;
/// The last byte of a lock to the end of the file, as the kernel says it (OFFSET_MAX).
const LOCK_TO_END: u64 = i64::MAX.unsigned_abs();
/// The range that stands for an flock at the master. Clients of release 0.1.0 lock up to `u64::MAX` for
/// both kinds, so they conflict with it. It cannot begin higher: their F_GETLK would pass that start to the
/// kernel, which returns EIO.
const FLOCK_RANGE: (u64, u64) = (LOCK_TO_END, u64::MAX);
/// The last byte of fcntl locks at the master. It also stands for the byte after it.
const RANGE_LOCK_END: u64 = FLOCK_RANGE.0 - 1;

/// A name or a link target, as the client takes it.
pub fn name(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

/// The kernel's file type for a kind of inode.
pub fn file_type(kind: i32) -> FsResult<FileType> {
    match Kind::try_from(kind) {
        Ok(Kind::File) => Ok(FileType::RegularFile),
        Ok(Kind::Dir) => Ok(FileType::Directory),
        Ok(Kind::Symlink) => Ok(FileType::Symlink),
        Ok(Kind::Char) => Ok(FileType::CharDevice),
        Ok(Kind::Block) => Ok(FileType::BlockDevice),
        Ok(Kind::Fifo) => Ok(FileType::NamedPipe),
        Ok(Kind::Socket) => Ok(FileType::Socket),
        Ok(Kind::Unspecified) | Err(_) => {
            Err(FsError::new(ErrorCode::ErrorIo, format!("an inode of an unknown kind ({kind})")))
        }
    }
}

/// The kind of inode that mknod(2) asks for.
pub fn mknod_kind(kind: FileType) -> FsResult<Kind> {
    match kind {
        FileType::RegularFile => Ok(Kind::File),
        FileType::CharDevice => Ok(Kind::Char),
        FileType::BlockDevice => Ok(Kind::Block),
        FileType::NamedPipe => Ok(Kind::Fifo),
        FileType::Socket => Ok(Kind::Socket),
        FileType::Directory | FileType::Symlink => Err(ErrorCode::ErrorInvalid.into()),
    }
}

/// The attributes of an inode that the kernel calls `node`.
pub fn file_attr(attr: &Attr, node: fuser::INodeNo) -> FsResult<FileAttr> {
    let time = |time: Option<Timestamp>| time.unwrap_or_default().to_system();
    Ok(FileAttr {
        ino: node,
        size: attr.size,
        blocks: attr.blocks,
        atime: time(attr.atime),
        mtime: time(attr.mtime),
        ctime: time(attr.ctime),
        crtime: time(attr.btime),
        kind: file_type(attr.kind)?,
        perm: u16::try_from(attr.mode & 0o7777).expect("12 bits"),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: BLOCK_SIZE,
        flags: 0,
    })
}

/// A time that utimensat(2) sets: which one, or that it is the time of the change.
pub fn time_change(time: Option<TimeOrNow>) -> (Option<Timestamp>, bool) {
    match time {
        None => (None, false),
        Some(TimeOrNow::Now) => (None, true),
        Some(TimeOrNow::SpecificTime(time)) => (Some(Timestamp::from_system(time)), false),
    }
}

/// How a file is opened.
pub fn open_flags(flags: i32) -> OpenFlags {
    let access = flags & libc::O_ACCMODE;
    // Both bits ask for both rights, and for a descriptor that is good for ioctl(2) alone.
    let write = access != libc::O_RDONLY;
    OpenFlags {
        read: access != libc::O_WRONLY,
        write,
        append: write && flags & libc::O_APPEND != 0,
        truncate: flags & libc::O_TRUNC != 0,
        exec: flags & FMODE_EXEC != 0,
        sync: flags & (libc::O_SYNC | libc::O_DSYNC) != 0,
    }
}

/// An fcntl lock on the bytes from `range.0` to `range.1` inclusive.
pub fn file_lock(owner: LockOwner, range: (u64, u64), typ: LockType, pid: u32) -> Lock {
    Lock {
        owner: owner.0,
        start: range.0.min(RANGE_LOCK_END),
        end: range.1.min(RANGE_LOCK_END),
        r#type: lock_type(typ).into(),
        pid,
        ..Lock::default()
    }
}

/// An flock.
pub fn flock(owner: LockOwner, typ: LockType, pid: u32) -> Lock {
    // The kernel gives an open file's flock and OFD locks one owner. With its own, the flock is in no
    // deadlock cycle.
    let lock = file_lock(LockOwner(!owner.0), (0, 0), typ, pid);
    Lock { start: FLOCK_RANGE.0, end: FLOCK_RANGE.1, ..lock }
}

const fn lock_type(typ: LockType) -> lock::Type {
    match typ {
        LockType::Read => lock::Type::Read,
        LockType::Write => lock::Type::Write,
        LockType::Unlock => lock::Type::Unlock,
    }
}

/// The FUSE library's name for a type of lock.
pub const fn kernel_lock_type(typ: lock::Type) -> LockType {
    match typ {
        lock::Type::Read => LockType::Read,
        lock::Type::Write => LockType::Write,
        lock::Type::Unlock => LockType::Unlock,
    }
}

/// The kernel's number for a type of lock.
pub const fn lock_number(typ: lock::Type) -> i32 {
    match typ {
        lock::Type::Read => libc::F_RDLCK,
        lock::Type::Write => libc::F_WRLCK,
        lock::Type::Unlock => libc::F_UNLCK,
    }
}

/// The end of a lock, ours as the kernel's.
pub const fn kernel_lock_end(end: u64) -> u64 {
    if end >= RANGE_LOCK_END { LOCK_TO_END } else { end }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_type_and_mknod_takes_those_it_may() {
        for kind in 1..=7 {
            assert!(file_type(kind).is_ok());
        }
        assert!(file_type(0).is_err() && file_type(99).is_err());
        assert_eq!(mknod_kind(FileType::NamedPipe), Ok(Kind::Fifo));
        assert_eq!(mknod_kind(FileType::RegularFile), Ok(Kind::File));
        assert!(mknod_kind(FileType::Directory).is_err() && mknod_kind(FileType::Symlink).is_err());
    }

    #[test]
    fn flags_of_open_are_understood() {
        let flags = open_flags(libc::O_RDWR | libc::O_APPEND | libc::O_TRUNC | libc::O_DSYNC);
        assert!(flags.read && flags.write && flags.truncate && flags.sync && flags.append && !flags.exec);
        let flags = open_flags(libc::O_WRONLY);
        assert!(!flags.read && flags.write && !flags.append && !flags.sync && !flags.truncate);
        assert!(!open_flags(libc::O_RDONLY | libc::O_APPEND).append, "it writes nothing");
        assert!(open_flags(FMODE_EXEC).exec && open_flags(libc::O_RDONLY).read);
        let flags = open_flags(libc::O_ACCMODE);
        assert!(flags.read && flags.write);
    }

    #[test]
    fn locks_to_the_end_survive_the_way_to_the_master_and_back() {
        let end = |end| file_lock(LockOwner(1), (0, end), LockType::Write, 0).end;
        assert_eq!(kernel_lock_end(end(LOCK_TO_END)), LOCK_TO_END);
        assert_eq!(kernel_lock_end(u64::MAX), LOCK_TO_END);
        assert_eq!((end(5), kernel_lock_end(5)), (5, 5));
        for (typ, number) in [
            (LockType::Read, libc::F_RDLCK),
            (LockType::Write, libc::F_WRLCK),
            (LockType::Unlock, libc::F_UNLCK),
        ] {
            assert_eq!(kernel_lock_type(lock_type(typ)), typ);
            assert_eq!(lock_number(lock_type(typ)), number);
        }
    }

    #[test]
    fn the_two_kinds_of_lock_conflict_only_with_those_of_old_clients() {
        let range = |start, end| file_lock(LockOwner(1), (start, end), LockType::Write, 0);
        let overlap = |a: &Lock, b: &Lock| a.start <= b.end && b.start <= a.end;
        let whole = flock(LockOwner(1), LockType::Write, 0);
        let old = Lock { start: 0, end: u64::MAX, ..Lock::default() };
        for range in [range(0, 0), range(0, LOCK_TO_END), range(LOCK_TO_END, LOCK_TO_END)] {
            assert!(range.start <= range.end && range.owner != whole.owner);
            assert!(!overlap(&range, &whole) && overlap(&range, &old));
        }
        assert!(overlap(&whole, &old) && whole.start <= LOCK_TO_END);
    }
}
