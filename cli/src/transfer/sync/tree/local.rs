//! The local file system as one side of a transfer.
//!
//! An inode is held by an `O_PATH` descriptor. Calls that take none go through its link in `/proc/self/fd`,
//! which leads to that very inode, even to a symlink. They run on the blocking pool, so that the round trips
//! of a network file system overlap.

use super::interface::{Detail, Inode, InodeOf, Shape, Stamp, Tree, TreeError, TreeResult};
use crate::error::About;
use crate::transfer::sync::attributes::{Attributes, STORED_FLAGS, Step};
use crate::{Result, format};
use bytes::Bytes;
use dfs_client::transfer::ranges;
use dfs_client::v1::{Cred, Kind, Timestamp};
use dfs_proto::posix::acl;
use rustix::fs::{self, AtFlags, CWD, FileType, IFlags, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

const DESCRIPTORS: &str = "/proc/self/fd";
const NAMES_AT_ONCE: usize = 1024;
/// The flags that say how a file is to be treated. The others describe its layout on one file system.
const MEANINGFUL_FLAGS: u32 =
    STORED_FLAGS | IFlags::NODUMP.bits() | IFlags::SYNC.bits() | IFlags::DIRSYNC.bits();
const KINDS: [(Kind, FileType); 7] = [
    (Kind::File, FileType::RegularFile),
    (Kind::Dir, FileType::Directory),
    (Kind::Symlink, FileType::Symlink),
    (Kind::Char, FileType::CharacterDevice),
    (Kind::Block, FileType::BlockDevice),
    (Kind::Fifo, FileType::Fifo),
    (Kind::Socket, FileType::Socket),
];

type Handle = Arc<File>;

pub struct Local {
    user: Cred,
}

impl Local {
    pub fn new(user: Cred) -> Result<Self> {
        std::fs::metadata(DESCRIPTORS).about(format!("this transfer needs {DESCRIPTORS}"))?;
        raise_descriptor_limit();
        Ok(Self { user })
    }
}

impl Tree for Local {
    type Handle = Handle;
    /// None at the end.
    type Listing = Option<fs::Dir>;
    type File = Handle;

    fn user(&self) -> &Cred {
        &self.user
    }

    fn stores_xattr(_name: &[u8]) -> bool {
        true
    }

    async fn check_writable(&self, inode: &Handle) -> TreeResult {
        on_inode(inode, |inode| {
            Ok(fs::accessat(CWD, path_of(inode), fs::Access::WRITE_OK, AtFlags::EACCESS)?)
        })
        .await
    }

    async fn resolve(&self, path: &[u8], follow: bool) -> Result<Option<Handle>> {
        let flags = if follow { OFlags::empty() } else { OFlags::NOFOLLOW };
        hold(CWD, path, flags).about(format::name(path))
    }

    async fn lookup(&self, dir: &Handle, name: &[u8], detail: Detail) -> TreeResult<Option<InodeOf<Self>>> {
        on_name(dir, name, move |dir, name| {
            hold(dir, name, OFlags::NOFOLLOW)?.map(|inode| describe(&inode, detail)).transpose()
        })
        .await
    }

    async fn inspect(&self, inode: &Handle, detail: Detail) -> TreeResult<InodeOf<Self>> {
        on_inode(inode, move |inode| describe(inode, detail)).await
    }

    async fn list(&self, dir: &Handle) -> TreeResult<Self::Listing> {
        on_inode(dir, |dir| Ok(Some(fs::Dir::new(open_to_read(dir)?)?))).await
    }

    async fn next_names(&self, listing: &mut Self::Listing) -> TreeResult<Option<Vec<Vec<u8>>>> {
        let Some(mut dir) = listing.take() else { return Ok(None) };
        let (mut entries, dir) = on_pool(move || {
            let entries = dir.by_ref().take(NAMES_AT_ONCE).collect::<Result<Vec<_>, _>>()?;
            Ok((entries, dir))
        })
        .await?;
        *listing = (entries.len() == NAMES_AT_ONCE).then_some(dir);

        // This is roughly their order on a disk.
        entries.sort_by_key(fs::DirEntry::ino);
        let names = entries.iter().map(|entry| entry.file_name().to_bytes().to_vec());
        Ok(Some(names.filter(|name| name != b"." && name != b"..").collect()))
    }

    async fn create(&self, dir: &Handle, name: &[u8], shape: &Shape, mode: u32) -> TreeResult<Handle> {
        let shape = shape.clone();
        let mode = Mode::from_raw_mode(mode);
        on_name(dir, name, move |dir, name| {
            match KINDS.iter().find(|(kind, _)| *kind == shape.kind).ok_or(Errno::INVAL)? {
                (Kind::Dir, _) => fs::mkdirat(dir, name, mode)?,
                (Kind::Symlink, _) => fs::symlinkat(&shape.link_text[..], dir, name)?,
                (_, file_type) => fs::mknodat(dir, name, *file_type, mode, shape.rdev)?,
            }

            // A writer of the directory could have put another inode there to receive the owner.
            let handle = hold(dir, name, OFlags::NOFOLLOW)?.ok_or(Errno::NOENT)?;
            let found = describe(&handle, Detail::Basic)?;
            if found.shape != shape || found.has_other_names() {
                return Err(io::Error::other("another program has replaced it"));
            }
            Ok(handle)
        })
        .await
    }

    async fn link(&self, inode: &Handle, dir: &Handle, name: &[u8]) -> TreeResult {
        let inode = Arc::clone(inode);
        let flags = AtFlags::SYMLINK_FOLLOW;
        on_name(dir, name, move |dir, name| Ok(fs::linkat(CWD, path_of(&inode), dir, name, flags)?)).await
    }

    async fn rename(&self, dir: &Handle, name: &[u8], new_name: &[u8]) -> TreeResult {
        let new_name = new_name.to_vec();
        on_name(dir, name, move |dir, name| Ok(fs::renameat(dir, name, dir, new_name)?)).await
    }

    async fn remove(&self, dir: &Handle, name: &[u8], is_dir: bool) -> TreeResult {
        let flags = if is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        on_name(dir, name, move |dir, name| Ok(fs::unlinkat(dir, name, flags)?)).await
    }

    async fn apply(&self, inode: &Handle, step: &Step) -> TreeResult {
        let step = step.clone();
        let is_rounded = on_inode(inode, move |inode| {
            apply(inode, &step)?;
            let Step::Times { mtime, .. } = step else { return Ok(false) };
            let stored = inode.metadata()?;
            Ok(timestamp(stored.mtime(), stored.mtime_nsec()) != mtime)
        });
        if is_rounded.await? { Err(TreeError::RoundedTime) } else { Ok(()) }
    }

    async fn open(&self, inode: &Handle) -> TreeResult<Handle> {
        on_inode(inode, |inode| open_to_read(inode).map(Arc::new)).await
    }

    async fn data_ranges(&self, file: &Handle, size: u64) -> TreeResult<Vec<Range<u64>>> {
        on_inode(file, move |file| ranges::local_data(file, size)).await
    }

    async fn read(&self, file: &Handle, at: u64, length: usize) -> TreeResult<Bytes> {
        let mut block = vec![0; length];
        on_inode(file, move |file| {
            let filled = file.read_at(&mut block, at)?;
            block.truncate(filled);
            Ok(block.into())
        })
        .await
    }

    async fn create_file(&self, dir: &Handle, name: &[u8], mode: u32) -> TreeResult<(Handle, Handle)> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        on_name(dir, name, move |dir, name| {
            let file = Arc::new(File::from(fs::openat(dir, name, flags, Mode::from_raw_mode(mode))?));
            Ok((Arc::clone(&file), file))
        })
        .await
    }

    async fn write(&self, file: &Handle, at: u64, block: Bytes) -> TreeResult {
        on_inode(file, move |file| file.write_all_at(&block, at)).await
    }

    async fn extend(&self, inode: &Handle, size: u64) -> TreeResult {
        on_inode(inode, move |file| file.set_len(size)).await
    }

    async fn flush(&self, file: &Handle, _waits: bool) -> TreeResult {
        // NFS reports a failed write to close(2), whose result a drop ignores.
        on_inode(file, |file| Ok(nix::unistd::close(file.try_clone()?)?)).await
    }

    async fn release(&self, _file: Handle) -> TreeResult {
        Ok(())
    }
}

async fn on_pool<T: Send + 'static>(call: impl FnOnce() -> io::Result<T> + Send + 'static) -> TreeResult<T> {
    Ok(tokio::task::spawn_blocking(call).await.map_err(io::Error::other)??)
}

async fn on_inode<T: Send + 'static>(
    inode: &Handle,
    call: impl FnOnce(&Handle) -> io::Result<T> + Send + 'static,
) -> TreeResult<T> {
    let inode = Arc::clone(inode);
    on_pool(move || call(&inode)).await
}

async fn on_name<T: Send + 'static>(
    dir: &Handle,
    name: &[u8],
    call: impl FnOnce(&File, &[u8]) -> io::Result<T> + Send + 'static,
) -> TreeResult<T> {
    let name = name.to_vec();
    on_inode(dir, move |dir| call(dir, &name)).await
}

/// Every directory above one that is being copied is held open.
fn raise_descriptor_limit() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls get a valid structure and keep no pointer. After a failure the old limit applies.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}

fn hold(dir: impl AsFd, name: &[u8], flags: OFlags) -> io::Result<Option<Handle>> {
    match fs::openat(dir, name, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOENT) => Ok(None),
        opened => Ok(Some(Arc::new(opened?.into()))),
    }
}

fn path_of(inode: &File) -> String {
    format!("{DESCRIPTORS}/{}", inode.as_raw_fd())
}

/// Leaves the access time alone, which only the owner and root may ask for.
fn open_to_read(inode: &File) -> io::Result<File> {
    match fs::open(path_of(inode), OFlags::RDONLY | OFlags::NOATIME | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::PERM) => File::open(path_of(inode)),
        opened => Ok(opened?.into()),
    }
}

fn timestamp(seconds: i64, nanos: i64) -> Timestamp {
    Timestamp { seconds, nanos: u32::try_from(nanos).unwrap_or(0) }
}

fn describe(inode: &Handle, detail: Detail) -> io::Result<Inode<Handle>> {
    let meta = inode.metadata()?;
    let file_type = FileType::from_raw_mode(meta.mode());
    let (kind, _) = *KINDS.iter().find(|(_, known)| *known == file_type).ok_or(Errno::INVAL)?;
    let link_text = if meta.is_symlink() { fs::readlinkat(inode, "", [])?.into_bytes() } else { Vec::new() };
    let rdev = if matches!(kind, Kind::Char | Kind::Block) { meta.rdev() } else { 0 };

    let mtime = timestamp(meta.mtime(), meta.mtime_nsec());
    let has_flags = detail == Detail::Full && matches!(kind, Kind::File | Kind::Dir);
    let attributes = Attributes {
        uid: meta.uid(),
        gid: meta.gid(),
        mode: (!meta.is_symlink()).then_some(meta.mode() & 0o7777),
        atime: timestamp(meta.atime(), meta.atime_nsec()),
        mtime: Some(mtime),
        flags: if has_flags { read_flags(inode)? } else { 0 },
        xattrs: if detail == Detail::Basic { BTreeMap::new() } else { read_xattrs(&path_of(inode), detail)? },
    };

    Ok(Inode {
        handle: Arc::clone(inode),
        id: [meta.dev(), meta.ino()],
        links: meta.nlink(),
        shape: Shape { kind, rdev, link_text },
        stamp: Stamp { size: meta.len(), mtime, ctime: timestamp(meta.ctime(), meta.ctime_nsec()) },
        attributes,
    })
}

fn read_flags(inode: &File) -> io::Result<u32> {
    let opened = fs::open(path_of(inode), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    match opened.and_then(fs::ioctl_getflags) {
        // An unreadable file can still be replaced or removed.
        Err(Errno::ACCESS | Errno::NOTTY | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(0),
        flags => Ok(flags?.bits() & MEANINGFUL_FLAGS),
    }
}

fn read_xattrs(path: &str, detail: Detail) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let names = match read_sized(|buffer| fs::listxattr(path, buffer)) {
        Err(Errno::OPNOTSUPP) => Vec::new(),
        names => names?,
    };

    let mut xattrs = BTreeMap::new();
    let is_wanted = |name: &&[u8]| !name.is_empty() && (detail == Detail::Full || *name == acl::ACCESS);
    for name in names.split(|byte| *byte == 0).filter(is_wanted) {
        let value = read_sized(|buffer| fs::getxattr(path, name, buffer));
        if value != Err(Errno::NODATA) {
            xattrs.insert(name.to_vec(), value?);
        }
    }
    Ok(xattrs)
}

/// Runs a call with a small buffer and, if that is too short, with the largest that Linux fills.
fn read_sized(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let read = |capacity| {
        let mut buffer = vec![0; capacity];
        call(&mut buffer).map(|length| buffer[..length].to_vec())
    };
    match read(256) {
        Err(Errno::RANGE) => read(dfs_proto::limits::XATTR_VALUE_MAX),
        result => result,
    }
}

fn apply(inode: &File, step: &Step) -> io::Result<()> {
    let path = path_of(inode);
    match step {
        Step::Owner { uid, gid } => std::os::unix::fs::chown(path, Some(*uid), Some(*gid))?,
        Step::Mode(mode) => fs::chmod(path, Mode::from_raw_mode(*mode))?,
        Step::SetXattr(name, value) => fs::setxattr(path, &name[..], value, XattrFlags::empty())?,
        Step::RemoveXattr(name) => fs::removexattr(path, &name[..])?,
        Step::Times { atime, mtime } => {
            let timespec = |time: &Timestamp| Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() };
            let times = Timestamps { last_access: timespec(atime), last_modification: timespec(mtime) };
            fs::utimensat(CWD, path, &times, AtFlags::empty())?;
        }
        Step::Flags(flags) => {
            let file = File::open(path)?;
            let others = fs::ioctl_getflags(&file)?.bits() & !STORED_FLAGS;
            fs::ioctl_setflags(&file, IFlags::from_bits_retain(others | flags))?;
        }
    }
    Ok(())
}
