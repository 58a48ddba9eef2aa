//! Directory changes: create without open, remove, rename and link.

mod bucket_files;

use crate::fuse::caller::Caller;
use crate::fuse::convert::name;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::name_cache::LeasedName;
use crate::fuse::overlay::{self, Access};
use crate::fuse::reply::{Responder, at_once};
use crate::fuse::state::{Dfs, MountState};
use bytes::Bytes;
use dfs_client::{Client, Journal};
use dfs_proto::posix::credentials::SET_GID;
use dfs_proto::v1::{self, Cred, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use fuser::{Errno, Owner, RenameFlags, ReplyEmpty, ReplyEntry, Request};
use std::ffi::OsStr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;

impl MountState {
    /// Records an inode that a request has made, and returns its name for the reply.
    fn made<'n>(&self, parent: InodeNo, name: &'n [u8], attr: &v1::Attr) -> LeasedName<'n> {
        if overlay::is_work_directory(name, attr) {
            self.inodes.created_closed(attr);
        }
        self.names.created_name(parent, name, attr)
    }
}

impl Dfs {
    /// Changes names in a directory if that needs no wait, not even for the caller's groups.
    /// None: nothing was done.
    fn change_at_once<T>(
        &self,
        request: &Request,
        dir: InodeNo,
        change: impl FnOnce(&Client, &Cred) -> Option<T>,
    ) -> Option<FsResult<T>> {
        let cred = Caller::of(request).as_owner_of(&self.0, dir)?;
        let _runtime = self.0.runtime.enter();
        let done = match std::panic::catch_unwind(AssertUnwindSafe(|| change(&self.0.client, &cred))) {
            Ok(done) => Ok(done?),
            // The panic hook has logged it. The FUSE session's thread must survive.
            Err(_) => Err(ErrorCode::ErrorIo.into()),
        };
        self.0.changed_by(request.pid(), [dir]);
        Some(done)
    }

    /// Removes a name, a `directory`'s or another one's.
    pub fn remove(
        &self,
        request: &Request,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        reply: ReplyEmpty,
    ) {
        let removal = self.0.track_removal(request.pid(), parent, name, directory);
        let remove = |client: &Client, cred: &Cred| {
            let needs_checks = Journal::is_name(name) || bucket_files::is_name(name);
            if needs_checks || self.0.fence_for_name(Caller::of(request), parent, name).is_some() {
                return None;
            }
            client.remove_at_once_in(removal, cred, parent, name, directory)?;
            self.0.inodes.name_removed(parent, name);
            Some(())
        };

        let respond = |reply, removed| Responder::at_once(request, reply).empty(removed);
        let Some(reply) = at_once(reply, || self.change_at_once(request, parent, remove), respond) else {
            return;
        };

        let name = Bytes::copy_from_slice(name);
        let caller = Caller::of(request).within(&self.0, parent, Access::Change);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let remove = async {
                if bucket_files::is_name(&name) {
                    Box::pin(fs.spare_bucket_file(&caller.cred(&fs), parent, &name)).await?;
                }

                let removed = if directory {
                    fs.client.remove_in(removal, &caller.cred(&fs), parent, &name, true).await
                } else {
                    fs.unlink_unless_fenced(caller, parent, &name, removal).await
                };
                fs.changed_by(caller.thread, [parent]);
                removed
            };
            fs.names
                .replace_names(&[(parent, &name)], &answer, remove, || fs.inodes.name_removed(parent, &name))
                .await;
        });
    }

    /// Makes an inode that is not opened.
    pub fn serve_mknod(
        &self,
        request: &Request,
        owner: Owner,
        create: FsResult<v1::Create>,
        reply: ReplyEntry,
    ) {
        let create_at_once = || {
            // Whether a new inode keeps this bit depends on the caller's groups.
            let create = create.as_ref().ok().filter(|create| create.mode & SET_GID == 0)?;
            let make = |client: &Client, cred: &Cred| client.create_at_once(cred, create);
            self.change_at_once(request, InodeNo(create.parent), make)
        };

        let respond = |reply, result: FsResult<v1::Attr>| {
            let created = create.as_ref().ok().zip(result.as_ref().ok());
            let name = created.map(|(create, attr)| self.0.made(InodeNo(create.parent), &create.name, attr));
            Responder::at_once(request, reply).entry(&self.0, result, name);
        };
        let Some(reply) = at_once(reply, create_at_once, respond) else { return };

        let caller = Caller::creating(request, owner);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let create = match create {
                Ok(create) => create,
                Err(error) => return answer.fail(&error),
            };
            let parent = InodeNo(create.parent);
            let caller = caller.within(&fs, parent, Access::Change);
            let name = create.name.clone();
            let _locked = fs.inodes.names.request_in(parent);
            let result = fs.client.create(&caller.cred(&fs), create).await.map(|entry| entry.attr);

            fs.changed_by(caller.thread, [parent]);
            let name = result.as_ref().ok().map(|attr| fs.made(parent, &name, attr));
            answer.entry(&fs, result, name);
        });
    }

    pub fn serve_rename(
        &self,
        request: &Request,
        (parent, child): (fuser::INodeNo, &OsStr),
        (new_parent, new_child): (fuser::INodeNo, &OsStr),
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let parent = self.inode(parent);
        let new_parent = self.inode(new_parent);
        let child = name(child);
        let new_child = name(new_child);
        let no_replace = flags.contains(RenameFlags::RENAME_NOREPLACE);
        let exchange = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let whiteout = flags.contains(RenameFlags::RENAME_WHITEOUT);
        let understood =
            RenameFlags::RENAME_NOREPLACE | RenameFlags::RENAME_EXCHANGE | RenameFlags::RENAME_WHITEOUT;
        if !understood.contains(flags) || (exchange && (no_replace || whiteout)) {
            return reply.error(Errno::EINVAL);
        }

        let caller = Caller::creating(request, owner).within(&self.0, parent, Access::MoveOut);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let cred = caller.cred(&fs);
            let client = &fs.client;
            // The times of what is renamed change, too. (Of what is replaced the kernel knows.)
            let known = |dir, name: &[u8]| {
                let cached = client.looked_up(dir, name).and_then(|(attr, _)| attr);
                cached.map(|attr| InodeNo(attr.ino)).or_else(|| fs.inodes.names.inode_of(dir, name))
            };
            let moved = [known(parent, &child), exchange.then(|| known(new_parent, &new_child)).flatten()];

            let rename = async {
                for (dir, name) in [(parent, &child), (new_parent, &new_child)] {
                    if bucket_files::is_name(name) {
                        Box::pin(fs.spare_bucket_file(&cred, dir, name)).await?;
                    }
                }

                let change = async {
                    fs.report_crash_to_rename(&cred, parent, &child).await?;
                    if whiteout {
                        client
                            .rename_with_whiteout(&cred, parent, &child, new_parent, &new_child, no_replace)
                            .await
                    } else {
                        client
                            .rename(&cred, parent, &child, new_parent, &new_child, no_replace, exchange)
                            .await
                    }
                };

                let names = [(parent, &child[..]), (new_parent, &new_child[..])];
                let renamed = fs.guard_names(caller, &names, pin!(change)).await;
                fs.changed_by(
                    caller.thread,
                    [parent, new_parent].into_iter().chain(moved.into_iter().flatten()),
                );
                renamed
            };

            let old = (parent, &child);
            let new = (new_parent, &new_child);
            let record = || fs.names.name_moved(old, new, exchange);
            fs.names
                .replace_names(&[(parent, &child), (new_parent, &new_child)], &answer, rename, record)
                .await;
        });
    }

    pub fn serve_link(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        new_parent: fuser::INodeNo,
        new_child: &OsStr,
        reply: ReplyEntry,
    ) {
        let ino = self.inode(node);
        let parent = self.inode(new_parent);
        let child = name(new_child);
        let caller = Caller::of(request).within(&self.0, parent, Access::Change);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let _locked = fs.inodes.names.request_in(parent);
            if let Err(error) = fs.crash.check_complete(ino) {
                return answer.fail(&error);
            }

            fs.hint_name(ino);
            let linked = fs.client.link(&caller.cred(&fs), ino, parent, &child).await;
            fs.crash.changed(ino);
            fs.changed_by(caller.thread, [parent]);
            // The kernel stores this reply without checking for newer ones.
            answer.uncached_entry(&fs, linked, parent, &child);
        });
    }
}
