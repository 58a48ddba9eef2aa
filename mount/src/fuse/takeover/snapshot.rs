//! Mount snapshots: the state that the kernel relies on, saved by the old process and restored by the new
//! one.

use crate::fuse::ops::dirs::Dir;
use crate::fuse::ops::files::File;
use crate::fuse::ops::files::direct_io::failure::FailedDirectWrite;
use crate::fuse::ops::lock_owners::LockOwners;
use crate::fuse::state::MountState;
use crate::kernel_cache::dir_cache::DirReader;
use crate::kernel_cache::inodes::{SavedInode, SavedName};
use dfs_proto::InodeNo;
use dfs_proto::takeover::{self, ClientSnapshot, LockWait, MountSnapshot};
use std::sync::Arc;
use std::time::Duration;

/// The references to the state of an idle mount: the FUSE session's and the process's.
const IDLE_REFERENCES: usize = 2;

impl MountState {
    /// Suspends the mount and its client, and returns their snapshot. All readers must be parked. To undo it,
    /// call [`dfs_client::Client::resume`] and [`MountState::unpause`].
    ///
    /// # Errors
    /// What the mount is busy with. It is then unchanged.
    pub fn suspend(self: &Arc<Self>) -> Result<MountSnapshot, &'static str> {
        let lock_waits = self.lock_waits.freeze();
        let client = self.suspend_client(lock_waits.len()).inspect_err(|_| self.lock_waits.thaw())?;
        Ok(self.snapshot(client, lock_waits))
    }

    /// Lets the readers and the blocked lock requests continue.
    pub fn unpause(&self) {
        self.lock_waits.thaw();
        self.readers.open();
    }

    fn suspend_client(self: &Arc<Self>, lock_waits: usize) -> Result<ClientSnapshot, &'static str> {
        self.check_idle(lock_waits)?;
        let snapshot = self.client.suspend()?;
        // A lease may have been returned just now, with its names still to be invalidated.
        self.check_idle(lock_waits).inspect_err(|_| self.client.resume())?;
        Ok(snapshot)
    }

    /// Every request and every background task holds a reference until it ends, also after its reply.
    fn check_idle(self: &Arc<Self>, lock_waits: usize) -> Result<(), &'static str> {
        if self.is_invalidating() {
            Err("names are being invalidated")
        } else if self.files.any(|file| file.open.fence().is_raised()) {
            Err("a program has not closed a file whose lock was lost")
        } else if Arc::strong_count(self) > IDLE_REFERENCES + lock_waits || self.has_cache_tasks() {
            Err("requests are in progress")
        } else {
            Ok(())
        }
    }

    fn has_cache_tasks(&self) -> bool {
        Arc::strong_count(&self.cache) > 1 || Arc::strong_count(&self.names) > 1
    }

    fn snapshot(&self, client: ClientSnapshot, lock_waits: Vec<LockWait>) -> MountSnapshot {
        let (files, next_file_handle) = self.files.save(|handle, file| self.save_file(handle, file));
        let (dirs, next_dir_handle) = self.dirs.save(|handle, dir| self.save_dir(handle, dir));
        MountSnapshot {
            client: Some(client),
            journals: self.client.save_journals(),
            connection: self.connection.negotiated.get().copied(),
            root: self.inodes.root().get(),
            node_ids: Some(self.inodes.ids.save()),
            inodes: self.inodes.save().into_iter().map(encode_inode).collect(),
            files,
            next_file_handle,
            dirs,
            next_dir_handle,
            lock_waits,
        }
    }

    fn save_file(&self, handle: u64, file: &File) -> takeover::FileHandle {
        let [close_error, fsync_error] = file.open.errors().catch_up(&self.client, file.open.ino).save();
        takeover::FileHandle {
            handle,
            open: Some(self.client.save_open(&file.open)),
            // The field is named after the first kind of direct descriptor.
            append: file.is_direct,
            writes_directly: file.writes_directly,
            lock_owners: file.lockers.save(),
            close_error,
            fsync_error,
            failed_write: file.refusal.save(),
        }
    }

    fn save_dir(&self, handle: u64, dir: &Dir) -> takeover::DirHandle {
        let [_, fsync_error] = dir.errors.catch_up(&self.client, dir.ino).save();
        takeover::DirHandle {
            handle,
            ino: dir.ino.get(),
            cred: Some(dir.cred.clone()),
            noatime: self.atime.is_noatime_dir(fuser::FileHandle(handle)),
            fsync_error,
        }
    }

    /// Fills the tables of a new mount state, whose client was restored from the same snapshot.
    pub fn restore(&self, saved: MountSnapshot) {
        self.client.restore_journals(&saved.journals);
        self.inodes.ids.restore(saved.node_ids, saved.inodes.iter().map(|inode| inode.ino));
        self.inodes.restore(saved.inodes.into_iter().map(decode_inode).collect());
        let files = saved.files.into_iter().map(|file| (file.handle, self.restore_file(file)));
        self.files.restore(files, saved.next_file_handle);
        let dirs = saved.dirs.into_iter().map(|dir| (dir.handle, self.restore_dir(dir)));
        self.dirs.restore(dirs, saved.next_dir_handle);
        self.restore_lock_holders();
    }

    fn restore_file(&self, saved: takeover::FileHandle) -> File {
        let open = self.client.restore_open(&saved.open.unwrap_or_default());
        open.errors().restore([saved.close_error, saved.fsync_error]);

        // The flags of open(2) are not saved. What the client has of them suffices, but for O_DIRECT.
        let may_have_o_direct = saved.writes_directly && !open.flags.append;
        let flags = if may_have_o_direct { libc::O_DIRECT } else { 0 };
        File {
            writes_directly: saved.writes_directly,
            lockers: LockOwners::restore(saved.lock_owners),
            refusal: FailedDirectWrite::restore(saved.failed_write),
            ..self.new_file(open, flags, saved.append, 0)
        }
    }

    pub(in crate::fuse) fn restore_dir(&self, saved: takeover::DirHandle) -> Dir {
        let ino = InodeNo(saved.ino);
        let mut reader = DirReader::inherited();
        // The kernel may still add entries of the old process's last reply to its cache.
        self.listings.record_reply(ino, &mut reader, None);
        self.atime
            .dir_opened(fuser::FileHandle(saved.handle), if saved.noatime { libc::O_NOATIME } else { 0 });

        let dir = Dir::new(ino, saved.cred.unwrap_or_default(), reader);
        dir.errors.restore([None, saved.fsync_error]);
        dir
    }
}

fn encode_inode(inode: SavedInode) -> takeover::Inode {
    let SavedInode { ino, lookups, is_dir, has_pages, gives_rights, size, owner, closed_owner, names } =
        inode;
    let names = names.into_iter().map(|SavedName { parent, name, left }| {
        // Rounded up: the record must not expire before the kernel's entry.
        let left_ms = u64::try_from(left.as_millis() + 1).unwrap_or(u64::MAX);
        takeover::Name { parent, name, left_ms }
    });
    let owner_in_flight = matches!(owner, Some((_, false)));
    let owner = owner.map(|(uid, _)| uid);
    let names = names.collect();
    let closed_group = closed_owner.map(|(_, gid)| gid);
    takeover::Inode {
        ino,
        lookups,
        is_dir,
        has_pages,
        gives_rights,
        size,
        names,
        owner,
        owner_in_flight,
        closed_group,
    }
}

fn decode_inode(inode: takeover::Inode) -> SavedInode {
    let takeover::Inode {
        ino,
        lookups,
        is_dir,
        has_pages,
        gives_rights,
        size,
        names,
        owner,
        owner_in_flight,
        closed_group,
    } = inode;

    let closed_owner = owner.zip(closed_group);
    let owner = owner.map(|uid| (uid, !owner_in_flight));
    let names = names.into_iter().map(|takeover::Name { parent, name, left_ms }| SavedName {
        parent,
        name,
        left: Duration::from_millis(left_ms),
    });
    SavedInode {
        ino,
        lookups,
        is_dir,
        has_pages,
        gives_rights,
        size,
        owner,
        closed_owner,
        names: names.collect(),
    }
}
