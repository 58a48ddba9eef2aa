//! The FUSE adapter: decodes a request, calls the client and replies.
//!
//! File system semantics belong to the client. The submodules handle only what is specific to FUSE: kernel cache
//! coherence, handle numbers and interrupts.

mod convert;
pub mod errno;
mod file_growth;
mod handles;
pub mod interrupt;
mod invalidation;
mod ops;
mod reply;
mod state;

pub use ops::ioctl::SERVER_PID;
pub use state::Dfs;

use crate::kernel_cache::dir_cache::DirCacheMode;
use convert::{file_lock, kind_of_mode, time_change};
use dfs_proto::v1::{self, Attr, ErrorCode, Kind};
use dfs_proto::{InodeNo, limits};
use errno::errno;
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags, IoctlFlags,
    KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId, StatxMask, TimeOrNow, WriteFlags,
};
use interrupt::InterruptPolicy;
use ops::dirs::Dir;
use ops::files::WriteTo;
use ops::locks::LockKind;
use reply::{Caller, Responder, at_once};
use state::ask_kernel;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Where SELinux keeps a file's label.
const LABEL: &[u8] = b"security.selinux";
/// The block of statfs(2), in bytes.
const STATFS_BLOCK: u32 = 4096;

fn name(name: &OsStr) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(name.as_bytes())
}

impl Filesystem for Dfs {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        ask_kernel(config);
        Ok(())
    }

    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.0.registry.signal(interrupted.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEntry) {
        let (parent, child, fs) = (self.inode(parent), child.as_bytes(), &self.0);
        let is_dots = matches!(child, b"." | b"..");
        let known = || {
            let (found, ttl) = if is_dots { None } else { fs.client.looked_up(parent, child) }?;
            let waits =
                found.is_some_and(|attr| fs.is_moved(&attr, parent, child) || fs.ends_too_early(&attr));
            if found.is_none() {
                fs.renames.end(request.pid());
            }
            (!waits).then_some((found, ttl))
        };
        let tell = |reply, known: (Option<Attr>, Duration)| {
            Responder::at_once(request, reply).known(fs, known);
            if let Some(attr) = known.0 {
                fs.inodes.called(InodeNo(attr.ino), parent, child);
            }
        };
        let Some(reply) = at_once(reply, known, tell) else { return };
        let (child, caller) = (bytes::Bytes::copy_from_slice(child), Caller::of(request));
        fs.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let client = &fs.client;
            // With file handles (NFS, open_by_handle_at) the kernel asks for these two as well.
            if &child[..] == b"." || (&child[..] == b".." && parent == fs.inodes.root()) {
                return answer.entry(&fs, client.getattr_by_handle(parent).await, Duration::ZERO);
            }
            // The kernel asks for attributes if it wants them, but it decides who may remove and change a file by what it
            // has: that has to be true for all but root.
            if caller.uid == 0
                && let Some(attr) = client.known_name(parent, &child)
                && !client.is_open(InodeNo(attr.ino))
                && !fs.is_moved(&attr, parent, &child)
            {
                answer.stranger(&fs, &attr);
                return fs.inodes.called(InodeNo(attr.ino), parent, &child);
            }
            let mut found = client.lookup(&caller.reader(client), parent, &child).await;
            let settled = match &found {
                Ok(attr) => fs.settle_end(InodeNo(attr.ino)).await,
                Err(_) => None,
            };
            if let Some((attr, _)) = &settled {
                found = attr.clone();
            }
            match &found {
                Ok(attr)
                    if fs.is_moved(attr, parent, &child) && fs.renames.begin_again(caller.thread).await =>
                {
                    return answer.refuse(Errno::ESTALE);
                }
                Ok(_) => {}
                Err(_) => fs.renames.end(caller.thread),
            }
            let ino = found.as_ref().ok().map(|attr| InodeNo(attr.ino));
            let may_be_told = |attr: &Attr| !fs.ends_too_early(attr);
            match client.looked_up(parent, &child).filter(|(attr, _)| attr.as_ref().is_none_or(may_be_told)) {
                Some(known) => answer.known(&fs, known),
                // A local change overtook the lookup: the result is valid for this request but must not be cached.
                None => answer.entry(&fs, found, Duration::ZERO),
            }
            if let Some(ino) = ino {
                fs.inodes.called(ino, parent, &child);
            }
        });
    }

    fn forget(&self, _request: &Request, node: fuser::INodeNo, lookups: u64) {
        self.0.inodes.forget(self.inode(node), lookups);
    }

    fn getattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        self.serve_getattr(request, node, reply);
    }

    fn statx(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        _handle: Option<FileHandle>,
        _flags: u32,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        self.serve_getattr(request, node, reply);
    }

    fn setattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let (atime, atime_now) = time_change(atime);
        let (mtime, mtime_now) = time_change(mtime);
        let file = handle.filter(|_| size.is_some()).and_then(|handle| self.0.files.get(handle));
        let by_handle = file.as_ref().is_some_and(|file| file.open.flags.write);
        let times = atime.is_some() || atime_now || mtime.is_some() || mtime_now;
        let change = v1::SetAttr {
            ino: self.inode(node).get(),
            // chown(2) with -1 for both; nothing else changes nothing.
            kill_priv: mode.is_none() && uid.is_none() && gid.is_none() && size.is_none() && !times,
            mode: mode.map(|mode| mode & 0o7777),
            uid,
            gid,
            size,
            atime,
            atime_now,
            mtime,
            mtime_now,
            by_handle,
            ..v1::SetAttr::default()
        };
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            match fs.setattr(caller, change, file.as_deref()).await {
                Ok(attr) => answer.attr_set(&fs, &attr),
                Err(error) => answer.fail(&error),
            }
        });
    }

    fn readlink(&self, request: &Request, node: fuser::INodeNo, reply: ReplyData) {
        let ino = self.inode(node);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            answer.give(fs.client.readlink(ino).await, |reply, target| reply.data(&target));
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let what = kind_of_mode(mode).map(|kind| v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: kind.into(),
            mode: mode & 0o7777,
            umask,
            rdev,
            exclusive: true,
            ..v1::Create::default()
        });
        self.make(request, what, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        mode: u32,
        umask: u32,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let what = v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: Kind::Dir.into(),
            mode: mode & 0o7777,
            umask,
            exclusive: true,
            ..v1::Create::default()
        };
        self.make(request, Ok(what), reply);
    }

    fn unlink(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEmpty) {
        self.remove(request, self.inode(parent), child.as_bytes(), false, reply);
    }

    fn rmdir(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEmpty) {
        self.remove(request, self.inode(parent), child.as_bytes(), true, reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        target: &Path,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let what = v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: Kind::Symlink.into(),
            mode: 0o777,
            target: name(target.as_os_str()),
            exclusive: true,
            ..v1::Create::default()
        };
        self.make(request, Ok(what), reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        new_parent: fuser::INodeNo,
        new_child: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (parent, new_parent) = (self.inode(parent), self.inode(new_parent));
        let (child, new_child) = (name(child), name(new_child));
        let no_replace = flags.contains(RenameFlags::RENAME_NOREPLACE);
        let exchange = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let whiteout = flags.contains(RenameFlags::RENAME_WHITEOUT);
        let understood =
            RenameFlags::RENAME_NOREPLACE | RenameFlags::RENAME_EXCHANGE | RenameFlags::RENAME_WHITEOUT;
        if !understood.contains(flags) || (exchange && (no_replace || whiteout)) {
            return reply.error(Errno::EINVAL);
        }
        self.change(request, reply, move |fs, caller| async move {
            let (cred, client) = (caller.cred(), &fs.client);
            // The times of what is renamed change, too. (Of what is replaced the kernel knows.)
            let known = |dir, name: &[u8]| client.looked_up(dir, name)?.0.map(|attr| InodeNo(attr.ino));
            let moved = [known(parent, &child), exchange.then(|| known(new_parent, &new_child)).flatten()];
            let renamed = if whiteout {
                client.rename_with_whiteout(&cred, parent, &child, new_parent, &new_child, no_replace).await
            } else {
                client.rename(&cred, parent, &child, new_parent, &new_child, no_replace, exchange).await
            };
            fs.changed_by(caller.thread, [parent, new_parent].into_iter().chain(moved.into_iter().flatten()));
            fs.renames.end(caller.thread);
            if renamed.is_ok() {
                let names = [(new_parent, &new_child), (parent, &child)];
                for (ino, (dir, name)) in moved.into_iter().zip(names) {
                    ino.inspect(|ino| fs.inodes.called(*ino, dir, name));
                }
            }
            renamed
        });
    }

    fn link(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        new_parent: fuser::INodeNo,
        new_child: &OsStr,
        reply: ReplyEntry,
    ) {
        let (ino, parent, child) = (self.inode(node), self.inode(new_parent), name(new_child));
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let linked = fs.client.link(&caller.cred(), ino, parent, &child).await;
            fs.changed_by(caller.thread, [parent]);
            answer.linked(&fs, linked);
        });
    }

    fn open(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let (ino, caller) = (self.inode(node), Caller::of(request));
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.open(caller, ino, flags.0, answer).await;
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        _owner: Owner,
        reply: ReplyCreate,
    ) {
        let what = v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: Kind::File.into(),
            mode: mode & 0o7777,
            umask,
            exclusive: flags & libc::O_EXCL != 0,
            open: true,
            ..v1::Create::default()
        };
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.create(caller, what, flags, answer).await;
        });
    }

    fn read(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // The next stat must see the new access time.
        self.0.inodes.attr_dropped(self.inode(node));
        let Some(file) = self.0.files.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        // Pages of a mapping stay in the kernel, however the file is open: what it reads for itself it reads on nobody's behalf.
        let direct = owner.is_some() && (file.is_direct() || flags.0 & libc::O_DIRECT != 0);
        if !direct {
            self.0.inodes.reads_pages(file.open.ino);
            self.0.hearers.asks(request.pid());
        }
        let id = request.request_id().0;
        let policy = if direct { InterruptPolicy::Killed } else { InterruptPolicy::KilledInBackground };
        self.0.serve(request, reply, policy, move |fs, answer| async move {
            if direct {
                fs.read_directly(&file, offset, size, answer).await;
            } else {
                fs.read(id, &file, offset, size, answer).await;
            }
        });
    }

    fn write(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.0.hearers.asks(request.pid());
        // It grows, perhaps.
        self.0.inodes.attr_dropped(self.inode(node));
        let to = WriteTo { handle, offset, write_flags, open_flags: flags.0 };
        self.0.write(request, to, data, reply);
    }

    fn flush(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        if let Some(file) = self.0.files.get(handle) {
            file.lockers.closed_by(owner);
        }
        self.0.serve(request, reply, InterruptPolicy::KilledOrDying, move |fs, answer| async move {
            fs.flush(handle, owner.0, answer).await;
        });
    }

    fn release(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        // Before the next request is read, which may be for the same lock.
        let owners = self.0.files.get(handle).map(|file| file.lockers.take()).unwrap_or_default();
        let locks: Vec<_> =
            owners.into_iter().map(|owner| self.0.client.closing(self.inode(node), owner)).collect();
        // Nobody waits for this answer.
        self.0.serve(request, reply, InterruptPolicy::Endless, move |fs, answer| async move {
            fs.release(handle, locks, answer).await;
        });
    }

    fn fsync(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.inode(node);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.fsync(ino, handle, answer).await;
        });
    }

    fn opendir(&self, request: &Request, node: fuser::INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        // The kernel has checked the right to read it, and the master will with every page.
        let (ino, fs) = (self.inode(node), &self.0);
        let (reader, mode) = fs.listings.open(ino, fs.client.edition(ino), fs.inodes.now());
        let handle = fs.dirs.insert(Dir::new(ino, Caller::of(request).reader(&fs.client), reader));
        reply.opened(
            handle,
            match mode {
                DirCacheMode::Off => FopenFlags::empty(),
                DirCacheMode::Fill => FopenFlags::FOPEN_CACHE_DIR,
                DirCacheMode::Keep => FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE,
            },
        );
    }

    fn readdir(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let Some(dir) = self.0.dirs.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.list(&dir, offset, &answer).await;
        });
    }

    fn readdirplus(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let Some(dir) = self.0.dirs.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.list(&dir, offset, &answer).await;
        });
    }

    fn releasedir(
        &self,
        _request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        if let Some(dir) = self.0.dirs.remove(handle) {
            dir.closes(&self.0.listings);
        }
        reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        _handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        // The kernel does not tell a FUSE file system of sync(2) and syncfs(2), so fsync of the root stands for them (`dfs sync`,
        // umount.fuse.dfs).
        let (ino, root) = (self.inode(node), self.0.inodes.root());
        self.change(request, reply, move |fs, _| async move {
            if ino == root { fs.client.sync().await } else { fs.client.fsync(ino).await }
        });
    }

    fn statfs(&self, request: &Request, _node: fuser::INodeNo, reply: ReplyStatfs) {
        self.0.serve(request, reply, InterruptPolicy::Killed, |fs, answer| async move {
            answer.give(fs.client.statfs().await, |reply, stats| {
                let blocks = |bytes: u64| bytes / u64::from(STATFS_BLOCK);
                let free = blocks(stats.free_bytes);
                let total = blocks(stats.total_bytes).max(1);
                // Inodes are not preallocated: as many are free as there is space for.
                let files = stats.files.saturating_add(free);
                let name_max = u32::try_from(limits::NAME_MAX).expect("255");
                reply.statfs(total, free, free, files, free, STATFS_BLOCK, name_max, STATFS_BLOCK);
            });
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        key: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let (ino, key, value) = (self.inode(node), name(key), bytes::Bytes::copy_from_slice(value));
        let (create, replace) = (flags & libc::XATTR_CREATE != 0, flags & libc::XATTR_REPLACE != 0);
        self.change(request, reply, move |fs, caller| async move {
            let set = fs.client.setxattr(&caller.cred(), ino, &key, &value, create, replace).await;
            fs.xattr_changed(caller.thread, ino, &key);
            set
        });
    }

    fn getxattr(&self, request: &Request, node: fuser::INodeNo, key: &OsStr, room: u32, reply: ReplyXattr) {
        let (ino, fs) = (self.inode(node), &self.0);
        // As file systems without labels say it: ls(1) asks for the label of every file that it lists, until it hears this.
        let unlabelled = !fs.labels && key.as_bytes() == LABEL;
        let none = if unlabelled { Errno::EOPNOTSUPP } else { errno(ErrorCode::ErrorNoData) };
        // Of every file that is listed the kernel wants to know the ACL.
        let lacks = || fs.client.lacks_xattr(ino, key.as_bytes()).then_some(());
        let Some(reply) = at_once(reply, lacks, |reply, ()| reply.error(none)) else { return };
        let (key, caller) = (name(key), Caller::of(request));
        fs.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            match fs.client.getxattr(&caller.reader(&fs.client), ino, &key).await {
                Ok(value) => answer.value(&value, room),
                Err(error) if error.code == ErrorCode::ErrorNoData => answer.refuse(none),
                Err(error) => answer.fail(&error),
            }
        });
    }

    fn listxattr(&self, request: &Request, node: fuser::INodeNo, room: u32, reply: ReplyXattr) {
        let (ino, caller) = (self.inode(node), Caller::of(request));
        let lacks = || self.0.client.lacks_xattrs(ino).then_some(());
        let tell = |reply, ()| Responder::at_once(request, reply).value(&[], room);
        let Some(reply) = at_once(reply, lacks, tell) else { return };
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            match fs.client.listxattr(&caller.cred(), ino).await {
                Ok(names) => {
                    let list: Vec<u8> =
                        names.iter().flat_map(|name| [name, &b"\0"[..]]).flatten().copied().collect();
                    answer.value(&list, room);
                }
                Err(error) => answer.fail(&error),
            }
        });
    }

    fn removexattr(&self, request: &Request, node: fuser::INodeNo, key: &OsStr, reply: ReplyEmpty) {
        let (ino, key) = (self.inode(node), name(key));
        self.change(request, reply, move |fs, caller| async move { fs.removexattr(caller, ino, &key).await });
    }

    fn access(&self, request: &Request, node: fuser::INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let (ino, mask) = (self.inode(node), mask.bits().unsigned_abs());
        self.change(request, reply, move |fs, caller| async move {
            fs.client.access(&caller.cred(), ino, mask).await
        });
    }

    fn getlk(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        _handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let ino = self.inode(node);
        let Some(lock) = file_lock(owner, (start, end), typ, pid) else {
            return reply.error(Errno::EINVAL);
        };
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.getlk(ino, lock, answer).await;
        });
    }

    fn setlk(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let Some(lock) = file_lock(owner, (start, end), typ, pid) else {
            return reply.error(Errno::EINVAL);
        };
        self.serve_lock(request, node, handle, v1::Lock { wait: sleep, ..lock }, LockKind::Range, reply);
    }

    fn flock(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let Some(lock) = file_lock(owner, (0, u64::MAX), typ, pid) else {
            return reply.error(Errno::EINVAL);
        };
        self.serve_lock(request, node, handle, v1::Lock { wait: sleep, ..lock }, LockKind::Flock, reply);
    }

    fn ioctl(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        command: u32,
        input: &[u8],
        room: u32,
        reply: ReplyIoctl,
    ) {
        let (ino, caller, input) = (self.inode(node), Caller::of(request), input.to_vec());
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.ioctl(caller, ino, command, input, room, answer).await;
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        self.change(request, reply, move |fs, caller| async move {
            fs.fallocate(caller, handle, offset, length, mode).await
        });
    }

    fn lseek(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.lseek(handle, offset, whence, answer).await;
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        _to_node: fuser::INodeNo,
        to_handle: FileHandle,
        to_offset: u64,
        length: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.copy_file_range(caller, (handle, offset), (to_handle, to_offset), length, answer).await;
        });
    }
}
