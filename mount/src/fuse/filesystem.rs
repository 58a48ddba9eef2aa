//! The FUSE library's callbacks. Each decodes its arguments and calls the client, or a handler in
//! [`super::ops`].

use super::caller::Caller;
use super::convert::{file_lock, flock, mknod_kind, name, time_change};
use super::interrupt::InterruptPolicy;
use super::metrics::{Measured, measure};
use super::ops::dirs::Dir;
use super::ops::files::direct_io::arrival::Arrival;
use super::ops::files::{ReadKind, WriteTo};
use super::ops::locks::LockKind;
use super::state::Dfs;
use crate::kernel_cache::dir_cache::DirCacheMode;
use dfs_proto::v1::{self, Kind};
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags,
    InitFlags, IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request,
    RequestId, SecurityContext, SetAttr, StatxMask, Whence, WriteFlags, XattrFlags,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering;

impl Dfs {
    /// Records a request's arrival, and measures it. The result must live until the callback returns.
    fn begin(&self, request: &Request, name: &'static str) -> (Arrival<'_>, Measured) {
        (self.0.arrivals.record(request.request_id().0), measure(name))
    }
}

impl Filesystem for Dfs {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.0.connection.negotiate(config);
        let can_expire = self.0.connection.offers(InitFlags::FUSE_HAS_EXPIRE_ONLY);
        self.0.names.has_expire_only.store(can_expire, Ordering::Relaxed);
        Ok(())
    }

    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.0.registry.signal(interrupted.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEntry) {
        let _callback = self.begin(request, "lookup");
        self.serve_lookup(request, parent, child, reply);
    }

    fn forget(&self, _request: &Request, node: fuser::INodeNo, lookups: u64) {
        self.0.inodes.forget(self.inode(node), lookups);
    }

    fn getattr(&self, request: &Request, node: fuser::INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        let _callback = self.begin(request, "getattr");
        // A read at the end of the file asks only for the size.
        if handle.is_some_and(|handle| self.0.is_fenced(handle)) {
            return reply.error(Errno::EIO);
        }
        self.serve_getattr(request, node, handle, reply);
    }

    fn statx(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        _handle: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let _callback = self.begin(request, "statx");
        self.serve_getattr(request, node, None, reply);
    }

    fn setattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let _callback = self.begin(request, "setattr");
        let _call = self.0.begin_change(request);
        let earlier = self.0.writes_before(request, self.inode(node));
        let SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let (atime, atime_now) = time_change(atime);
        let (mtime, mtime_now) = time_change(mtime);
        let file = handle.filter(|_| size.is_some()).and_then(|handle| self.0.files.get(handle));
        let has_lost_lock = || self.0.check_crashed_locks(request.pid(), Some(self.inode(node))).is_err();
        if size.is_some() && file.is_none() && (handle.is_some() || has_lost_lock()) {
            return reply.error(Errno::EIO);
        }

        let by_handle = file.as_ref().is_some_and(|file| file.open.flags.write);
        let times = atime.is_some() || atime_now || mtime.is_some() || mtime_now;

        let change = v1::SetAttr {
            ino: self.inode(node).get(),
            // chown(2) with -1 for both; nothing else changes nothing.
            kill_priv: mode.is_none() && uid.is_none() && gid.is_none() && size.is_none() && !times,
            mode: mode.map(|mode| mode.bits().into()),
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
            let ino = fs.inodes.inode(node);
            let fence = match &file {
                Some(file) => file.open.fence().clone(),
                None => fs.fence_for(caller, ino),
            };
            match fence.guard(std::pin::pin!(fs.setattr(caller, change, file.as_deref(), earlier))).await {
                Ok(attr) => answer.attr_set(&fs, &attr),
                Err(error) => answer.fail(&error),
            }
        });
    }

    fn readlink(&self, request: &Request, node: fuser::INodeNo, reply: ReplyData) {
        let _callback = self.begin(request, "readlink");
        let ino = self.inode(node);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            answer.send_result(fs.client.readlink(ino).await, |reply, target| reply.data(&target));
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let _callback = self.begin(request, "mknod");
        let _call = self.0.begin_naming(request, true);
        let create = mknod_kind(kind).map(|kind| v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: kind.into(),
            mode: mode.bits().into(),
            umask: umask.bits().into(),
            rdev,
            exclusive: true,
            ..v1::Create::default()
        });
        self.serve_mknod(request, owner, create, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let _callback = self.begin(request, "mkdir");
        let _call = self.0.begin_naming(request, true);
        let create = v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: Kind::Dir.into(),
            mode: mode.bits().into(),
            umask: umask.bits().into(),
            exclusive: true,
            ..v1::Create::default()
        };
        self.serve_mknod(request, owner, Ok(create), reply);
    }

    fn unlink(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEmpty) {
        let _callback = self.begin(request, "unlink");
        let _call = self.0.begin_change(request);
        self.remove(request, self.inode(parent), child.as_bytes(), false, reply);
    }

    fn rmdir(&self, request: &Request, parent: fuser::INodeNo, child: &OsStr, reply: ReplyEmpty) {
        let _callback = self.begin(request, "rmdir");
        let _call = self.0.begin_change(request);
        self.remove(request, self.inode(parent), child.as_bytes(), true, reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let _callback = self.begin(request, "symlink");
        let _call = self.0.begin_naming(request, true);
        let create = v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: Kind::Symlink.into(),
            mode: 0o777,
            target: name(target.as_os_str()),
            exclusive: true,
            ..v1::Create::default()
        };
        self.serve_mknod(request, owner, Ok(create), reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        new_parent: fuser::INodeNo,
        new_child: &OsStr,
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "rename");
        let _call = self.0.begin_naming(request, flags.contains(RenameFlags::RENAME_NOREPLACE));
        self.serve_rename(request, (parent, child), (new_parent, new_child), flags, owner, reply);
    }

    fn link(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        new_parent: fuser::INodeNo,
        new_child: &OsStr,
        reply: ReplyEntry,
    ) {
        let _callback = self.begin(request, "link");
        let _call = self.0.begin_naming(request, true);
        if self.0.names.walks.take_stale_use(request.pid(), self.inode(node)) {
            return reply.error(Errno::ESTALE);
        }
        self.serve_link(request, node, new_parent, new_child, reply);
    }

    fn open(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let _callback = self.begin(request, "open");
        let _call = if flags.0 & libc::O_TRUNC != 0 { self.0.begin_change(request) } else { None };
        let ino = self.inode(node);
        if self.0.names.walks.take_stale_use(request.pid(), ino) {
            return reply.error(Errno::ESTALE);
        }

        let earlier = self.0.writes_before(request, ino);
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.open(caller, ino, flags.0, earlier, answer).await;
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        child: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let _callback = self.begin(request, "create");
        let _call = self.0.begin_naming(request, flags & libc::O_EXCL != 0);
        let create = v1::Create {
            parent: self.inode(parent).get(),
            name: name(child),
            kind: Kind::File.into(),
            mode: mode.bits().into(),
            umask: umask.bits().into(),
            exclusive: flags & libc::O_EXCL != 0,
            open: true,
            ..v1::Create::default()
        };
        self.serve_create(request, owner, create, flags, reply);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: fuser::INodeNo,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let _callback = self.begin(request, "tmpfile");
        let _call = self.0.begin_change(request);
        // With O_EXCL the kernel itself refuses a later link.
        let create = v1::Create {
            parent: self.inode(parent).get(),
            kind: Kind::File.into(),
            mode: mode.bits().into(),
            umask: umask.bits().into(),
            open: true,
            anonymous: true,
            ..v1::Create::default()
        };
        self.serve_create(request, owner, create, flags, reply);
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
        let _callback = self.begin(request, "read");
        // The next stat must see the new access time.
        self.0.inodes.attr_dropped(self.inode(node));

        let Some(file) = self.0.files.get(handle) else {
            return reply.error(Errno::EIO);
        };

        self.0.check_atime_flags(request.pid(), node, &file.open);
        let has_o_direct = flags.0 & libc::O_DIRECT != 0;
        // The kernel caches mapped pages whatever the open flags are. Its reads into the page cache have no
        // lock owner.
        let kind = if owner.is_none() {
            ReadKind::Fill
        } else if has_o_direct && self.0.connection.has_async_dio() {
            ReadKind::Asynchronous
        } else {
            ReadKind::Direct
        };
        self.0.serve_read(request, file, offset..offset.saturating_add(size.into()), kind, reply);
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
        let _measured = measure("write");
        self.0.inodes.record_write(self.inode(node), request.pid(), offset.saturating_add(data.len() as u64));
        let to = WriteTo { ino: self.inode(node), handle, offset, write_flags, open_flags: flags.0 };
        let _call = self.0.begin_write(request, to);

        let queued = self.0.queue_write(request, to, data.len());
        let _arrival = self.0.arrivals.record(request.request_id().0);
        match queued {
            Some(write) => self.0.serve_queued_write(request, write, data, reply),
            None => self.0.write(request, to, data, reply),
        }
    }

    fn flush(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "flush");
        let earlier = self.0.writes_before(request, self.inode(node));
        let thread = request.pid();
        if let Some(file) = self.0.files.get(handle) {
            file.lockers.closed_by(owner);
        }
        self.0.serve(request, reply, InterruptPolicy::KilledOrDying, move |fs, answer| async move {
            fs.flush(thread, fs.inodes.inode(node), handle, owner.0, earlier, answer).await;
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
        let _callback = self.begin(request, "release");
        self.0.crash.released(self.inode(node), handle);
        // Before the next request is read, which may be for the same lock.
        let owners = self.0.files.get(handle).map(|file| file.lockers.take()).unwrap_or_default();
        let locks: Vec<_> =
            owners.into_iter().map(|owner| self.0.client.closing(self.inode(node), owner)).collect();
        // No thread waits for this reply.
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
        let _callback = self.begin(request, "fsync");
        let earlier = self.0.writes_before(request, self.inode(node));
        let ino = self.inode(node);
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            earlier.wait().await;
            fs.fsync(caller, ino, handle, answer).await;
        });
    }

    fn opendir(&self, request: &Request, node: fuser::INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let _callback = self.begin(request, "opendir");
        // The kernel has checked the right to read it, and the master will with every page.
        let ino = self.inode(node);
        let fs = &self.0;
        let (reader, mode) = fs.open_listing(request.pid(), ino);
        let handle = fs.dirs.insert(Dir::new(ino, Caller::of(request).reader(fs), reader));
        fs.atime.dir_opened(handle, flags.0);
        fs.crash.dir_opened(ino, handle, flags.0, Caller::of(request));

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
        node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let _callback = self.begin(request, "readdir");
        let Some(dir) = self.0.dirs.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        if offset == 0 {
            self.0.track_listing(request.pid(), self.inode(node));
            self.0.record_listing(request.pid(), node, handle);
        }
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.list(&dir, offset, &answer).await;
        });
    }

    fn readdirplus(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let _callback = self.begin(request, "readdirplus");
        let Some(dir) = self.0.dirs.get(handle) else {
            return reply.error(Errno::EBADF);
        };
        if offset == 0 {
            self.0.track_listing(request.pid(), self.inode(node));
            self.0.record_listing(request.pid(), node, handle);
        }
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.list(&dir, offset, &answer).await;
        });
    }

    fn releasedir(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "releasedir");
        if let Some(dir) = self.0.dirs.remove(handle) {
            dir.record_close(&self.0.listings);
            self.0.client.close_dir(dir.ino);
            self.0.atime.dir_closed(handle);
            self.0.crash.released(dir.ino, handle);
        }
        reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "fsyncdir");
        // Most kernels do not pass sync(2) and syncfs(2) on, so fsync of the root replaces them
        // (`dfs sync`, umount.fuse.dfs).
        let ino = self.inode(node);
        let root = self.0.inodes.root();
        self.change(request, reply, move |fs, _| async move {
            let _locked = fs.inodes.names.request_in(ino);
            let synced = if ino == root { fs.client.sync().await } else { fs.client.fsync(ino).await };
            let synced = synced.and_then(|()| fs.report_crash_to_sync(ino));
            let unseen = fs.dirs.get(handle).and_then(|dir| dir.errors.catch_up(&fs.client, ino).take());
            unseen.map_or(synced, Err)
        });
    }

    fn syncfs(&self, request: &Request, _root: fuser::INodeNo, reply: ReplyEmpty) {
        let _callback = self.begin(request, "syncfs");
        self.change(request, reply, |fs, _| async move { fs.sync_fs().await });
    }

    fn statfs(&self, request: &Request, node: fuser::INodeNo, reply: ReplyStatfs) {
        let _callback = self.begin(request, "statfs");
        self.serve_statfs(request, node, reply);
    }

    fn setxattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        key: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "setxattr");
        let _call = self.0.begin_change(request);
        self.serve_setxattr(request, node, key, value, flags, reply);
    }

    fn getxattr(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        key: &OsStr,
        buffer_size: u32,
        reply: ReplyXattr,
    ) {
        let _callback = self.begin(request, "getxattr");
        self.serve_getxattr(request, node, key, buffer_size, reply);
    }

    fn listxattr(&self, request: &Request, node: fuser::INodeNo, buffer_size: u32, reply: ReplyXattr) {
        let _callback = self.begin(request, "listxattr");
        self.serve_listxattr(request, node, buffer_size, reply);
    }

    fn removexattr(&self, request: &Request, node: fuser::INodeNo, key: &OsStr, reply: ReplyEmpty) {
        let _callback = self.begin(request, "removexattr");
        let _call = self.0.begin_change(request);
        let ino = self.inode(node);
        let key = name(key);
        self.change(request, reply, move |fs, caller| async move { fs.removexattr(caller, ino, &key).await });
    }

    fn access(&self, request: &Request, node: fuser::INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let _callback = self.begin(request, "access");
        let ino = self.inode(node);
        let mask = mask.bits().unsigned_abs();
        self.change(request, reply, move |fs, caller| async move {
            fs.client.access(&caller.cred(&fs), ino, mask).await
        });
    }

    fn getlk(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let _callback = self.begin(request, "getlk");
        if self.0.is_fenced(handle) {
            return reply.error(Errno::EIO);
        }
        let ino = self.inode(node);
        let lock = file_lock(owner, (start, end), typ, 0);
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
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "setlk");
        let lock = file_lock(owner, (start, end), typ, pid);
        self.serve_lock(request, node, handle, v1::Lock { wait: sleep, ..lock }, LockKind::Range, reply);
    }

    fn flock(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "flock");
        let lock = flock(owner, typ, pid);
        self.serve_lock(request, node, handle, v1::Lock { wait: sleep, ..lock }, LockKind::Flock, reply);
    }

    fn ioctl(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        _flags: IoctlFlags,
        command: u32,
        input: &[u8],
        buffer_size: u32,
        reply: ReplyIoctl,
    ) {
        let _callback = self.begin(request, "ioctl");
        let _call = self.0.begin_change(request);
        let ino = self.inode(node);
        let caller = Caller::of(request);
        let input = input.to_vec();
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            if command == dfs_client::mount_ioctl::CACHE {
                return fs.cache_ioctl(ino, handle, &input, answer).await;
            }
            if command == dfs_client::mount_ioctl::ACCESS {
                return fs.access_ioctl(caller, (ino, node.0), &input, answer).await;
            }
            fs.ioctl(caller, ino, command, input, buffer_size, answer).await;
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let _callback = self.begin(request, "fallocate");
        let _call = self.0.begin_change(request);
        let earlier = self.0.writes_before(request, self.inode(node));
        self.change(request, reply, move |fs, caller| async move {
            earlier.wait().await;
            fs.fallocate(caller, handle, offset, length, mode.bits()).await
        });
    }

    fn lseek(
        &self,
        request: &Request,
        _node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let _callback = self.begin(request, "lseek");
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            fs.lseek(handle, offset, whence, answer).await;
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        offset: u64,
        to_node: fuser::INodeNo,
        to_handle: FileHandle,
        to_offset: u64,
        length: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let _callback = self.begin(request, "copy_file_range");
        let _call = self.0.begin_change(request);
        let earlier = [node, to_node].map(|node| self.0.writes_before(request, self.inode(node)));
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            for writes in earlier {
                writes.wait().await;
            }
            fs.copy_file_range(caller, (handle, offset), (to_handle, to_offset), length, answer).await;
        });
    }
}
